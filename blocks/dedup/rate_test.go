package dedup_test

import (
	"context"
	"math"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/dedup"
)

// evalRange runs a range query (from, to and step in seconds) and returns its values keyed by Unix ms.
func evalRange(t *testing.T, query string, from, to, step float64, now int64, in ...dedup.Replica) map[int64]float64 {
	t.Helper()
	engine := promql.NewEngine(promql.EngineOpts{MaxSamples: 1e9, Timeout: time.Minute})
	iterate := func(in []dedup.Replica, it chunkenc.Iterator) chunkenc.Iterator {
		return dedup.Iterate(it, seriesAt(now, in...))
	}
	ms := func(s float64) time.Time { return time.UnixMilli(int64(s * 1000)) }
	queryable := fakeQueryable{[][]dedup.Replica{in}, iterate}
	interval := time.Duration(step*1000) * time.Millisecond
	q, err := engine.NewRangeQuery(context.Background(), queryable, nil, query, ms(from), ms(to), interval)
	require.NoError(t, err)
	defer q.Close()
	m, err := q.Exec(context.Background()).Matrix()
	require.NoError(t, err)
	values := map[int64]float64{}
	for _, s := range m {
		for _, p := range s.Floats {
			values[p.T] = p.F
		}
	}
	return values
}

// maxRelativeError returns the largest relative error in got, or 1 if a step is missing.
func maxRelativeError(want, got map[int64]float64) (worst float64) {
	for at, v := range want {
		g, ok := got[at]
		if !ok {
			return 1
		}
		worst = max(worst, max(g/v, v/g)-1)
	}
	return worst
}

var rates = []string{"rate(x[1m])", "irate(x[1m])", "increase(x[1m])", "rate(x[2m])", "irate(x[2m])", "increase(x[5m])"}

const hour = 3600.0

func steadyCounter(at float64) float64 { return 10 * at }

// If one HA replica has every scrape, the rates are exactly those of that replica, whatever the other one misses and
// whichever comes first. Times are in seconds, and the replicas scrape every 15 s, offset seconds apart.
func TestRatesMatchHealthyReplica(t *testing.T) {
	from, to := 100*hour, 101*hour-15
	offsets := []float64{7.5, 0.001, 1.5, 3, 10, 14}
	if testing.Short() {
		offsets = offsets[:1]
	}
	for _, offset := range offsets {
		healthy := generate(from+offset, to, 15, steadyCounter)
		full := generate(from, to, 15, steadyCounter)
		for name, lossy := range map[string][]sample{
			"one scrape":  without(full, from+1800, from+1815),
			"every fifth": dropFunc(full, func(i int) bool { return i%5 == 4 }),
			"two outages": without(without(full, from+600, from+900), from+2000, from+2600),
			"first half":  without(full, from, from+1800),
			"second half": without(full, from+1800, to),
		} {
			for _, in := range [][]dedup.Replica{newReplicas(t, lossy, healthy), newReplicas(t, healthy, lossy)} {
				for _, query := range rates {
					now := int64((to + 1) * 1000)
					want := evalRange(t, query, from+300, to, 15, now, newReplicas(t, healthy)...)
					got := evalRange(t, query, from+300, to, 15, now, in...)
					require.Zero(t, maxRelativeError(want, got), "%s, scrape offset %vs, missing: %s", query, offset, name)
				}
			}
		}
	}
}

func dropFunc(all []sample, drop func(int) bool) (kept []sample) {
	for i, s := range all {
		if !drop(i) {
			kept = append(kept, s)
		}
	}
	return kept
}

// A random replica has an outage every 5 to 20 minutes, which forces switches between replicas. Each switch makes one
// step between samples irregular, which can disturb the extrapolation in rate and increase, but not irate. At most 0.5%
// of query steps may be off by more than 5%. See docs/design/deduplication.md.
func TestRatesAcrossSwitches(t *testing.T) {
	from, to := 100*hour, 103*hour
	steps := map[string]int{}
	inaccurate := map[string]int{}
	worst := map[string]float64{}
	for seed := range seeds() {
		rng := rand.New(rand.NewPCG(seed, 11))
		offset := 15 * rng.Float64()
		a := generate(from, to, 15, steadyCounter)
		b := generate(from+offset, to, 15, steadyCounter)
		for at := from + 900*rng.Float64(); at < to; at += 300 + 900*rng.Float64() {
			duration := 15 + 15*float64(rng.IntN(8))
			if rng.IntN(2) == 0 {
				a = without(a, at, at+duration)
			} else {
				b = without(b, at, at+duration)
			}
		}
		start := from + 600 + 15*rng.Float64()
		ideal := newReplicas(t, generate(from, to, 15, steadyCounter))
		for _, query := range rates {
			got := evalRange(t, query, start, to-60, 15, int64(to*1000), newReplicas(t, a, b)...)
			for at, v := range evalRange(t, query, start, to-60, 15, int64(to*1000), ideal...) {
				relErr := math.Abs(got[at]/v - 1)
				worst[query] = max(worst[query], relErr)
				steps[query]++
				if relErr > 0.05 {
					inaccurate[query]++
				}
			}
		}
	}
	for _, query := range rates {
		t.Logf("%s: %d of %d steps are off by more than 5%%, the worst by %.0f%%",
			query, inaccurate[query], steps[query], 100*worst[query])
		// Both bounds are empirical. Over 400 seeds, rate(x[1m]) does worst: 0.2% of its steps are off, by up to 35%.
		require.LessOrEqual(t, inaccurate[query], steps[query]/200, query)
		require.LessOrEqual(t, worst[query], 0.4, query)
	}
	require.Zero(t, inaccurate["irate(x[1m])"])
}
