package dedup_test

import (
	"math"
	"math/rand/v2"
	"slices"

	"github.com/prometheus/prometheus/model/histogram"
)

// kind is the type of a simulated metric.
type kind int

const (
	counter kind = iota
	gauge
	nativeHistogram
)

func (k kind) String() string { return [...]string{"counter", "gauge", "histogram"}[k] }

// span is a half-open time range in ms.
type span struct{ from, to int64 }

func (s span) has(t int64) bool { return t >= s.from && t < s.to }

// target is a simulated scrape target, with a ground-truth value for each second.
type target struct {
	kind            kind
	from, to        int64 // ms
	refreshInterval int64 // how often the exporter refreshes its value, ms
	values          []float64
	buckets         []bucketCounts
	resets          []int64 // times of counter resets, ms
	down            []span  // target outages
	maxRate         float64
}

// newTarget generates a random target that runs for four hours.
func newTarget(rng *rand.Rand, k kind, base int64) *target {
	const seconds = 4 * 3600
	p := &target{kind: k, from: base, to: base + seconds*1000, refreshInterval: []int64{1000, 5000, 30000}[rng.IntN(3)]}
	// Schedule a restart about every two hours, but at least two minutes apart. Half of them follow an outage.
	for at := int64(0); ; {
		at += int64(120+rng.ExpFloat64()*7200) * 1000
		if at >= seconds*1000-120_000 || k == gauge {
			break
		}
		p.resets = append(p.resets, base+at)
		if rng.IntN(2) == 0 {
			p.down = append(p.down, span{base + at - int64(rng.IntN(90_000)), base + at})
		}
	}
	switch k {
	case counter:
		p.genCounter(rng, seconds)
	case gauge:
		p.genGauge(rng, seconds)
	case nativeHistogram:
		p.genHistogram(rng, seconds)
	}
	// Forget the scheduled resets that restartsAt has skipped.
	p.resets = slices.DeleteFunc(p.resets, func(r int64) bool { return !p.decreasesAt(int((r - p.from) / 1000)) })
	return p
}

// restartsAt reports whether the counter, whose value is v, resets at the given second. It skips a scheduled reset if
// the counter could grow back to v within two minutes, the longest scrape interval, because a scraper might then see no
// decrease.
func (p *target) restartsAt(second int, v float64) bool {
	return slices.Contains(p.resets, p.from+int64(second)*1000) && v > 120*52 // counters grow by less than 52 per second
}

func (p *target) decreasesAt(second int) bool { return p.values[second-1] > p.values[second] }

// genCounter generates a counter with a varying rate and long idle periods.
func (p *target) genCounter(rng *rand.Rand, seconds int) {
	v := math.Floor(1e6 * rng.Float64() * rng.Float64())
	rate := 0.0
	for s := range seconds {
		if s%600 == 0 {
			rate = 50 * rng.Float64() * rng.Float64()
			if rng.IntN(4) == 0 {
				rate = 0.02
			}
		}
		if p.restartsAt(s, v) {
			v = 0
		}
		step := math.Floor(rate + rng.Float64())
		p.maxRate = max(p.maxRate, rate+1)
		v += step
		p.values = append(p.values, v)
	}
}

// genGauge generates noise around a level that occasionally jumps.
func (p *target) genGauge(rng *rand.Rand, seconds int) {
	level := 100 * rng.Float64()
	noise := []float64{0, 0.3, 35}[rng.IntN(3)]
	for range seconds {
		if rng.IntN(300) == 0 {
			level = 700 * rng.Float64()
		}
		p.values = append(p.values, math.Round(1000*(level+noise*rng.NormFloat64()))/1000)
	}
}

// genHistogram generates up to three observations per second.
func (p *target) genHistogram(rng *rand.Rand, seconds int) {
	var o bucketCounts
	n := 0.0
	for s := range seconds {
		// A reset needs a count above 312. Two minutes add 180 on average, so catching up is only very unlikely.
		if p.restartsAt(s, 20*n) { // scaled up, because the count grows about 20 times more slowly than a counter
			o = bucketCounts{}
			n = 0
		}
		for range rng.IntN(4) {
			o.observe(int(3 * rng.NormFloat64()))
			n++
		}
		p.buckets = append(p.buckets, o)
		p.values = append(p.values, n)
	}
	p.maxRate = 3
}

// at returns the index in values of what the target exposes at t (ms), which is the value at its last refresh.
func (p *target) at(t int64) int {
	tick := t / p.refreshInterval * p.refreshInterval
	for _, r := range p.resets { // a restarted target refreshes its value immediately
		if r <= t {
			tick = max(tick, r)
		}
	}
	return min(max(int((tick-p.from)/1000), 0), len(p.values)-1)
}

func (p *target) up(t int64) bool {
	return !slices.ContainsFunc(p.down, func(s span) bool { return s.has(t) })
}

// scraper is a simulated Prometheus server.
type scraper struct {
	interval      int64
	offset        int64
	skew          int64   // clock skew, ms
	jitter        bool    // shift 1% of timestamps by 3 to 50 ms
	failRate      float64 // probability of a failed scrape, which writes a stale marker
	outages       []span  // periods without samples or stale markers
	shiftOffset   bool    // pick a new offset after each outage
	cachedScrapes int     // number of scrapes after a reset that return the old value
	maxDelay      int64   // maximum delay between the timestamp and reading the value, ms
}

func (c scraper) isDown(t int64) bool {
	return slices.ContainsFunc(c.outages, func(s span) bool { return s.has(t) })
}

