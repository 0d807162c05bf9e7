package querier_test

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/tenant"
)

// BenchmarkVarianceAndRegression graphs a day of 64 series, scraped every 30 seconds, with a step of one minute.
// scripts/compare-fast-paths.sh runs it with and without the fast paths of package rangefn.
func BenchmarkVarianceAndRegression(b *testing.B) {
	const days = 2 // The ranges of the first steps reach into the previous day.
	s := newServer(b, nil)
	rng := rand.New(rand.NewPCG(1, 2))
	for from := midnight; from < midnight+days*day; from += day {
		s.writeBlock(from, from+day, s.Upload(func(app storage.AppenderV2) {
			for node := range 64 {
				power := labels.FromStrings("__name__", "power", "node", fmt.Sprint(node))
				temp := labels.FromStrings("__name__", "temp", "node", fmt.Sprint(node))
				free := labels.FromStrings("__name__", "free_bytes", "node", fmt.Sprint(node))
				for at := from + 1; at < from+day; at += 30 * second {
					milliwatts := 500_000 + rng.IntN(200_000)
					degrees := 60 + at/(20*minute)%10 + rng.Int64N(3) // A slow sawtooth, with noise.
					usedPages := 10*(at-midnight)/second + rng.Int64N(1000)
					mustAppend(b, app, power, at, float64(milliwatts)/1000)
					mustAppend(b, app, temp, at, float64(degrees))
					mustAppend(b, app, free, at, 2e12-4096*float64(usedPages))
				}
			}
		}))
	}

	ctx := tenant.NewContext(b.Context(), testTenant)
	end := time.UnixMilli(midnight + days*day - minute)
	start := end.Add(-24 * time.Hour)
	for _, form := range []string{
		"avg(stddev_over_time(power[%s]))", "max(deriv(temp[%s]))", "min(predict_linear(free_bytes[%s],86400))",
	} {
		for _, length := range []string{"2m", "5m", "15m", "1h", "6h"} {
			text := fmt.Sprintf(form, length)
			b.Run(text, func(b *testing.B) {
				before := cpuTime(b)
				for b.Loop() {
					query, err := s.Querier.Engine().NewRangeQuery(ctx, s.Querier.Queryable(), nil,
						text, start, end, time.Minute)
					require.NoError(b, err)
					result := query.Exec(ctx)
					require.NoError(b, result.Err)
					require.NotEmpty(b, result.Value)
					query.Close()
				}
				b.ReportMetric(float64((cpuTime(b)-before).Microseconds())/1000/float64(b.N), "cpu-ms/op")
			})
		}
	}
}
