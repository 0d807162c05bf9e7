package main

import (
	"fmt"
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/simulator/fleet"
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

func TestStrideSendsTheSameSamples(t *testing.T) {
	f := loadFlags{
		Profile: fleet.Default25, HA: true, Duration: 7 * time.Hour, Interval: time.Hour, Senders: 1, Tenants: 1,
	}
	l, err := newLoad(f, gpusPerNode, time.Date(2026, 12, 25, 12, 0, 0, 0, time.UTC))
	require.NoError(t, err)
	s := l.newStream(endpoint{}).senders[0]
	samplesOf := func(spans ...roundSpan) map[string][]string {
		bySeries := map[string][]string{}
		for _, rounds := range spans {
			req, err := decodeRequest(s.request(rounds, 0))
			require.NoError(t, err)
			for _, ts := range req.Timeseries {
				key := fmt.Sprint(ts.Labels)
				for _, sample := range ts.Samples {
					bySeries[key] = append(bySeries[key], fmt.Sprint(sample.Timestamp, math.Float64bits(sample.Value)))
				}
			}
		}
		return bySeries
	}
	var single []roundSpan
	for round := range 7 {
		single = append(single, oneRound(round))
	}
	want := samplesOf(single...)
	require.Len(t, want, 2*25*gpusPerNode, "the pod must change once")
	require.Equal(t, want, samplesOf(roundSpan{0, 6}))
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
		"needs --gpus":                     {"--stride=2"},
		"must not be negative":             {"--gpus=-1"},
	} {
		t.Run(want, func(t *testing.T) {
			_, err := report(t, smallSite(args...)...)
			require.ErrorContains(t, err, want)
		})
	}
}
