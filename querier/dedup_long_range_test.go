package querier_test

import (
	"encoding/json"
	"fmt"
	"math"
	"net/http"
	"strconv"
	"testing"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/querier/internal/queriertest"
)

// scrapeFunc returns the float or histogram sample at a timestamp, or false if there is none.
type scrapeFunc func(at int64) (float64, *histogram.Histogram, bool)

// scrapes returns a function that appends a sample every 15 s in [from, to), given in minutes after base. Timestamps
// are shifted by offset ms.
func scrapes(t testing.TB, from, to int64, ls labels.Labels, offset int64, scrape scrapeFunc) func(storage.AppenderV2) {
	return func(app storage.AppenderV2) {
		for at := base + from*minute + offset; at < base+to*minute; at += 15_000 {
			if v, h, ok := scrape(at); ok {
				_, err := app.Append(0, ls, 0, at, v, h, nil, storage.AppendV2Options{})
				require.NoError(t, err)
			}
		}
	}
}

// Deduplication works across sources. The bucket holds the first two hours and the ingester the rest, with some
// overlap. HA replica a is down from minute 100 to 130, during which the target restarts.
func TestDedupLongRange(t *testing.T) {
	s := newServer(t, nil)
	counter := func(at int64) float64 { // increases by 1 per second and resets at minute 115
		if at >= base+115*minute {
			return float64((at - base - 115*minute) / 1000)
		}
		return float64((at-base)/1000 + 10_000)
	}
	kinds := map[string]scrapeFunc{
		"c": func(at int64) (float64, *histogram.Histogram, bool) { return counter(at), nil, true },
		"h": func(at int64) (float64, *histogram.Histogram, bool) {
			n := uint64(counter(at))
			return 0, &histogram.Histogram{
				Count: n, Sum: float64(n), ZeroThreshold: 1e-9,
				PositiveSpans: []histogram.Span{{Length: 1}}, PositiveBuckets: []int64{int64(n)},
			}, true
		},
		"loss": func(at int64) (float64, *histogram.Histogram, bool) { // a training run that diverges
			if at >= base+160*minute {
				return math.NaN(), nil, true
			}
			return 3, nil, true
		},
		"job": func(at int64) (float64, *histogram.Histogram, bool) { // a series that ends
			switch end := base + 170*minute; {
			case at < end:
				return 1, nil, true
			case at < end+15_000:
				return math.Float64frombits(value.StaleNaN), nil, true
			}
			return 0, nil, false
		},
	}
	part := func(from, to int64) func(storage.AppenderV2) {
		var all []func(storage.AppenderV2)
		for name, scrape := range kinds {
			for replica, offset := range map[string]int64{"a": 0, "b": 7_000} {
				ls := labels.FromStrings("__name__", name, "prometheus_replica", replica)
				all = append(all, scrapes(t, from, to, ls, offset, func(at int64) (float64, *histogram.Histogram, bool) {
					if replica == "a" && at >= base+100*minute && at < base+130*minute {
						return 0, nil, false
					}
					return scrape(at)
				}))
			}
		}
		return combine(all...)
	}
	s.Upload(part(0, 120))
	queriertest.Fill(t, s.Ingester.DB, part(110, 240))

	end := base + 239*minute
	number := func(query string, at int64) float64 {
		t.Helper()
		v, err := strconv.ParseFloat(s.Vector(query, at)["{}"], 64)
		require.NoError(t, err, query)
		return v
	}
	// One replica has four samples per minute. The tolerance is for the switches between replicas.
	for _, name := range []string{"c", "h", "loss"} {
		require.InDelta(t, 239*4, number(fmt.Sprintf("count_over_time(%s[239m])", name), end), 2, name)
	}
	for _, name := range []string{"c", "h"} {
		require.EqualValues(t, 1, number(fmt.Sprintf("resets(%s[239m])", name), end), name)
	}
	require.InDelta(t, 239*60, number("increase(c[239m])", end), 60)
	require.InDelta(t, 239*60, number("histogram_count(increase(h[239m]))", end), 60)
	require.Equal(t, map[string]string{`{__name__="loss"}`: "NaN"}, s.Vector("loss", end))
	// Only NaN differs from itself, so this counts the steps from minute 160 to 239.
	require.InDelta(t, 79*4, number("count_over_time((loss != loss)[79m:15s])", end), 2)

	// The stale marker must survive deduplication, or the series would linger for the lookback delta.
	resp := s.QueryRange("count(job) or vector(0)", base+60*minute, end, "60")
	require.Equal(t, http.StatusOK, resp.Code, resp.Body)
	var data struct{ Result []struct{ Values [][2]any } }
	require.NoError(t, json.Unmarshal(resp.Data, &data))
	require.Len(t, data.Result, 1)
	require.Len(t, data.Result[0].Values, 180)
	for i, v := range data.Result[0].Values {
		want := "1"
		if i >= 111 { // the series ends at minute 170, which is step 110
			want = "0"
		}
		if i != 110 { // the result at that step depends on which HA replica's stale marker is used
			require.Equal(t, want, v[1], "after %d minutes", 60+i)
		}
	}
	require.InDelta(t, 170*4, number("count_over_time(job[239m])", end), 2)
}

// Prometheus shards scrape different targets and must not be deduplicated against each other.
func TestDedupShardedPrometheus(t *testing.T) {
	s := newServer(t, nil)
	elapsed := func(at int64) (float64, *histogram.Histogram, bool) { return float64((at - base) / 1000), nil, true }
	var all []func(storage.AppenderV2)
	for node := range 10 {
		shard := fmt.Sprintf("shard-%d", node%2)
		for replica, offset := range map[string]int64{"a": 0, "b": 7_000} {
			for _, name := range []string{"x", "scrapes"} { // x has one series per node, scrapes has one per shard
				ls := []string{"__name__", name, "cluster", "eu", "prometheus", shard, "prometheus_replica", replica}
				if name == "x" {
					ls = append(ls, "node", fmt.Sprint(node))
				} else if node > 1 {
					continue
				}
				all = append(all, scrapes(t, 0, 120, labels.FromStrings(ls...), offset, elapsed))
			}
		}
	}
	queriertest.Fill(t, s.Ingester.DB, combine(all...))
	for _, at := range []int64{base + 30*minute, base + 119*minute} {
		require.Equal(t, map[string]string{`{prometheus="shard-0"}`: "5", `{prometheus="shard-1"}`: "5"},
			s.Vector("count by (prometheus) (x)", at))
		require.Equal(t, map[string]string{"{}": "2"}, s.Vector("count(scrapes)", at))
	}
	require.Equal(t, map[string]string{"{}": "10"}, s.Vector("round(sum(rate(x[110m])), 0.01)", base+119*minute))
	// Each of the 10 nodes has the 480 samples of one HA replica.
	require.Equal(t, map[string]string{"{}": "4800"}, s.Vector("sum(count_over_time(x[2h]))", base+2*hour-1))
}
