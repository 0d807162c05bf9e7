package dedup_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/util/annotations"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/dedup"
)

// BenchmarkIterate reads six hours of samples at a 15s interval. ns/sample is per output sample.
func BenchmarkIterate(b *testing.B) {
	const hours, step = 6, 15.0
	rng := rand.New(rand.NewPCG(1, 2))
	power := func(float64) float64 { return float64(int(620_000+35_000*rng.NormFloat64())) / 1000 }
	energy := func(at float64) float64 { return 1e9 + float64(int(at*620_000)) }
	flat := func(float64) float64 { return 2619 }
	values := []struct {
		name  string
		value func(at float64) float64
	}{{"power", power}, {"energy", energy}, {"flat", flat}}
	for _, v := range values {
		// Two HA replicas whose scrapes are 7.3s apart.
		a := generate(0, hours*3600, step, v.value)
		c := generate(7.3, hours*3600, step, v.value)
		benchmarkPair(b, v.name, a, c, sumFloats)
	}
	benchmarkPair(b, "histogram", latencies(0, hours*3600, step), latencies(7.3, hours*3600, step), sumHistograms())
}

func benchmarkPair(b *testing.B, name string, x, y []sample, consume func(chunkenc.Iterator) int) {
	// In "outages", each replica is down for 10 and later 5 minutes, never together with the other. In "flaky", each
	// misses a fifth of its scrapes. "baseline" reads one replica directly, and "single" through dedup.Iterate.
	outages := func(in []sample, from float64) []sample {
		return without(without(in, from, from+600), from+9000, from+9300)
	}
	flaky := func(in []sample, seed uint64) []sample {
		rng := rand.New(rand.NewPCG(seed, seed))
		var kept []sample
		for _, s := range in {
			if rng.IntN(5) > 0 {
				kept = append(kept, s)
			}
		}
		return kept
	}
	cases := []struct {
		name     string
		replicas []dedup.Replica
	}{
		{"pair", newReplicas(b, x, y)},
		{"three", newReplicas(b, x, y, x)},
		{"outages", newReplicas(b, outages(x, 2000), outages(y, 5000))},
		{"flaky", newReplicas(b, flaky(x, 1), flaky(y, 2))},
	}
	b.Run(name+"/baseline", func(b *testing.B) {
		benchmarkIterate(b, consume, cases[0].replicas[0].Samples.Iterator)
	})
	b.Run(name+"/single", func(b *testing.B) {
		benchmarkIterate(b, consume, func(it chunkenc.Iterator) chunkenc.Iterator {
			return dedup.Iterate(it, completeSeries(cases[0].replicas[:1]...))
		})
	})
	for _, c := range cases {
		b.Run(name+"/"+c.name, func(b *testing.B) {
			benchmarkIterate(b, consume, func(it chunkenc.Iterator) chunkenc.Iterator {
				return dedup.Iterate(it, completeSeries(c.replicas...))
			})
		})
	}
}

func benchmarkIterate(
	b *testing.B, consume func(chunkenc.Iterator) int, open func(chunkenc.Iterator) chunkenc.Iterator,
) {
	var it chunkenc.Iterator
	n := 0
	b.ReportAllocs()
	for b.Loop() {
		it = open(it)
		n += consume(it)
	}
	b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(n), "ns/sample")
}

func sumFloats(it chunkenc.Iterator) int {
	n, sum := 0, 0.0
	for it.Next() != chunkenc.ValNone {
		_, v := it.At()
		sum += v
		n++
	}
	return n
}

// sumHistograms reuses one histogram, as the PromQL engine does.
func sumHistograms() func(chunkenc.Iterator) int {
	h := &histogram.FloatHistogram{}
	return func(it chunkenc.Iterator) int {
		n := 0
		for it.Next() != chunkenc.ValNone {
			it.AtFloatHistogram(h)
			n++
		}
		return n
	}
}

// latencies returns histogram samples of a log-normal latency.
func latencies(from, to, step float64) []sample {
	rng := rand.New(rand.NewPCG(3, 4))
	var counts bucketCounts
	var all []sample
	for at := from; at < to; at += step {
		for range 40 {
			counts.observe(int(3 * rng.NormFloat64()))
		}
		all = append(all, sample{t: int64(at * 1000), h: counts.histogram()})
	}
	return all
}

