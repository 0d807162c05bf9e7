package dedup_test

import (
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/dedup"
)

// paced is a dedup.Pacer that notes whether it has been read.
type paced struct {
	samples chunkenc.Iterable
	pace    dedup.Tail
	read    bool
}

func (p *paced) Pace(int64) (*dedup.Tail, int64) { return &p.pace, math.MaxInt64 }

func (p *paced) Iterator(chunkenc.Iterator) chunkenc.Iterator {
	p.read = true
	return p.samples.Iterator(nil)
}

// A pace summarizes how steadily a replica was scraped. It allows a shortcut, in which only the first replica is read.
// The result must be the same as without it.
func TestPaceChangesNoResult(t *testing.T) {
	skipped, needed := 0, 0
	for seed := range 4 * seeds() {
		s := newScenario(seed, counter, 0)
		rng := rand.New(rand.NewPCG(seed, 9))
		if seed%2 == 0 {
			// The baseline comes from a scraper that never fails.
			s.replicas[0] = s.baseline
		}
		if seed%4 == 0 { // The first replica is healthy, but slower.
			s.replicas[0] = dropFunc(s.replicas[0], func(i int) bool { return i%2 == 0 })
		}
		for range 10 {
			now := s.to - rng.Int64N(s.to-s.from)
			mint := now - rng.Int64N(now-s.from+1)/2
			maxt := mint + rng.Int64N(now-mint+1)
			from, to := dedup.ReadRange(mint, maxt, now)
			in := newReplicas(t, s.between(from, min(to, now))...)
			series := dedup.Series{Replicas: in, MinTime: mint, MaxTime: maxt, Now: now}

			// The reference takes no shortcut. The ID " " sorts first, and with an empty first replica,
			// planner.selectFirst never decides a window.
			slow := series
			slow.Replicas = append([]dedup.Replica{{ID: " ", Samples: joinChunks(nil)}}, in...)
			want := read(t, dedup.Iterate(nil, slow))
			requireSamples(t, want, read(t, dedup.Iterate(nil, series)), "seed %d, [%d, %d] at %d", seed, mint, maxt, now)
			requireSameInBulk(t, want, series)

			for i, r := range in {
				pace, err := dedup.MeasurePace(r.Samples)
				require.NoError(t, err)
				in[i].Samples = &paced{samples: r.Samples, pace: pace}
			}
			requireSamples(t, want, read(t, dedup.Iterate(nil, series)), "seed %d, [%d, %d] at %d", seed, mint, maxt, now)
			if in[1].Samples.(*paced).read {
				needed++
			} else {
				skipped++
			}
		}
	}
	// The scenarios must cover both cases: the pace spares reading the second replica, or it does not.
	// The ratio is only a floor, and does not follow from the scenarios.
	require.Greater(t, skipped, needed/20)
	require.Positive(t, needed)
}

// The shortcut (Series.knownFirstIn) applies unless another replica may be faster, begin earlier or last longer than
// the first. These replicas begin and end within a few steps of each other, of a full hour and of the present, so that
// each of those conditions is tested on both sides of its threshold.
func TestPaceOfNearlySteadyReplicas(t *testing.T) {
	const hour = 3_600_000
	shortcuts := 0
	for seed := range uint64(10_000) {
		rng := rand.New(rand.NewPCG(seed, 10))
		interval := 100_000 + rng.Int64N(100_000)
		near := func(t int64) int64 { return t - interval + rng.Int64N(2*interval) }
		begin := hour + rng.Int64N(3)*hour/2
		end := begin + (1+rng.Int64N(8))*hour/4
		now := end + interval + []int64{0, rng.Int64N(interval), rng.Int64N(2 * hour)}[rng.IntN(3)]
		maxt := now - rng.Int64N(hour/2)
		mint := maxt - rng.Int64N(hour/2)

		plain := dedup.Series{MinTime: mint, MaxTime: maxt, Now: now}
		withPace := plain
		for _, id := range []string{"a", "b", "c"}[:2+rng.IntN(2)] {
			step := interval
			if rng.IntN(8) == 0 {
				step = interval * (70 + rng.Int64N(60)) / 100
			}
			// The steps of a steady replica differ by at most a tenth, so up to a ninth falls on both sides of that.
			jitter := 1 + rng.Int64N(step/9)
			var scraped []sample
			last := near(end + interval/2)
			for at := near(begin + interval/2); at <= min(last, now); at += step + rng.Int64N(jitter) {
				s := sample{t: at, v: float64(at)}
				if rng.IntN(300) == 0 {
					s.v = stale
				}
				scraped = append(scraped, s)
			}
			chunks := cutChunks(t, scraped)
			pace, err := dedup.MeasurePace(chunks)
			require.NoError(t, err)
			plain.Replicas = append(plain.Replicas, dedup.Replica{ID: id, Samples: chunks})
			withPace.Replicas = append(withPace.Replicas, dedup.Replica{ID: id, Samples: &paced{samples: chunks, pace: pace}})
		}
		want := read(t, dedup.Iterate(nil, plain))
		requireSamples(t, want, read(t, dedup.Iterate(nil, withPace)), "seed %d", seed)
		if len(want) > 0 && !withPace.Replicas[1].Samples.(*paced).read {
			shortcuts++
		}
	}
	// The comparison proves nothing unless a fair number of the cases take the shortcut.
	require.Greater(t, shortcuts, 500)
}

