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

const (
	second = int64(1000)
	day    = 24 * hour

	// oracleEnd is when the oracle's samples end. They begin at base, and three midnights (UTC) are among them.
	oracleEnd    = base + 72*hour
	lastMidnight = oracleEnd - oracleEnd%day
)

// stored is a series with all its samples, in the order of their times.
type stored struct {
	labels  labels.Labels
	samples []sample
}

type sample struct {
	at int64 // Unix ms
	point
	late bool // it arrives when others of its day are in the bucket already
}

// appendStored appends those samples that are chosen.
func appendStored(t testing.TB, app storage.AppenderV2, data []stored, chosen func(sample) bool) {
	t.Helper()
	for _, s := range data {
		var ref storage.SeriesRef
		for _, p := range s.samples {
			if !chosen(p) {
				continue
			}
			var err error
			if ref, err = app.Append(ref, s.labels, p.st, p.at, p.v, p.h, p.fh, storage.AppendV2Options{}); err != nil {
				t.Fatalf("append %s at %s: %v", s.labels, stamp(p.at), err)
			}
		}
	}
}

// withTwins returns the series as an HA pair sends them: some come from both, one of which misses an hour and more.
func withTwins(data []stored) (sent []stored) {
	for _, s := range data {
		if s.labels.Get("gpu") != "0" || s.labels.Get("cluster") != "a" {
			sent = append(sent, s)
			continue
		}
		for _, twin := range []string{"a", "b"} {
			of := stored{labels.NewBuilder(s.labels).Set("prometheus_replica", twin).Labels(), slices.Clone(s.samples)}
			if twin == "b" {
				down, up := lastMidnight-day+hour/2, lastMidnight-day+2*hour
				of.samples = slices.DeleteFunc(of.samples, func(p sample) bool { return down < p.at && p.at < up })
			}
			sent = append(sent, of)
		}
	}
	return sent
}

// oracleData makes the samples that the oracle asks for: each kind of value, at regular and irregular times, of series
// that begin, pause and end. They are sorted by labels, so that all storages meet them in one order.
func oracleData(rnd *rand.Rand) []stored {
	b := &oracleBuilder{rnd: rnd}
	b.gauges()
	b.counters()
	b.histograms()
	b.oddities()
	slices.SortFunc(b.all, func(a, b stored) int { return labels.Compare(a.labels, b.labels) })
	return b.all
}

type oracleBuilder struct {
	rnd *rand.Rand
	all []stored
}

// add makes a series with a point for each time. Some become stale for a moment, some in the end.
func (b *oracleBuilder) add(times []int64, next func() point, name string, pairs ...string) {
	s := stored{labels: labels.FromStrings(append([]string{"__name__", name}, pairs...)...)}
	for _, at := range times {
		s.samples = append(s.samples, sample{at: at, point: next(), late: b.rnd.IntN(50) == 0})
	}
	if n := len(times); n > 10 {
		for _, i := range []int{n - 1, b.rnd.IntN(n), b.rnd.IntN(n)} {
			if b.rnd.IntN(2) == 0 {
				s.samples[i].point = point{v: staleMarker}
			}
		}
	}
	b.all = append(b.all, s)
}

var staleMarker = math.Float64frombits(value.StaleNaN)

// places returns the labels of a metric's series. Each has its own kind of life.
func places() [][]string {
	return [][]string{
		{"cluster", "a", "gpu", "0"}, {"cluster", "a", "gpu", "1"}, {"cluster", "b", "gpu", "0"},
		{"cluster", "b", "gpu", "1"}, {"cluster", "a", "gpu", "2"}, {"cluster", "b", "gpu", "2"},
	}
}

// life returns the times of samples of the series in a place.
func (b *oracleBuilder) life(place int) []int64 {
	switch place {
	case 0:
		return b.scrapes(base, oracleEnd, minute)
	case 1: // with short and long gaps
		times := b.scrapes(base, oracleEnd, minute)
		for _, longest := range []int64{10 * minute, 10 * minute, hour, 10 * hour} {
			from := times[b.rnd.IntN(len(times))]
			to := from + b.rnd.Int64N(longest)
			times = slices.DeleteFunc(times, func(at int64) bool { return from < at && at < to })
		}
		return times
	case 2: // a job
		return b.scrapes(base+b.rnd.Int64N(day), base+day+b.rnd.Int64N(day), minute)
	case 3: // seconds or many minutes apart
		var times []int64
		for at := base; at < oracleEnd; at += second + b.rnd.Int64N(pick(b.rnd, 20*second, 3*minute, 15*minute)) {
			times = append(times, at)
		}
		return times
	case 4:
		return b.scrapes(base, oracleEnd, 15*second)
	default: // a job that comes back on another day
		first, again := base+b.rnd.Int64N(day), base+day+6*hour+b.rnd.Int64N(day)
		return append(b.scrapes(first, first+5*hour, minute), b.scrapes(again, again+5*hour, minute)...)
	}
}

