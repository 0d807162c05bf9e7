package build

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/downsample"
)

func TestPlanShards(t *testing.T) {
	for _, tc := range []struct {
		samples []int64 // Of the metrics a, b, c and so on.
		want    string
	}{
		{nil, "[[]]"},
		{[]int64{0, 0}, "[[a b]]"},
		{[]int64{99, 100}, "[[a b]]"},
		{[]int64{100, 100, 0}, "[[a] [b c]]"},
		{[]int64{50, 50, 50, 50, 50, 50}, "[[a b] [c d] [e f]]"},
		{[]int64{1, 1, 1000, 1, 1}, "[[a b] [c] [d e]]"},
		{[]int64{1000}, "[[a]]"},
	} {
		metrics, samples := strings.Split("abcdef"[:len(tc.samples)], ""), map[string]int64{}
		for i, n := range tc.samples {
			samples[metrics[i]] = n
		}
		require.Equal(t, tc.want, fmt.Sprint(planShards(metrics, samples, 100)), "samples %v", tc.samples)
	}
	metrics, samples := make([]string, 20_000), map[string]int64{}
	for i := range metrics {
		metrics[i] = fmt.Sprint(i)
		samples[metrics[i]] = 1e9
	}
	require.Len(t, planShards(metrics, samples, 100), maxShards)
}

// Sharding changes only the division into files, and concurrency changes nothing. Manifests name files by their hash.
func TestShardedOutput(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	var all []testSeries
	for i := range 24 * 4 {
		s := testSeries{labels: labels.FromStrings(
			"__name__", fmt.Sprint("metric_", i/4), "gpu", fmt.Sprint(i%2), "replica", fmt.Sprint(i/2%2))}
		for k := range int64(200) {
			value := []float64{float64(k), float64(rng.IntN(50)), rng.Float64()}[i/4%3]
			s.points = append(s.points, promql.FPoint{T: from + k*15_000 + int64(i), F: value})
		}
		all = append(all, s)
	}
	shipped, dir := mustWrite(t, dayInput(createTSDBBlock(t, all)))

	write := func(out Output) (blocks []*block.Manifest, samples any) {
		out.Dir = t.TempDir()
		in, reader := deduplicated(dayInput(), "replica"), newDirReader(out.Dir)
		in.Blocks = []Block{{shipped, newDirReader(dir), "t"}}
		raw, err := Write(t.Context(), out, in)
		require.NoError(t, err)
		hourly, err := Downsample(t.Context(), out, Block{raw, reader, "t"}, downsample.Coarsest())
		require.NoError(t, err)
		month, err := WriteMonth(t.Context(), out, []Block{{hourly, reader, "t"}})
		require.NoError(t, err)
		blocks = []*block.Manifest{raw, hourly, month}
		return blocks, selectSamples(t, reader, raw)
	}
	whole, want := write(Output{Concurrency: 4})
	serial, _ := write(Output{shardSamples: 1000})
	parallel, got := write(Output{shardSamples: 1000, Concurrency: 4})
	require.Equal(t, serial, parallel)
	require.Equal(t, want, got)
	for i, m := range parallel {
		require.Greater(t, len(m.Data), len(whole[i].Data))
		require.Equal(t, whole[i].Samples, m.Samples)
		require.Equal(t, whole[i].Kinds, m.Kinds)
		require.Equal(t, whole[i].MetricNames(), m.MetricNames())
	}
}
