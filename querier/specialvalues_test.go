package querier_test

import (
	"fmt"
	"math"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// NaN, infinities, sentinels and sums that overflow give the same results as in Prometheus, whichever plan runs.
// A sentinel is a huge number with which an exporter reports missing data, such as DCGM's 0x7ffffff0 (2147483632).
func TestSpecialValuesMatchReference(t *testing.T) {
	inf := math.Inf(1)
	special := map[string][]float64{
		"infinite": {inf, -inf, math.NaN()},
		"sentinel": {1 << 63, 1 << 47, 2147483632, 9e17},
		"huge":     {math.MaxFloat64, 1e308, 1e308, -inf},
	}
	add := func(app storage.AppenderV2) {
		for name, values := range special {
			rng := rand.New(rand.NewPCG(1, 1))
			for i := range 3 {
				ls := labelSet("__name__", name, "gpu", fmt.Sprint(i))
				for at := midnight + second; at < midnight+day; at += minute {
					v := float64(rng.IntN(100))
					if rng.IntN(30) == 0 {
						v = values[rng.IntN(len(values))]
					}
					mustAppend(t, app, ls, at, v)
				}
			}
		}
		for i, v := range []float64{1e308, 1e308, 1e308, 1e308, 1e308, -inf} { // The sum is NaN, but the average is -Inf.
			for at := midnight + second; at < midnight+day; at += minute {
				mustAppend(t, app, labelSet("__name__", "constant", "gpu", fmt.Sprint(i)), at, v)
			}
		}
	}
	s := newServer(t, nil)
	db := queriertest.OpenDB(t, chunkenc.EncXOR2)
	queriertest.Fill(t, db, add)
	s.writeBlock(midnight, midnight+day, s.Upload(add))
	s.downsampleAll()
	ctx := tenant.NewContext(t.Context(), testTenant)
	hourly := evaluation{start: midnight - base + 2*hour, end: midnight - base + 23*hour, step: time.Hour}
	for _, rule := range []string{"{} raw forever", "{} raw 1d, downsampled 1y"} {
		// Ten days later, the second rule leaves only the aggregates.
		s.setRetention(10, rule)
		for _, name := range []string{"infinite", "sentinel", "huge", "constant"} {
			for _, format := range []string{
				"avg(%s)", "sum_over_time(%s[2h])", "avg_over_time(%s[2h])", "min_over_time(%s[1h])",
				"max(max_over_time(%s[1h]))", "avg(max_over_time(%s[1h]))", "changes(%s[2h])", "resets(%s[2h])",
				"increase(%s[2h])", "delta(%s[1h])", "quantile(0.5, min_over_time(%s[1h]))",
			} {
				q := corpusQuery{text: fmt.Sprintf(format, name)}
				got := evalFlat(ctx, t, s.Querier.Engine(), s.Querier.Queryable(), q, hourly)
				// The one exception is a result that admits to being inexact, which takes huge values and expired raw
				// samples.
				if strings.Contains(fmt.Sprint(got.annotations), "close to overflowing") {
					require.Contains(t, rule, "raw 1d", q.text)
					require.Contains(t, []string{"huge", "constant"}, name, q.text)
					continue
				}
				if diff := diffFlat(evalFlat(ctx, t, referenceEngine(), db, q, hourly), got); diff != "" {
					t.Errorf("%s: %s: %s", rule, q.text, diff)
				}
			}
		}
	}
}
