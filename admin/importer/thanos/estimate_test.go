package thanos

import (
	"encoding/binary"
	"math"
	"math/rand/v2"
	"testing"

	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/pkg/outofrange"
)

// Package e2e tests the chunks of a real Thanos. These tests cover what its fixture does not have.

const (
	minute      = 60_000
	fiveMinutes = 5 * minute
)

var firstDay = block.UTCDays.Day(0)

// everyMinute returns samples from 30 s past the given minute on.
func everyMinute(start int, values ...float64) (samples []promql.FPoint) {
	for i, v := range values {
		samples = append(samples, promql.FPoint{T: int64(start+i)*minute + minute/2, F: v})
	}
	return samples
}

// aggregate returns the columns of a chunk with windows of 5m.
func aggregate(samples []promql.FPoint) (columns [numAggregates][]promql.FPoint) {
	total := samples[0].F
	columns[counterAggregate] = []promql.FPoint{samples[0]}
	count, sum, least, most := 0., 0., math.Inf(1), math.Inf(-1)
	for i, s := range samples {
		count, sum, least, most = count+1, sum+s.F, min(least, s.F), max(most, s.F)
		if i > 0 && s.F >= samples[i-1].F {
			total += s.F - samples[i-1].F
		} else if i > 0 {
			total += s.F
		}
		end := min(s.T-s.T%fiveMinutes+fiveMinutes-1, samples[len(samples)-1].T)
		if i+1 < len(samples) && samples[i+1].T <= end {
			continue
		}
		for c, v := range []float64{count, sum, least, most, total} {
			columns[c] = append(columns[c], promql.FPoint{T: end, F: v})
		}
		count, sum, least, most = 0, 0, math.Inf(1), math.Inf(-1)
	}
	columns[counterAggregate] = append(columns[counterAggregate], samples[len(samples)-1])
	return columns
}

func xorChunk(samples []promql.FPoint) chunkenc.Chunk {
	c := chunkenc.NewXORChunk()
	app, _ := c.Appender()
	for _, s := range samples {
		app.Append(0, s.T, s.F)
	}
	return c
}

func appendInner(data []byte, c chunkenc.Chunk) []byte {
	data = binary.AppendUvarint(data, uint64(len(c.Bytes())))
	return append(append(data, byte(c.Encoding())), c.Bytes()...)
}

func encode(columns [numAggregates][]promql.FPoint) (data []byte) {
	for _, column := range columns {
		data = appendInner(data, xorChunk(column))
	}
	return data
}

func pooled(t testing.TB, encoding chunkenc.Encoding, data []byte) replicas.Chunk {
	c, err := Pool{Resolution: fiveMinutes}.Get(encoding, data)
	require.NoError(t, err)
	return replicas.Chunk{Samples: c}
}

func chunkOf(t testing.TB, samples []promql.FPoint) replicas.Chunk {
	return pooled(t, aggregateEncoding, encode(aggregate(samples)))
}

// increase returns what a reader makes of consecutive aggregates.
func increase(summaries []downsample.Summary) float64 {
	var all downsample.Summary
	for _, s := range summaries {
		all.Merge(&s)
	}
	return all.Last - all.First + all.Correction
}

func TestEstimate(t *testing.T) {
	rising := everyMinute(0, 10, 11, 12, 13, 14, 20, 21, 22, 23, 24, 30, 31, 32, 33, 34)
	withoutFirst := aggregate(rising)
	withoutFirst[counterAggregate] = withoutFirst[counterAggregate][1:]
	withoutTotals := aggregate(rising)
	withoutTotals[counterAggregate] = append(withoutTotals[counterAggregate][:2], rising[4])
	const blank = 0x7ffffffffffffff0
	for _, c := range []struct {
		name, metric string
		chunks       []replicas.Chunk
		wantLast     []float64
		wantIncrease float64
		wantInvalid  int
	}{
		{
			name: "counter", chunks: []replicas.Chunk{chunkOf(t, rising)}, wantLast: []float64{14, 24, 34}, wantIncrease: 24,
		},
		{
			name: "reset within a window", metric: "x_total",
			chunks:   []replicas.Chunk{chunkOf(t, everyMinute(0, 10, 11, 12, 13, 14, 20, 21, 1, 2, 3, 4, 5, 6, 7, 8))},
			wantLast: []float64{14, 3, 8}, wantIncrease: 11 + 8,
		},
		{
			name: "reset between windows", metric: "x_total",
			chunks:   []replicas.Chunk{chunkOf(t, everyMinute(0, 10, 11, 12, 13, 14, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10))},
			wantLast: []float64{14, 5, 10}, wantIncrease: 4 + 10,
		},
		{
			name:     "gauge",
			chunks:   []replicas.Chunk{chunkOf(t, everyMinute(0, 5, 1, 5, 1, 3, 9, 1, 9, 1, 5))},
			wantLast: []float64{3, 5}, wantIncrease: 1 + 4 + 1 + 2 + 6 + 1 + 8 + 1 + 4,
		},
		{
			name:     "chunks that divide a window, out of order",
			chunks:   []replicas.Chunk{chunkOf(t, rising[7:]), chunkOf(t, rising[:7])},
			wantLast: []float64{14, 24, 34}, wantIncrease: 24,
		},
		{
			name:     "overlapping blocks",
			chunks:   []replicas.Chunk{chunkOf(t, rising), chunkOf(t, rising[5:])},
			wantLast: []float64{14, 24, 34}, wantIncrease: 24,
		},
		{
			name:     "Thanos before 0.9",
			chunks:   []replicas.Chunk{pooled(t, aggregateEncoding, encode(withoutFirst))},
			wantLast: []float64{14, 24, 34}, wantIncrease: 24,
		},
		{
			name: "raw and empty chunks",
			chunks: []replicas.Chunk{
				pooled(t, chunkenc.EncXOR, xorChunk(rising).Bytes()), pooled(t, chunkenc.EncXOR, xorChunk(nil).Bytes()),
			},
			wantLast: []float64{14, 24, 34}, wantIncrease: 24,
		},
		{
			name:     "totals that Thanos has dropped after an infinite sample",
			chunks:   []replicas.Chunk{pooled(t, aggregateEncoding, encode(withoutTotals))},
			wantLast: []float64{14, 24, 34}, wantIncrease: 24,
		},
		{
			name: "impossible reading", metric: "DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION",
			chunks: []replicas.Chunk{
				chunkOf(t, everyMinute(0, 10, 11, 12, 13, 14, 20, blank, 22, 23, 24, 30, 31, 32, 33, 34)),
			},
			wantLast: []float64{14, 34}, wantIncrease: 24, wantInvalid: 1,
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			req := Request{TimeRange: firstDay, Width: fiveMinutes, Metric: c.metric, Valid: outofrange.ForMetric(c.metric)}
			r, err := Estimate(req, c.chunks)
			require.NoError(t, err)
			var last []float64
			for _, s := range r.Summaries {
				last = append(last, s.Last)
				require.EqualValues(t, 5, s.Count)
			}
			require.Equal(t, c.wantLast, last)
			require.InDelta(t, c.wantIncrease, increase(r.Summaries), 1e-9)
			require.Equal(t, c.wantInvalid, r.Invalid)
		})
	}
}