// A pod's series usually ends with a stale marker. These replicas end within a few steps of each other, of a full hour
// and of the present, with or without a marker. They are counters whose clocks are skewed, so that a switch to another
// replica's marker drops samples. The query ends up to 20 minutes before the replicas do.
func TestPaceOfReplicasThatEnd(t *testing.T) {
	const (
		minute = 60_000
		hour   = 60 * minute
	)
	shortcuts := 0
	for seed := range max(5000, seeds()) {
		rng := rand.New(rand.NewPCG(seed, 11))
		interval := 30_000 + rng.Int64N(100_000)
		end := 2*hour + rng.Int64N(4)*hour/4
		now := end + []int64{interval, 2 * interval, rng.Int64N(2 * hour)}[rng.IntN(3)]
		maxt := end - rng.Int64N(20*minute)

		plain := dedup.Series{MinTime: maxt - rng.Int64N(hour/2), MaxTime: maxt, Now: now}
		withPace := plain
		for _, id := range []string{"a", "b", "c"}[:2+rng.IntN(2)] {
			step := interval * []int64{100, 100, 100, 90 + rng.Int64N(200)}[rng.IntN(4)] / 100
			jitter := 1 + rng.Int64N(step/10)
			skew := rng.Int64N(6 * minute)
			var scraped []sample
			last := end - interval + rng.Int64N(2*interval)
			for at := rng.Int64N(step); at <= last; at += step + rng.Int64N(jitter) {
				scraped = append(scraped, sample{t: at, v: float64(hour + at - skew)})
			}
			if rng.IntN(4) > 0 {
				scraped[len(scraped)-1].v = stale
			}
			chunks := cutChunks(t, scraped)
			pace, err := dedup.MeasurePace(chunks)
			require.NoError(t, err)
			plain.Replicas = append(plain.Replicas, dedup.Replica{ID: id, Samples: chunks})
			withPace.Replicas = append(withPace.Replicas, dedup.Replica{ID: id, Samples: &paced{samples: chunks, pace: pace}})
		}
		want := read(t, dedup.Iterate(nil, plain))
		requireSamples(t, want, read(t, dedup.Iterate(nil, withPace)), "seed %d", seed)
		first := withPace.Replicas[0].Samples.(*paced).pace
		endsMidHour := first.Stale && first.Last%hour > hour/8
		if endsMidHour && !withPace.Replicas[1].Samples.(*paced).read {
			shortcuts++
		}
	}
	// Without a pace, a first replica that ends in the middle of an hour makes the planner read all others.
	require.Greater(t, shortcuts, 500)
}

// Pods come and go, so most series are born or end within the range of a panel, which both replicas see in their next
// scrape. The changes lie anywhere or within a few steps of a full hour or the present, and some replicas are late for
// them. As in an ingester, each two hours may have a pace of their own, or none.
func TestPaceOfWholeLives(t *testing.T) {
	const hour = 3_600_000
	var ordinary, sole int
	for seed := range max(6000, seeds()) {
		rng := rand.New(rand.NewPCG(seed, 13))
		interval := 30_000 + rng.Int64N(150_000)
		isOrdinary := rng.IntN(3) == 0
		sometimes := func() bool { return !isOrdinary && rng.IntN(3) == 0 }
		near := func(t int64) int64 { return t - 5*interval + rng.Int64N(10*interval) }
		now := 5*hour + rng.Int64N(hour)
		change := func() int64 {
			if sometimes() {
				return near(min((1+rng.Int64N(6))*hour, now))
			}
			return hour/2 + rng.Int64N(7*hour)
		}
		if sometimes() {
			now = near(5*hour + hour/12)
		}
		begin, end := change(), change()
		begin, end = min(begin, end), max(begin, end)
		mint := []int64{rng.Int64N(now), now - 1 - rng.Int64N(hour/2)}[rng.IntN(3)/2]
		maxt := []int64{now, mint + rng.Int64N(now-mint)}[rng.IntN(2)]

		plain := dedup.Series{MinTime: mint, MaxTime: maxt, Now: now}
		withPace := plain
		for _, id := range []string{"b", "a", "c"}[:2+rng.IntN(4)/3] {
			step, jitter, skew, from, to, sent := interval, int64(50), rng.Int64N(3*interval), begin, end, now
			if sometimes() {
				step, jitter = interval*(75+rng.Int64N(80))/100, 1+rng.Int64N(interval/9)
			}
			if sometimes() {
				from, to = begin+rng.Int64N(interval), end+rng.Int64N(interval)
			}
			if sometimes() {
				sent -= rng.Int64N([]int64{2 * interval, 2 * hour}[rng.IntN(2)])
			}
			var scraped []sample
			for at := from + rng.Int64N(step); at <= sent; at += step + rng.Int64N(jitter) {
				if at < to {
					scraped = append(scraped, sample{t: at, v: float64(hour + at - skew)})
					continue
				}
				if !sometimes() {
					scraped = append(scraped, sample{t: at, v: stale})
				}
				break
			}
			r := &pacedInParts{paced: paced{samples: cutChunks(t, scraped)}}
			for part := range r.parts {
				inOtherPart := func(s sample) bool { return min(s.t/(2*hour), 2) != int64(part) }
				pace, err := dedup.MeasurePace(cutChunks(t, slices.DeleteFunc(slices.Clone(scraped), inOtherPart)))
				require.NoError(t, err)
				if part > 0 || !sometimes() {
					r.parts[part] = &pace
				}
			}
			plain.Replicas = append(plain.Replicas, dedup.Replica{ID: id, Samples: r.samples})
			withPace.Replicas = append(withPace.Replicas, dedup.Replica{ID: id, Samples: r})
		}

		want := read(t, dedup.Iterate(nil, plain))
		requireSamples(t, want, read(t, dedup.Iterate(nil, withPace)), "seed %d", seed)
		requireSameInBulk(t, want, withPace)
		if isOrdinary && mint < min(begin, end) && end < maxt {
			ordinary++
			if _, ok := withPace.SelectedReplica(); ok {
				sole++
			}
		}
	}
	// The others change within a few steps of a full hour, which at these long intervals is a large share.
	require.Greater(t, sole, ordinary/2)
}

