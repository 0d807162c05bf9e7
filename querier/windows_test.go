package querier_test

import (
	"math/rand/v2"
	"regexp"
	"strconv"
	"testing"
	"time"

	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/tenant"
)

// newNoisyHistory stores three days of one series, x, with a sample every 15 seconds.
func newNoisyHistory(t *testing.T) history {
	rng := rand.New(rand.NewPCG(1, 2))
	return newHistory(t, 3, []irregularSeries{
		scraped(metric("x"), 0, threeDays, 15*second, func(int64) float64 { return float64(rng.IntN(1000)) / 10 }),
	})
}

// rowsRead returns the number of samples or aggregates that a range query reads. Times are in Unix ms.
func (s *server) rowsRead(query string, start, end int64, step string) int {
	body := s.QueryRange(query, start, end, step, "stats", "1").Body
	match := regexp.MustCompile(`"totalQueryableSamples":(\d+)`).FindStringSubmatch(body)
	require.NotNil(s.T, match, body)
	n, err := strconv.Atoi(match[1])
	require.NoError(s.T, err)
	require.Positive(s.T, n, query)
	return n
}

// A matcher on a replica label can rule out deduplicated blocks, but not if it matches everything. Only aggregates
// remain here, so the result would otherwise be empty.
func TestMatchAllMatchersKeepAggregates(t *testing.T) {
	h := newNoisyHistory(t)
	h.setRetention(10, downsampledOnly)
	for _, matcher := range []string{`prometheus_replica=~".*"`, `prometheus_replica=~"(.*)", job=~"^.*$"`} {
		want, got := h.both("avg(x{"+matcher+"})", hour, 2*day, hour)
		require.Empty(t, diffFlat(want, got), matcher)
	}
	// Such a matcher still counts for absent, whose result omits a label that has two matchers.
	want, got := h.both(`absent(y{a="1", a=~".*", b="2"})`, hour, 2*hour, hour)
	require.Empty(t, diffFlat(want, got))
}

func TestScansSkipSamplesBetweenRanges(t *testing.T) {
	queries := []string{"irate(x[5m])", "stddev_over_time(x[10m] offset 7m)", "max_over_time(irate(x[5m])[10m:1m])"}
	h := newNoisyHistory(t)
	head := newHeadServer(t, []oracleSeries{oracleData(rand.New(rand.NewPCG(1, 2)))[0]})
	for _, query := range queries {
		// The 12 steps need at most 60 samples each, whereas the 47 hours have more than 11,000.
		require.Less(t, h.rowsRead(query, midnight+hour, midnight+2*day, "4h"), 1000, query)
		want, got := h.both(query, hour+second, 2*day, 4*hour)
		require.Empty(t, diffFlat(want, got), query)
	}
	const recent = `irate({__name__=~".+"}[5m])`
	require.Less(t, head.rowsRead(recent, base, oracleEnd, "12h"), head.rowsRead(recent, base, oracleEnd, "5m")/4)
}

// The lookback is truncated to 0 ms. As in Prometheus, a sample exactly at a step must still count.
func TestLookbackDeltaUnderOneMillisecond(t *testing.T) {
	h := newNoisyHistory(t)
	ctx := tenant.NewContext(t.Context(), testTenant)
	opts := promql.NewPrometheusQueryOpts(false, 100*time.Microsecond, nil)
	start, end := time.UnixMilli(midnight+hour), time.UnixMilli(midnight+2*day)
	for _, step := range []time.Duration{time.Hour, 20 * time.Minute, 130 * time.Second} {
		want, err := referenceEngine().NewRangeQuery(ctx, h.db, opts, "x", start, end, step)
		require.NoError(t, err)
		got, err := h.Querier.Engine().NewRangeQuery(ctx, h.Querier.Queryable(), opts, "x", start, end, step)
		require.NoError(t, err)
		wantFlat := flatten(want.Exec(ctx), false)
		require.NotEmpty(t, wantFlat.keys)
		require.Empty(t, diffFlat(wantFlat, flatten(got.Exec(ctx), false)), step)
	}
}
