package querier_test

import (
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/tsdbutil"
)

// This file generates the data for the randomized comparison of queries in oracle_test.go.

const (
	// The oracle's data covers [base, oracleEnd), which includes three UTC midnights.
	oracleEnd    = base + 72*hour
	lastMidnight = oracleEnd - oracleEnd%day
)

// oracleSeries is a series with its samples in time order.
type oracleSeries struct {
	labels  labels.Labels
	samples []sample
}

type sample struct {
	at int64 // Unix ms
	point
	backfilled bool // uploaded after the rest of its day
}

// appendOracle appends the samples for which include returns true.
func appendOracle(t testing.TB, app storage.AppenderV2, data []oracleSeries, include func(sample) bool) {
	t.Helper()
	for _, s := range data {
		var ref storage.SeriesRef
		for _, p := range s.samples {
			if !include(p) {
				continue
			}
			var err error
			if ref, err = app.Append(ref, s.labels, p.st, p.at, p.v, p.h, p.fh, storage.AppendV2Options{}); err != nil {
				t.Fatalf("append %s at %s: %v", s.labels, formatTime(p.at), err)
			}
		}
	}
}

// withHAReplicas duplicates some series as an HA pair would send them. HA replica b has a 90-minute outage.
func withHAReplicas(data []oracleSeries) (sent []oracleSeries) {
	for _, s := range data {
		if s.labels.Get("gpu") != "0" || s.labels.Get("cluster") != "a" {
			sent = append(sent, s)
			continue
		}
		for _, replica := range []string{"a", "b"} {
			dup := oracleSeries{labels.NewBuilder(s.labels).Set("prometheus_replica", replica).Labels(), slices.Clone(s.samples)}
			if replica == "b" {
				down, up := lastMidnight-day+hour/2, lastMidnight-day+2*hour
				dup.samples = slices.DeleteFunc(dup.samples, func(p sample) bool { return down < p.at && p.at < up })
			}
			sent = append(sent, dup)
		}
	}
	return sent
}

// oracleData generates series with every kind of value, regular and irregular intervals, and gaps. They are sorted by
// labels so that every storage ingests them in the same order.
func oracleData(rng *rand.Rand) []oracleSeries {
	b := &oracleBuilder{rng: rng}
	b.gauges()
	b.counters()
	b.histograms()
	b.edgeCases()
	slices.SortFunc(b.series, func(a, b oracleSeries) int { return labels.Compare(a.labels, b.labels) })
	return b.series
}

type oracleBuilder struct {
	rng    *rand.Rand
	series []oracleSeries
}

// add adds a series with one point per timestamp, and randomly replaces a few points with stale markers.
func (b *oracleBuilder) add(times []int64, next func() point, name string, pairs ...string) {
	s := oracleSeries{labels: labels.FromStrings(append([]string{"__name__", name}, pairs...)...)}
	for _, at := range times {
		s.samples = append(s.samples, sample{at: at, point: next(), backfilled: b.rng.IntN(50) == 0})
	}
	if n := len(times); n > 10 {
		for _, i := range []int{n - 1, b.rng.IntN(n), b.rng.IntN(n)} {
			if b.rng.IntN(2) == 0 {
				s.samples[i].point = point{v: staleMarker}
			}
		}
	}
	b.series = append(b.series, s)
}

var staleMarker = math.Float64frombits(value.StaleNaN)

// labelSets returns the labels of a metric's series. Each index corresponds to a pattern of timestamps.
func labelSets() [][]string {
	return [][]string{
		{"cluster", "a", "gpu", "0"}, {"cluster", "a", "gpu", "1"}, {"cluster", "b", "gpu", "0"},
		{"cluster", "b", "gpu", "1"}, {"cluster", "a", "gpu", "2"}, {"cluster", "b", "gpu", "2"},
	}
}

// timestamps returns random sample timestamps that follow one of six patterns.
func (b *oracleBuilder) timestamps(pattern int) []int64 {
	switch pattern {
	case 0:
		return b.scrapes(base, oracleEnd, minute)
	case 1: // with short and long gaps
		times := b.scrapes(base, oracleEnd, minute)
		for _, longest := range []int64{10 * minute, 10 * minute, hour, 10 * hour} {
			from := times[b.rng.IntN(len(times))]
			to := from + b.rng.Int64N(longest)
			times = slices.DeleteFunc(times, func(at int64) bool { return from < at && at < to })
		}
		return times
	case 2: // a job that runs once
		return b.scrapes(base+b.rng.Int64N(day), base+day+b.rng.Int64N(day), minute)
	case 3: // irregular intervals, from seconds to minutes
		var times []int64
		for at := base; at < oracleEnd; at += second + b.rng.Int64N(pick(b.rng, 20*second, 3*minute, 15*minute)) {
			times = append(times, at)
		}
		return times
	case 4:
		return b.scrapes(base, oracleEnd, 15*second)
	default: // a job that runs again on another day
		first := base + b.rng.Int64N(day)
		restart := base + day + 6*hour + b.rng.Int64N(day)
		return append(b.scrapes(first, first+5*hour, minute), b.scrapes(restart, restart+5*hour, minute)...)
	}
}

