package build

import (
	"fmt"
	"testing"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/benchmarks/realdata"
	"github.com/varvedb/varve/blocks/block"
)

// Daily blocks of real data are lossless and stay below a ceiling in bytes per sample, which is about 3% above their
// measured size. benchmarks/results/size.md has the sizes in VictoriaMetrics.
func TestRealDataSize(t *testing.T) {
	for name, ceiling := range map[string]float64{
		"dcgm-10m": 0.49, "dcgm-15s": 0.342, "dcgm-jitter": 0.42, "hpc": 1.45, "node-15s": 0.31, "node-exporter": 0.538,
	} {
		t.Run(name, func(t *testing.T) {
			data, err := realdata.Load(name)
			require.NoError(t, err)
			dir, err := realdata.WriteBlock(t.Context(), t.TempDir(), data)
			require.NoError(t, err)
			source, err := tsdb.OpenBlock(nil, dir, nil, nil)
			require.NoError(t, err)
			defer source.Close()

			const day = 24 * hour
			first, last, samples := realdata.Bounds(data)
			size := int64(0)
			for start := first / day * day; start <= last; start += day {
				m, dir := mustWrite(t, Input{From: start, To: start + day, TSDBBlocks: []tsdb.BlockReader{source}})
				manifest, err := m.Encode("tenant")
				require.NoError(t, err)
				size += m.Bytes() + int64(len(manifest))
				requireSameSamples(t, m, dir, realdata.Between(data, start, start+day))
			}
			t.Logf("%.3f bytes per sample", float64(size)/float64(samples))
			require.LessOrEqual(t, float64(size)/float64(samples), ceiling)
		})
	}
}

func requireSameSamples(t *testing.T, m *block.Manifest, dir string, want []realdata.Series) {
	t.Helper()
	byMetric := map[string]map[string][]promql.FPoint{}
	for _, s := range want {
		metric := s.Labels.Get(model.MetricNameLabel)
		if byMetric[metric] == nil {
			byMetric[metric] = readBack(t, m, dir, metric)
		}
		require.True(t, equalPoints(toPoints(s), byMetric[metric][seriesName(s.Labels)]), "%s", s.Labels)
	}
	_, _, samples := realdata.Bounds(want)
	require.EqualValues(t, samples, m.Samples)
}

func toPoints(s realdata.Series) (points []promql.FPoint) {
	for i, t := range s.Times {
		points = append(points, promql.FPoint{T: t, F: s.Values[i]})
	}
	return points
}

// A metric's scale (its number of decimal places) is chosen from the first samples of some series. A series that needs
// more places must get a larger scale, rather than be stored as doubles.
func TestSeriesScale(t *testing.T) {
	var want []realdata.Series
	var all []testSeries
	for gpu, divisor := range []float64{1, 10, 1000} {
		s := realdata.Series{Labels: labels.FromStrings("__name__", "x", "gpu", fmt.Sprint(gpu))}
		for i := range int64(2000) {
			s.Times = append(s.Times, from+i*15_000)
			// The series is idle for longer than the samples from which the metric's scale is chosen.
			s.Values = append(s.Values, float64(max(0, i-500))/divisor)
		}
		want = append(want, s)
		all = append(all, testSeries{labels: s.Labels, points: toPoints(s)})
	}
	m, dir := mustWrite(t, dayInput(createTSDBBlock(t, all)))
	requireSameSamples(t, m, dir, want)
	require.Len(t, m.Data, 3) // One file per scale: 0, 1 and 3 decimal places.
	for _, f := range m.Data {
		require.NotContains(t, f.Name, "double")
	}
}