// scrape returns the stored samples and the number of random scrape failures.
func (c scraper) scrape(rng *rand.Rand, p *target) (all []sample, failed int) {
	offset := c.offset
	alive := false
	inOutage := false
	for tick := p.from; tick < p.to; tick += c.interval {
		at := tick + offset
		if c.isDown(at) {
			inOutage = true
			continue
		}
		if inOutage && c.shiftOffset {
			offset = rng.Int64N(c.interval)
			at = tick + offset
			if c.isDown(at) {
				continue
			}
		}

		inOutage = false
		stamp := at + c.skew
		if c.jitter && rng.IntN(100) == 0 {
			stamp += (3 + rng.Int64N(47)) * (1 - 2*rng.Int64N(2))
		}
		scrapeFailed := rng.Float64() < c.failRate
		if scrapeFailed {
			failed++
		}
		if scrapeFailed || !p.up(at) {
			if alive {
				all = append(all, p.staleMarker(stamp))
			}
			alive = false
			continue
		}

		// value is a time: the moment whose value the scrape returns.
		value := at
		if c.maxDelay > 0 {
			value += rng.Int64N(c.maxDelay)
		}
		for _, r := range p.resets {
			if c.cachedScrapes > 0 && value >= r && at < r+int64(c.cachedScrapes)*c.interval {
				value = r - 1000
			}
		}
		all = append(all, p.sample(stamp, value))
		alive = true
	}
	return all, failed
}

func (p *target) staleMarker(t int64) sample {
	if p.kind == nativeHistogram {
		return sample{t: t, v: stale, h: &histogram.Histogram{Sum: stale}}
	}
	return sample{t: t, v: stale}
}

func (p *target) sample(t, valueAt int64) sample {
	i := p.at(valueAt)
	if p.kind == nativeHistogram {
		return sample{t: t, v: p.values[i], h: p.buckets[i].histogram()}
	}
	return sample{t: t, v: p.values[i]}
}

// scenario is a target and the HA replicas that scrape it.
type scenario struct {
	*target
	interval int64
	replicas [][]sample
	outages  int // across all replicas, including failed scrapes
	skew     int64
	baseline []sample // from a scraper that never fails
}

// newScenario generates HA replicas with outages that occasionally overlap. The first replica's clock is off by skew
// ms.
func newScenario(seed uint64, k kind, skew int64) *scenario {
	rng := rand.New(rand.NewPCG(seed, uint64(k)))
	// Start at a random second of a 2h block range, so that the range's boundaries fall anywhere in the scenario.
	const window = 2 * 3600 * 1000
	base := int64(200_000)*window + rng.Int64N(window)/1000*1000
	s := &scenario{skew: skew, target: newTarget(rng, k, base)}
	s.interval = []int64{5000, 15000, 30000, 60_000, 120_000}[rng.IntN(5)]

	n := 2 + rng.IntN(2)
	cursor := base
	outages := make([][]span, n)
	for {
		cursor += int64(rng.ExpFloat64() * 1800_000)
		o := span{cursor, cursor + 20_000 + int64(rng.ExpFloat64()*600_000)}
		if o.to >= s.to {
			break
		}
		i := rng.IntN(n)
		outages[i] = append(outages[i], o)
		s.outages++
		cursor = o.to + 4*s.interval
		if rng.IntN(8) == 0 {
			cursor = o.from + 10_000 // overlap with the next outage
		}
	}

	failRate := []float64{0, 0, 0.003, 0.02}[rng.IntN(4)]
	for i := range n {
		c := scraper{
			interval: s.interval, offset: rng.Int64N(s.interval), skew: rng.Int64N(50), jitter: true,
			failRate: failRate, outages: outages[i], shiftOffset: rng.IntN(2) == 0,
			maxDelay: []int64{0, 1000, 2000}[rng.IntN(3)],
		}
		if len(s.down) == 0 && rng.IntN(3) == 0 {
			c.cachedScrapes = rng.IntN(3)
		}
		if i == 0 {
			c.skew += skew
		}
		samples, failed := c.scrape(rng, s.target)
		s.replicas = append(s.replicas, samples)
		s.outages += failed
	}
	s.baseline, _ = scraper{interval: s.interval}.scrape(rng, s.target)
	return s
}

// observable returns the baseline samples that deduplication could recover: those for which some replica has a sample,
// other than a stale marker, within one scrape interval.
func (s *scenario) observable() (kept []sample) {
	for _, a := range withoutStaleMarkers(s.baseline) {
		for _, in := range s.replicas {
			if hasValueIn(in, a.t-s.interval, a.t+s.interval) {
				kept = append(kept, a)
				break
			}
		}
	}
	return kept
}

// hasValueIn reports whether there is a sample other than a stale marker in [mint, maxt].
func hasValueIn(all []sample, mint, maxt int64) bool {
	i, _ := slices.BinarySearchFunc(all, mint, func(x sample, t int64) int { return int(x.t - t) })
	for ; i < len(all) && all[i].t <= maxt; i++ {
		if !all[i].stale() {
			return true
		}
	}
	return false
}

// between returns each replica's samples in [mint, maxt].
func (s *scenario) between(mint, maxt int64) (in [][]sample) {
	for _, all := range s.replicas {
		in = append(in, slices.DeleteFunc(slices.Clone(all), func(x sample) bool { return x.t < mint || x.t > maxt }))
	}
	return in
}