type bucketCounts struct{ buckets [24]int64 }

func (o *bucketCounts) observe(bucket int) {
	o.buckets[min(max(bucket+len(o.buckets)/2, 0), len(o.buckets)-1)]++
}

func (o *bucketCounts) histogram() *histogram.Histogram {
	h := &histogram.Histogram{
		ZeroThreshold: 1e-9, PositiveSpans: []histogram.Span{{Offset: -12, Length: uint32(len(o.buckets))}},
	}
	prev := int64(0)
	for _, n := range o.buckets {
		h.PositiveBuckets = append(h.PositiveBuckets, n-prev)
		h.Count += uint64(n)
		prev = n
	}
	h.Sum = float64(h.Count)
	return h
}

// BenchmarkQuery measures deduplication overhead in a PromQL range query.
func BenchmarkQuery(b *testing.B) {
	const count = 1000
	var pairs, failing [][]dedup.Replica
	for i := range count {
		energy := func(at float64) float64 { return 1e9 + float64(int(at*float64(620_000+i))) }
		x := generate(float64(i%15), 6*3600, 15, energy)
		y := generate(float64(i%13), 6*3600, 15, energy)
		pairs = append(pairs, newReplicas(b, x, y))
		failing = append(failing, newReplicas(b, without(x, 7000, 7600), without(y, 15000, 15600)))
	}
	baseline := func(in []dedup.Replica, it chunkenc.Iterator) chunkenc.Iterator { return in[0].Samples.Iterator(it) }
	merged := func(in []dedup.Replica, it chunkenc.Iterator) chunkenc.Iterator {
		return dedup.Iterate(it, completeSeries(in...))
	}
	b.Run("baseline", func(b *testing.B) { benchmarkQuery(b, fakeQueryable{pairs, baseline}) })
	b.Run("pair", func(b *testing.B) { benchmarkQuery(b, fakeQueryable{pairs, merged}) })
	b.Run("outages", func(b *testing.B) { benchmarkQuery(b, fakeQueryable{failing, merged}) })
}

func benchmarkQuery(b *testing.B, queryable fakeQueryable) {
	engine := promql.NewEngine(promql.EngineOpts{MaxSamples: 1e9, Timeout: time.Minute})
	const query = "sum by (cluster) (rate(x[5m]))"
	start, end := time.UnixMilli(0), time.UnixMilli(6*3600_000)
	for b.Loop() {
		q, err := engine.NewRangeQuery(b.Context(), queryable, nil, query, start, end, time.Minute)
		require.NoError(b, err)
		require.NoError(b, q.Exec(b.Context()).Err)
		q.Close()
	}
}

type fakeQueryable struct {
	replicas [][]dedup.Replica
	iterate  func([]dedup.Replica, chunkenc.Iterator) chunkenc.Iterator
}

func (f fakeQueryable) Querier(int64, int64) (storage.Querier, error) {
	return fakeQuerier{storage.NoopQuerier(), f}, nil
}

type fakeQuerier struct {
	storage.Querier
	fakeQueryable
}

func (f fakeQuerier) Select(context.Context, bool, *storage.SelectHints, ...*labels.Matcher) storage.SeriesSet {
	var all []storage.Series
	for i, in := range f.replicas {
		all = append(all, &storage.SeriesEntry{
			Lset:             labels.FromStrings("__name__", "x", "cluster", fmt.Sprint(i%3), "gpu", fmt.Sprint(i)),
			SampleIteratorFn: func(it chunkenc.Iterator) chunkenc.Iterator { return f.iterate(in, it) },
		})
	}
	return &sliceSeriesSet{all: all, at: -1}
}

type sliceSeriesSet struct {
	storage.SeriesSet
	all []storage.Series
	at  int
}

func (l *sliceSeriesSet) Next() bool {
	l.at++
	return l.at < len(l.all)
}

func (l *sliceSeriesSet) At() storage.Series                { return l.all[l.at] }
func (l *sliceSeriesSet) Err() error                        { return nil }
func (l *sliceSeriesSet) Warnings() annotations.Annotations { return nil }
