package querier_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"strconv"
	"testing"
	"time"

	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// A counter increases by 10 per second and is scraped every 15 s. HA replica a misses some scrapes and b misses none.
// The 1m rates that alerts use must be unaffected.
func TestDedupMissedScrapes(t *testing.T) {
	for _, offset := range size([]int64{1, 7_500}, []int64{1, 1_500, 3_000, 7_500, 10_000}) {
		for outages, missed := range map[string]func(scrape int64) bool{
			"one scrape": func(n int64) bool { return n == 80 },
			"many":       func(n int64) bool { return n%7 == 0 || n >= 100 && n < 120 },
		} {
			t.Run(fmt.Sprintf("%s, b %d ms later", outages, offset), func(t *testing.T) {
				t.Parallel()
				now := base + 40*minute
				s := newLossyHAServer(t, now, offset, missed)
				for query, want := range map[string]float64{"rate": 10, "irate": 10, "increase": 600} {
					values := s.rangeValues(query+"(c_total[1m])", base+5*minute, now-minute, 15)
					require.Len(t, values, 34*4+1) // From minute 5 to minute 39.
					for at, v := range values {
						require.InDelta(t, want, v, want/1000, "%s at %v", query, at)
					}
				}
			})
		}
	}
}

// newLossyHAServer returns a server that holds the counter up to now. HA replica a skips the missed scrapes, and b
// scrapes offset ms later than a.
func newLossyHAServer(t *testing.T, now, offset int64, missed func(scrape int64) bool) *server {
	s := newServer(t, func(_ *querier.Config, o *querier.Options) {
		o.Now = func() time.Time { return time.UnixMilli(now) }
	})
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		add := func(replica string, at int64) {
			ls := labelSet("__name__", "c_total", "instance", "n1", "prometheus_replica", replica)
			mustAppend(t, app, ls, at, float64(at-base)/100)
		}
		for n := int64(0); base+n*15_000+offset < now; n++ {
			if !missed(n) {
				add("a", base+n*15_000)
			}
			add("b", base+n*15_000+offset)
		}
	})
	return s
}

// rangeValues runs a range query that must yield one series, and returns its values keyed by Unix seconds. step is in
// seconds.
func (s *server) rangeValues(query string, from, to int64, step int) map[float64]float64 {
	s.T.Helper()
	resp := s.QueryRange(query, from, to, strconv.Itoa(step))
	require.Equal(s.T, http.StatusOK, resp.Code, resp.Body)
	var data struct {
		Result []struct {
			Values [][2]any
		}
	}
	require.NoError(s.T, json.Unmarshal(resp.Data, &data))
	require.Len(s.T, data.Result, 1)
	values := map[float64]float64{}
	for _, p := range data.Result[0].Values {
		v, err := strconv.ParseFloat(p[1].(string), 64)
		require.NoError(s.T, err)
		values[p[0].(float64)] = v
	}
	return values
}