// scrapes returns one timestamp per interval. They are either jittered or exact multiples, which include midnight.
func (b *oracleBuilder) scrapes(from, to, interval int64) (times []int64) {
	jitter := interval / 20
	if b.rng.IntN(3) == 0 {
		from -= from % interval
		jitter = 1 // Int64N(1) is always 0.
	}
	for at := from; at < to; at += interval {
		times = append(times, at+b.rng.Int64N(jitter))
	}
	return times
}

// alignedTimes returns all multiples of interval in the oracle's time range.
func alignedTimes(interval int64) (times []int64) {
	for at := (base + interval - 1) / interval * interval; at < oracleEnd; at += interval {
		times = append(times, at)
	}
	return times
}

func roundToThousandths(v float64) float64 { return math.Round(v*1000) / 1000 }

func (b *oracleBuilder) gauges() {
	repeating := func(next func() float64) func() point { // values repeat, as in most real gauges
		v := next()
		return func() point {
			if b.rng.IntN(3) == 0 {
				v = next()
			}
			return point{v: v}
		}
	}
	for i, pairs := range labelSets() {
		b.add(b.timestamps(i), repeating(func() float64 { return float64(b.rng.IntN(101)) }), "util", pairs...)
		watts := func() float64 { return roundToThousandths(400 + 60*b.rng.NormFloat64()) }
		b.add(b.timestamps(i), repeating(watts), "power_watts", pairs...)
	}
	b.add(b.timestamps(4), repeating(b.rng.NormFloat64), "drift", labelSets()[4]...)
}

// counter returns a generator for a counter that occasionally resets.
func (b *oracleBuilder) counter(v float64, step func() float64) func() point {
	return func() point {
		v += step()
		if b.rng.IntN(700) == 0 {
			v = step()
		}
		return point{v: v}
	}
}

func (b *oracleBuilder) counters() {
	for i, pairs := range labelSets() {
		energy := func() float64 { return float64(b.rng.IntN(40_000)) }
		b.add(b.timestamps(i), b.counter(1e6, energy), "energy_total", pairs...)
		if i%3 == 0 {
			busy := func() float64 { return roundToThousandths(b.rng.Float64()) }
			b.add(b.timestamps(i), b.counter(0, busy), "busy_seconds", pairs...)
			// Sums of these values overflow an int64.
			large := b.counter(1e16, func() float64 { return float64(2 * b.rng.IntN(1e9)) })
			b.add(b.timestamps(i), large, "bytes_total", pairs...)
		}
	}
}

func (b *oracleBuilder) histograms() {
	for i, pairs := range labelSets()[:2] {
		times := b.timestamps(i)
		for k, le := range []string{"0.1", "0.5", "2.5", "+Inf"} {
			n := 0. // buckets are cumulative
			each := float64(k + 1)
			next := func() point {
				n += each
				return point{v: n}
			}
			b.add(times, next, "latency_bucket", append([]string{"le", le}, pairs...)...)
		}
		// Native histograms are expensive, so these series last only 20 hours.
		native := func(name string, next func(n int64) point) {
			from := base + b.rng.Int64N(day)
			n := int64(0)
			b.add(b.scrapes(from, from+20*hour, minute), func() point {
				n++
				if b.rng.IntN(300) == 0 {
					n = 0
				}
				return next(n)
			}, name, pairs...)
		}
		native("native_int", func(n int64) point { return point{h: tsdbutil.GenerateTestHistogram(n)} })
		native("native_float", func(n int64) point { return point{fh: tsdbutil.GenerateTestFloatHistogram(n)} })
		native("native_custom", func(n int64) point { return point{h: tsdbutil.GenerateTestCustomBucketsHistogram(n)} })
		native("native_gauge", func(n int64) point { return point{h: tsdbutil.GenerateTestGaugeHistogram(n % 100)} })
		native("native_turned", func(n int64) point { // starts as a float series
			if n < 100 {
				return point{v: float64(n)}
			}
			return point{h: tsdbutil.GenerateTestHistogram(n)}
		})
	}
}

func (b *oracleBuilder) edgeCases() {
	for i, pairs := range labelSets()[:3] {
		v := 0.
		b.add(b.timestamps(i), func() point {
			if b.rng.IntN(30) == 0 {
				v = pick(b.rng, math.NaN(), math.Inf(1), math.Inf(-1), math.Copysign(0, -1), staleMarker,
					math.MaxFloat64, 5e-324, 1<<63)
			} else if b.rng.IntN(5) == 0 {
				v = float64(b.rng.IntN(10))
			}
			return point{v: v}
		}, "odd", pairs...)
		b.add(b.timestamps(i), func() point { return point{v: 612.125} }, "constant", pairs...)
	}
	n := 0.
	count := func() point {
		n++
		return point{v: n}
	}
	b.add(alignedTimes(minute), count, "exact", labelSets()[0]...) // aligned with most query steps and with midnight
	b.add(alignedTimes(hour), count, "exact", labelSets()[1]...)
	b.add([]int64{lastMidnight - day}, count, "once", labelSets()[0]...)
	b.add([]int64{base + b.rng.Int64N(oracleEnd-base)}, count, "once", labelSets()[1]...)
	for i, version := range []string{"1", "2"} { // an upgrade
		from := base + int64(i)*30*hour
		b.add(b.scrapes(from, from+30*hour, minute), func() point { return point{v: 1} },
			"target_info", "instance", "x", "job", "y", "version", version)
	}
	b.add(b.scrapes(base, oracleEnd, minute), count, "served_total", "instance", "x", "job", "y")
}
