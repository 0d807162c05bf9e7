package main

import (
	"io"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func smallHistory(t *testing.T, targets ...string) historyFlags {
	return historyFlags{
		Targets: targets, Days: 1, GPUs: 4, End: "2026-12-01T00:00:00Z", Seed: 1, WorkDir: t.TempDir(),
		SettleTimeout: time.Minute, IdlePeriod: 80 * time.Millisecond, VisibleWithin: time.Second,
	}
}

func TestHistory(t *testing.T) {
	f := smallHistory(t, fakeTargetFile(t, ""), fakeTargetFile(t, ""))
	var out strings.Builder
	require.NoError(t, history(t.Context(), f, &out, io.Discard))
	require.Equal(t, 2, strings.Count(out.String(), "\n| fake |"), out.String())
	require.Contains(t, out.String(), "1 days up to 2026-12-01T00:00:00Z")
	// Each of the 16 queries in history.yaml must have no mismatched values.
	require.Equal(t, 16, strings.Count(out.String(), " | 0.00 % |\n"), "results must match:\n%s", out.String())
	left, err := os.ReadDir(f.WorkDir)
	require.NoError(t, err)
	require.Empty(t, left)
}

func TestHistoryDetectsDataLoss(t *testing.T) {
	err := history(t.Context(), smallHistory(t, fakeTargetFile(t, "1")), io.Discard, io.Discard)
	require.ErrorContains(t, err, "but acknowledged")
}

func TestMismatchRatio(t *testing.T) {
	parse := func(result string) map[string]float64 {
		v, err := parseValues([]byte(`{"data":{"result":[` + result + `]}}`))
		require.NoError(t, err)
		return v
	}
	a := parse(`{"metric":{"a":"1","prometheus_replica":"x"},"values":[[1,"100"],[2,"NaN"],[3,"0"]]}`)
	require.Len(t, a, 3)
	for name, tc := range map[string]struct {
		other string
		want  float64
	}{
		"equal":            {`{"metric":{"a":"1"},"values":[[1,"100"],[2,"NaN"],[3,"0"]]}`, 0},
		"within tolerance": {`{"metric":{"a":"1"},"values":[[1,"100.9"],[2,"NaN"],[3,"0"]]}`, 0},
		"different value":  {`{"metric":{"a":"1"},"values":[[1,"102"],[2,"NaN"],[3,"0"]]}`, 1. / 3},
		"missing value":    {`{"metric":{"a":"1"},"values":[[1,"100"],[2,"NaN"]]}`, 1. / 3},
		"extra value":      {`{"metric":{"a":"1"},"values":[[1,"100"],[2,"NaN"],[3,"0"],[4,"0"]]}`, 1. / 4},
		"different labels": {`{"metric":{"a":"2"},"values":[[1,"100"],[2,"NaN"],[3,"0"]]}`, 1},
		"instant vector":   {`{"metric":{"a":"1"},"value":[1,"100"]}`, 2. / 3},
	} {
		require.InDelta(t, tc.want, mismatchRatio(a, parse(tc.other), 0.01), 1e-9, name)
	}
	names, err := parseValues([]byte(`{"data":["n1","n2"]}`))
	require.NoError(t, err)
	require.Len(t, names, 2)
}