// Whatever a series is taken for, its increase over a chunk is that of its samples, and each time is in its interval.
func TestEstimateKeepsIncrease(t *testing.T) {
	for seed := range uint64(500) {
		rng := rand.New(rand.NewPCG(seed, 0))
		resetOneIn := 2 + rng.IntN(100)
		var samples []promql.FPoint
		var v, want float64
		for at := int64(0); at < 3*60*minute; at += 15_000 * (1 + rng.Int64N(3)) {
			step := float64(rng.IntN(3)) * 0.1
			if rng.IntN(resetOneIn) == 0 && step < v {
				v = 0
			}
			v += step
			if len(samples) > 0 {
				want += step
			}
			samples = append(samples, promql.FPoint{T: at, F: v})
		}
		for _, res := range downsample.Resolutions {
			r, err := Estimate(Request{TimeRange: firstDay, Width: res.Width}, []replicas.Chunk{chunkOf(t, samples)})
			require.NoError(t, err)
			require.EqualValues(t, len(samples), r.Samples)
			require.InDelta(t, want, increase(r.Summaries), 1e-6, "seed %d", seed)
			for i, s := range r.Summaries {
				require.Less(t, s.FirstTime, s.LastTime+1)
				require.Equal(t, int64(i+1)*res.Width, downsample.IntervalEnd(s.FirstTime, res.Width), "seed %d", seed)
				require.Equal(t, int64(i+1)*res.Width, downsample.IntervalEnd(s.LastTime, res.Width), "seed %d", seed)
			}
		}
	}
}

func TestEstimateFindsRegularTimes(t *testing.T) {
	for _, interval := range []int64{7_000, 45_000, 2 * minute, 4 * minute, 10 * minute} {
		var samples []promql.FPoint
		for at := int64(1234); at < 3*60*minute; at += interval {
			samples = append(samples, promql.FPoint{T: at, F: float64(at)})
		}
		r, err := Estimate(Request{TimeRange: firstDay, Width: fiveMinutes}, []replicas.Chunk{chunkOf(t, samples)})
		require.NoError(t, err)
		for _, s := range r.Summaries {
			require.Equal(t, []float64{s.First, s.Last}, []float64{float64(s.FirstTime), float64(s.LastTime)}, interval)
		}
	}
}

func TestEstimateHistograms(t *testing.T) {
	histograms := chunkenc.NewFloatHistogramChunk()
	app, _ := histograms.Appender()
	_, _, _, err := app.AppendFloatHistogram(nil, 0, 1, tsdbutil.GenerateTestFloatHistogram(0), false)
	require.NoError(t, err)
	data := appendInner(appendInner(nil, xorChunk(everyMinute(0, 1))), histograms)
	data = appendInner(append(data, 0, 0), histograms) // There is no minimum or maximum.
	chunks := []replicas.Chunk{pooled(t, aggregateEncoding, data)}
	_, err = Estimate(Request{TimeRange: firstDay, Width: fiveMinutes}, chunks)
	require.ErrorIs(t, err, ErrHistograms)
}

func TestEstimateTruncatedChunk(t *testing.T) {
	data := encode(aggregate(everyMinute(0, 5, 1, 5, 1, 3, 9, 1, 9, 1, 5)))
	for n := range len(data) {
		truncated := []replicas.Chunk{pooled(t, aggregateEncoding, data[:n])}
		_, err := Estimate(Request{TimeRange: firstDay, Width: fiveMinutes}, truncated)
		require.ErrorContains(t, err, "truncated")
	}
}
