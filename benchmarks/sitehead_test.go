package main

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func smallSite(args ...string) []string {
	return append([]string{"site", "--duration=1m", "--settle=0s", "--min-cpu=0s"}, args...)
}

func TestSiteRestartsEachLoad(t *testing.T) {
	for _, load := range []string{"--nodes=1", "--gpus=8"} {
		t.Run(load, func(t *testing.T) {
			out, err := report(t, smallSite(load, fakeTarget(t)+",fake=1")...)
			require.NoError(t, err)
			for _, row := range []string{
				"Samples lost per series after SIGKILL | 0", "Samples lost per series after SIGTERM | 0",
				"Restart after SIGKILL, s per million active series", "Disk per sample before the cut, B",
				"Peak RSS, B per active series", "Peak anonymous memory, B per active series",
			} {
				require.Contains(t, out, "\n| "+row+" |")
			}
			require.NotContains(t, out, "Notes")
		})
	}
}

func TestSiteFailsIfARestartChangesSamples(t *testing.T) {
	for fault, want := range map[string]string{
		// Each of two replicas has sent 8 GPUs in 4 rounds: the first, two for the minute, and one before the kill.
		"forget": "after SIGKILL, the store lacks 64 acknowledged samples",
		"alter":  "after SIGKILL, all samples of a GPU from prometheus-k8s-0: fake differs",
	} {
		t.Run(fault, func(t *testing.T) {
			_, err := report(t, smallSite("--gpus=8", fakeTarget(t)+",fake=1,arg="+fault)...)
			require.ErrorContains(t, err, want)
		})
	}
}

func TestSiteRejectsFlags(t *testing.T) {
	for want, args := range map[string][]string{
		"--duration from --interval to 3h": {"--duration=3h1m"},
		"--interval must be at most 5m":    {"--duration=3h", "--interval=1h"},
		"--day needs whole nodes":          {"--day", "--gpus=8"},
		"must not be negative":             {"--gpus=-1"},
	} {
		t.Run(want, func(t *testing.T) {
			_, err := report(t, smallSite(args...)...)
			require.ErrorContains(t, err, want)
		})
	}
}
