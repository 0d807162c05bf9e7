package querier_test

import (
	"fmt"
	"math/rand/v2"
	"net/http"
	"testing"

	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/querier/internal/queriertest"
)

// unreliablePairs returns series of HA pairs whose replicas have outages, and whose clocks disagree, so that their
// counters decrease at a switch. The series begin and end at any time in the hours after base.
func unreliablePairs(rng *rand.Rand, hours int64) (data []oracleSeries) {
	for pod := range 60 {
		from := base + rng.Int64N(hours*hour/2)
		to := from + hour + rng.Int64N(hours*hour)
		for _, replica := range []string{"a", "b"} {
			s := oracleSeries{labels: labelSet("__name__", "x_total", "pod", fmt.Sprint(pod), "prometheus_replica", replica)}
			skew := rng.Int64N(2 * minute)
			at := from + rng.Int64N(30_000)
			for ; at < min(to, base+hours*hour); at += 30_000 {
				if rng.IntN(250) == 0 {
					at += 30_000 * rng.Int64N(20)
				}
				s.samples = append(s.samples, sample{at: at, point: point{v: float64((at + skew - from) / 1000)}})
			}
			s.samples = append(s.samples, sample{at: at, point: point{v: staleMarker}})
			data = append(data, s)
		}
	}
	return data
}

// Deduplication reads from Parquet only the values that a query needs. The head always supplies all of them.
// The steps are much longer than the ranges, so most values are skipped, and the head-only server is the reference.
func TestDedupOfFewSteps(t *testing.T) {
	t.Parallel()
	const hours = 8
	data := unreliablePairs(rand.New(rand.NewPCG(testSeed(t), 7)), hours)
	between := func(from, to int64) func(storage.AppenderV2) {
		return func(app storage.AppenderV2) {
			appendOracle(t, app, data, func(p sample) bool { return p.at >= base+from && p.at < base+to })
		}
	}
	head := newServer(t, nil)
	mixed := newServer(t, nil)
	queriertest.Fill(t, head.Ingester.DB, between(0, day))
	for _, from := range []int64{0, 2 * hour, 2 * hour, 4 * hour} { // Two ingesters have uploaded the second block.
		mixed.Upload(between(from, from+2*hour))
	}
	// The head overlaps the last block by 40 minutes.
	queriertest.Fill(t, mixed.Ingester.DB, between(5*hour+20*minute, day))
	for _, query := range []string{"x_total", "increase(x_total[10m])", "resets(x_total[20m] offset -10m)"} {
		for _, step := range []string{"2h", "1h", "47m"} {
			want := head.QueryRange(query, base, base+hours*hour, step)
			require.Equal(t, http.StatusOK, want.Code, want.Body)
			// Guard against comparing empty results.
			require.Greater(t, len(want.Body), 1000)
			require.JSONEq(t, want.Body, mixed.QueryRange(query, base, base+hours*hour, step).Body, "%s at %s", query, step)
		}
	}
}