// scrapes returns a time for each interval: not quite regular ones, or its multiples, midnight among them.
func (b *oracleBuilder) scrapes(from, to, interval int64) (times []int64) {
	jitter := interval / 20
	if b.rnd.IntN(3) == 0 {
		from, jitter = from-from%interval, 1
	}
	for at := from; at < to; at += interval {
		times = append(times, at+b.rnd.Int64N(jitter))
	}
	return times
}

// exactly returns the times that are multiples of an interval.
func exactly(interval int64) (times []int64) {
	for at := (base + interval - 1) / interval * interval; at < oracleEnd; at += interval {
		times = append(times, at)
	}
	return times
}

// decimal rounds to three places.
func decimal(v float64) float64 { return math.Round(v*1000) / 1000 }

func (b *oracleBuilder) gauges() {
	held := func(next func() float64) func() point { // for some samples, as most gauges are
		v := next()
		return func() point {
			if b.rnd.IntN(3) == 0 {
				v = next()
			}
			return point{v: v}
		}
	}
	for i, place := range places() {
		b.add(b.life(i), held(func() float64 { return float64(b.rnd.IntN(101)) }), "util", place...)
		b.add(b.life(i), held(func() float64 { return decimal(400 + 60*b.rnd.NormFloat64()) }), "power_watts", place...)
	}
	b.add(b.life(4), held(b.rnd.NormFloat64), "drift", places()[4]...)
}

// rising returns points of a counter that restarts now and then.
func (b *oracleBuilder) rising(v float64, step func() float64) func() point {
	return func() point {
		if v += step(); b.rnd.IntN(700) == 0 {
			v = step()
		}
		return point{v: v}
	}
}

func (b *oracleBuilder) counters() {
	for i, place := range places() {
		b.add(b.life(i), b.rising(1e6, func() float64 { return float64(b.rnd.IntN(40_000)) }), "energy_total", place...)
		if i%3 == 0 {
			b.add(b.life(i), b.rising(0, func() float64 { return decimal(b.rnd.Float64()) }), "busy_seconds", place...)
			// Sums of these do not fit into 63 bits.
			large := b.rising(1e16, func() float64 { return float64(2 * b.rnd.IntN(1e9)) })
			b.add(b.life(i), large, "bytes_total", place...)
		}
	}
}

func (b *oracleBuilder) histograms() {
	for i, place := range places()[:2] {
		times := b.life(i)
		for k, le := range []string{"0.1", "0.5", "2.5", "+Inf"} {
			n, each := 0., float64(k+1) // a higher bucket has what the lower ones have
			next := func() point { n += each; return point{v: n} }
			b.add(times, next, "latency_bucket", append([]string{"le", le}, place...)...)
		}
		// Native histograms are dear, so these live for some hours.
		native := func(name string, next func(n int64) point) {
			from, n := base+b.rnd.Int64N(day), int64(0)
			b.add(b.scrapes(from, from+20*hour, minute), func() point {
				if n++; b.rnd.IntN(300) == 0 {
					n = 0
				}
				return next(n)
			}, name, place...)
		}
		native("native_int", func(n int64) point { return point{h: tsdbutil.GenerateTestHistogram(n)} })
		native("native_float", func(n int64) point { return point{fh: tsdbutil.GenerateTestFloatHistogram(n)} })
		native("native_custom", func(n int64) point { return point{h: tsdbutil.GenerateTestCustomBucketsHistogram(n)} })
		native("native_gauge", func(n int64) point { return point{h: tsdbutil.GenerateTestGaugeHistogram(n % 100)} })
		native("native_turned", func(n int64) point { // it was a float before
			if n < 100 {
				return point{v: float64(n)}
			}
			return point{h: tsdbutil.GenerateTestHistogram(n)}
		})
	}
}

func (b *oracleBuilder) oddities() {
	for i, place := range places()[:3] {
		v := 0.
		b.add(b.life(i), func() point {
			if b.rnd.IntN(30) == 0 {
				v = pick(b.rnd, math.NaN(), math.Inf(1), math.Inf(-1), math.Copysign(0, -1), staleMarker,
					math.MaxFloat64, 5e-324, 1<<63)
			} else if b.rnd.IntN(5) == 0 {
				v = float64(b.rnd.IntN(10))
			}
			return point{v: v}
		}, "odd", place...)
		b.add(b.life(i), func() point { return point{v: 612.125} }, "constant", place...)
	}
	n := 0.
	count := func() point { n++; return point{v: n} }
	b.add(exactly(minute), count, "exact", places()[0]...) // on most steps, and at midnight
	b.add(exactly(hour), count, "exact", places()[1]...)
	b.add([]int64{lastMidnight - day}, count, "once", places()[0]...)
	b.add([]int64{base + b.rnd.Int64N(oracleEnd-base)}, count, "once", places()[1]...)
	for i, version := range []string{"1", "2"} { // an upgrade
		from := base + int64(i)*30*hour
		b.add(b.scrapes(from, from+30*hour, minute), func() point { return point{v: 1} },
			"target_info", "instance", "x", "job", "y", "version", version)
	}
	b.add(b.scrapes(base, oracleEnd, minute), count, "served_total", "instance", "x", "job", "y")
}