// While the first replica's sender is behind, the second is selected, and an instant query need not read the first.
func TestPaceOfAFirstReplicaThatIsBehind(t *testing.T) {
	b := generate(7, 1800, 15, constant(2))
	in := newReplicas(t, generate(0, 1770, 15, constant(1)), b)
	series := dedup.Series{Replicas: in, MaxTime: 1_800_000, Now: 1_800_000}
	requireSamples(t, b, read(t, dedup.Iterate(nil, series)))
	for i, r := range in {
		pace, err := dedup.MeasurePace(r.Samples)
		require.NoError(t, err)
		in[i].Samples = &paced{samples: r.Samples, pace: pace}
	}
	requireSamples(t, b, read(t, dedup.Iterate(nil, series)))
	require.False(t, in[0].Samples.(*paced).read)
}

// pacedInParts has a pace, or nil, for each of the first two ranges of two hours, and for the time after them.
type pacedInParts struct {
	paced
	parts [3]*dedup.Tail
}

func (p *pacedInParts) Pace(mint int64) (*dedup.Tail, int64) {
	const width = 7_200_000
	if part := max(mint, 0) / width; part < 2 {
		return p.parts[part], (part+1)*width - 1
	}
	return p.parts[2], math.MaxInt64
}

// a stops without a stale marker, so the output switches to b for that. b lags, which drops a's last values.
func TestPaceAwaitsAnotherReplicasStaleMarker(t *testing.T) {
	a := generate(0, 601, 15, func(at float64) float64 { return at })
	b := generate(7, 623, 15, func(at float64) float64 { return at - 60 })
	b[len(b)-1].v = stale
	series := dedup.Series{Replicas: newReplicas(t, a, b), MaxTime: 600_000, Now: 660_000}
	want := read(t, dedup.Iterate(nil, series))
	require.Less(t, len(want), len(a))

	for i, r := range series.Replicas {
		pace, err := dedup.MeasurePace(r.Samples)
		require.NoError(t, err)
		series.Replicas[i].Samples = &paced{samples: r.Samples, pace: pace}
	}
	requireSamples(t, want, read(t, dedup.Iterate(nil, series)))
}

// HasSampleIn may miss a sample, but must not invent one.
func TestPaceHasSampleIn(t *testing.T) {
	const hour = 3_600_000
	proofs := 0
	for seed := range uint64(1000) {
		rng := rand.New(rand.NewPCG(seed, 12))
		step := 60_000 << rng.IntN(9) // up to four hours
		pace := dedup.EmptyPace()
		var times []int64
		for at := rng.Int64N(hour); len(times) < 400 && rng.IntN(100) > 0; at += int64(step + rng.IntN(step/10)) {
			pace.Add(at, false)
			times = append(times, at)
		}
		if len(times) > 0 && rng.IntN(4) == 0 { // as after a cut
			removed := rng.IntN(len(times))
			pace.Forget(times[removed])
			times = times[removed+1:]
		}
		for range 20 {
			mint := (max(0, pace.Last)/hour-rng.Int64N(4)+1)*hour - rng.Int64N(2)*rng.Int64N(hour)
			maxt := mint + rng.Int64N(2*int64(step))
			if pace.HasSampleIn(mint, maxt) {
				proofs++
				inRange := func(at int64) bool { return mint <= at && at <= maxt }
				require.True(t, slices.ContainsFunc(times, inRange), "seed %d, [%d, %d]", seed, mint, maxt)
			}
		}
	}
	require.Greater(t, proofs, 500)
}
