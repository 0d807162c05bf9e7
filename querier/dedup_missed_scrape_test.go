package querier_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// A counter grows by 10 a second. Twin a scrapes it each 15 s and misses some, b misses nothing. Alerts, which look at
// rates over a minute, must not notice.
func TestALostScrapeOfOneTwinDisturbsNoRate(t *testing.T) {
	for _, offset := range []int64{1, 1_500, 3_000, 7_500, 10_000} {
		for outages, lost := range map[string]func(scrape int64) bool{
			"one scrape": func(n int64) bool { return n == 80 },
			"many":       func(n int64) bool { return n%7 == 0 || n >= 100 && n < 120 },
		} {
			t.Run(fmt.Sprintf("%s, b %d ms later", outages, offset), func(t *testing.T) {
				t.Parallel()
				now := base + 40*minute
				s := lossyPair(t, now, offset, lost)
				for query, want := range map[string]float64{"rate": 10, "irate": 10, "increase": 600} {
					values := s.matrix(query+"(c_total[1m])", base+5*minute, now-minute, 15)
					require.Len(t, values, 137)
					for at, v := range values {
						require.InDelta(t, want, v, want/1000, "%s at %v", query, at)
					}
				}
			})
		}
	}
}

// lossyPair is a server that has the counter up to now. Twin b has each scrape by offset (ms) later than a, which has
// lost some.
func lossyPair(t *testing.T, now, offset int64, lost func(scrape int64) bool) *server {
	s := serve(t, func(_ *querier.Config, o *querier.Options) {
		o.Now = func() time.Time { return time.UnixMilli(now) }
	})
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		add := func(twin string, at int64) {
			ls := labels.FromStrings("__name__", "c_total", "instance", "n1", "prometheus_replica", twin)
			_, err := app.Append(0, ls, 0, at, float64(at-base)/100, nil, nil, storage.AppendV2Options{})
			require.NoError(t, err)
		}
		for n := int64(0); base+n*15_000+offset < now; n++ {
			if !lost(n) {
				add("a", base+n*15_000)
			}
			add("b", base+n*15_000+offset)
		}
	})
	return s
}

// matrix evaluates a query of one series each step (s) and returns the values by time in s.
func (s *server) matrix(query string, from, to int64, step int) map[float64]float64 {
	s.T.Helper()
	a := s.Get("/api/v1/query_range", url.Values{
		"query": {query}, "start": {queriertest.Seconds(from)}, "end": {queriertest.Seconds(to)}, "step": {strconv.Itoa(step)},
	})
	require.Equal(s.T, http.StatusOK, a.Code, a.Body)
	var data struct {
		Result []struct {
			Values [][2]any
		}
	}
	require.NoError(s.T, json.Unmarshal(a.Data, &data))
	require.Len(s.T, data.Result, 1)
	values := map[float64]float64{}
	for _, p := range data.Result[0].Values {
		v, err := strconv.ParseFloat(p[1].(string), 64)
		require.NoError(s.T, err)
		values[p[0].(float64)] = v
	}
	return values
}
