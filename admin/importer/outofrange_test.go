package importer

import (
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"
)

// DCGM reports a sentinel near 1<<63 when it has no reading. An import moves such samples to the metric
// varve_out_of_range; see package outofrange.
func TestImportDivertsOutOfRangeReadings(t *testing.T) {
	// readings returns 1,000 samples a minute apart, of which every nth is a sentinel.
	readings := func(n int, pairs ...string) storage.Series {
		s := promql.Series{Metric: labels.FromStrings(pairs...)}
		for i := range 1000 {
			s.Floats = append(s.Floats, promql.FPoint{T: baseTime.UnixMilli() + int64(i)*60_000, F: 60})
			if i%n == 0 {
				s.Floats[i].F = 1 << 63
			}
		}
		return promql.NewStorageSeries(s)
	}
	const util, temp = "DCGM_FI_DEV_GPU_UTIL", "DCGM_FI_DEV_MEMORY_TEMP"
	source := t.TempDir()
	writeBlock(t, source, map[string]string{"cluster": "eu"},
		readings(400, "__name__", util, "gpu", "0"),
		readings(1, "__name__", temp, "gpu", "0"),
		// This metric has no known range, so it keeps its three sentinels (samples 0, 400 and 800).
		readings(400, "__name__", util+":sum"),
		// An export contains readings that have already been diverted.
		readings(1, "__name__", "varve_out_of_range", "gpu", "1", "source_metric", util))
	day := baseTime.Format("02 ")

	env := newTestEnv(t)
	require.NoError(t, env.run(source, ""))
	require.Equal(t, map[string]int{
		day + util + "{cluster=eu,gpu=0}":                                       997,
		day + util + ":sum{cluster=eu}":                                         1000,
		day + "varve_out_of_range{cluster=eu,gpu=0,source_metric=" + util + "}": 3,
		day + "varve_out_of_range{cluster=eu,gpu=0,source_metric=" + temp + "}": 1000,
		day + "varve_out_of_range{cluster=eu,gpu=1,source_metric=" + util + "}": 1000,
	}, env.sampleCounts())
	// The count covers the 3 + 1,000 readings of GPU 0, but not those that were diverted before.
	require.Regexp(t, "stored 1,?003 impossible GPU readings as varve_out_of_range", env.out.String())

	env = newTestEnv(t)
	env.KeepOutOfRange = true
	require.NoError(t, env.run(source, ""))
	require.Equal(t, 1000, env.sampleCounts()[day+util+"{cluster=eu,gpu=0}"])
}
