package querier_test

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/querier/internal/queriertest"
)

// The head's paces settle the hours that only the head has, and a block's first samples are read without the head's.
// Neither may change the result, which is that of a server that has everything in its bucket, and knows no paces.
func TestReplicasInBucketAndHead(t *testing.T) {
	seed := testSeed(t)
	const numSeries = 120
	scrape := func(fromHour, toHour int64) func(storage.AppenderV2) {
		return func(app storage.AppenderV2) {
			for i := range uint64(2 * numSeries) {
				rng := rand.New(rand.NewPCG(seed, i))
				ls := labelSet("__name__", "x", "id", fmt.Sprint(i/2), "prometheus_replica", fmt.Sprint(i%2))
				// Many gaps end so late in the bucket's hours that it has too few samples to tell the interval.
				gapEnd := base + []int64{2*hour - rng.Int64N(5*minute), rng.Int64N(8 * hour)}[rng.IntN(2)]
				gapStart := gapEnd - []int64{0, 3 * minute, 2 * hour}[rng.IntN(3)]
				end := base + 4*hour - rng.Int64N(2)*20*minute
				for at := base + rng.Int64N(minute); at < min(end, base+toHour*hour); at += minute {
					if at >= base+fromHour*hour && (at < gapStart || at >= gapEnd) {
						mustAppend(t, app, ls, at, float64(at%1_000_000))
					}
				}
			}
		}
	}
	// A late block makes the second replica of one series the faster one in an hour for which the head has a pace.
	late := func(app storage.AppenderV2) {
		ls := labelSet("__name__", "y", "prometheus_replica", "1")
		for at := base + 3*hour + minute/2; at < base+4*hour; at += minute {
			mustAppend(t, app, ls, at, 1)
		}
	}
	steady := func(app storage.AppenderV2) {
		for _, replica := range []string{"0", "1"} {
			ls := labelSet("__name__", "y", "prometheus_replica", replica)
			for at := base + 2*hour; at < base+4*hour; at += minute {
				mustAppend(t, app, ls, at, 1)
			}
		}
	}

	reference, s := newServer(t, nil), newServer(t, nil)
	for _, server := range []*server{reference, s} {
		server.Upload(scrape(0, 2))
		server.Upload(late)
	}
	reference.Upload(combine(scrape(2, 4), steady))
	queriertest.Fill(t, s.Ingester.DB, combine(scrape(2, 4), steady))

	for _, end := range []int64{2 * hour, 3*hour - minute, 3*hour + hour/2, 4 * hour} {
		for _, query := range []string{"sum_over_time(x[4h])", "count_over_time(x[90m])", "count_over_time(y[4h])"} {
			want := reference.Vector(query, base+end)
			require.NotEmpty(t, want)
			require.Equal(t, want, s.Vector(query, base+end), "%s at %d", query, end)
		}
	}
	require.Equal(t, map[string]string{"{}": "180"}, s.Vector("count_over_time(y[4h])", base+4*hour))
}
