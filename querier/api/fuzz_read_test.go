package api_test

import (
	"bytes"
	"net/http"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/prompb"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// newFuzzServer returns a server with samples in the bucket and in the ingester.
func newFuzzServer(f *testing.F) *queriertest.Server {
	s := queriertest.NewServer(f, func(c *querier.Config, _ *querier.Options) {
		c.MaxMemory = 16 << 20
		c.Timeout = time.Second
	})
	s.Upload(queriertest.Gauge("x", base, base+hour, "job", "a"))
	queriertest.Fill(f, s.Ingester.DB, queriertest.Gauge("x", base, base+2*hour, "job", "b"))
	return s
}

// FuzzRemoteRead checks that no remote read request causes an internal error.
func FuzzRemoteRead(f *testing.F) {
	s := newFuzzServer(f)
	for _, kind := range queriertest.ReadResponseTypes {
		request, err := (&prompb.ReadRequest{
			AcceptedResponseTypes: []prompb.ReadRequest_ResponseType{kind},
			Queries: []*prompb.Query{{
				StartTimestampMs: base, EndTimestampMs: base + hour,
				Matchers: []*prompb.LabelMatcher{{Type: prompb.LabelMatcher_RE, Name: "job", Value: "a|b"}},
				Hints:    &prompb.ReadHints{StartMs: base, EndMs: base + hour, StepMs: 1, RangeMs: 1, Func: "rate"},
			}},
		}).Marshal()
		require.NoError(f, err)
		f.Add(request)
	}
	f.Fuzz(func(t *testing.T, request []byte) {
		s.T = t
		r, err := http.NewRequest(http.MethodPost, s.URL+"/api/v1/read", bytes.NewReader(snappy.Encode(nil, request)))
		require.NoError(t, err)
		resp := s.Send(r)
		require.NotEqual(t, http.StatusInternalServerError, resp.Code, resp.Body)
	})
}

// FuzzQuery checks that no expression or time parameter causes an internal error.
func FuzzQuery(f *testing.F) {
	s := newFuzzServer(f)
	for _, query := range []string{
		`x{job=~"a|b"}`, "sum by (job) (rate(x[5m] offset -1m))", "topk(1, x) / on (job) group_left x @ 1",
		"quantile_over_time(0.5, x[10m:1m])", `count_values("a", label_replace(x, "a", "$1", "job", "(.*)"))`,
		"histogram_quantile(1, x) or absent(y) unless limitk(2, x > bool 1)",
	} {
		// The times are base and an hour later, in the two formats that the API accepts.
		f.Add(query, "1760047200", "2025-10-09T23:00:00Z", "5m")
	}
	f.Fuzz(func(t *testing.T, query, start, end, step string) {
		s.T = t
		form := url.Values{
			"query": {query}, "match[]": {query}, "time": {end}, "start": {start}, "end": {end}, "step": {step},
		}
		for _, endpoint := range []string{"query", "query_range", "explain", "series", "labels", "query_exemplars"} {
			resp := s.Do(http.MethodPost, "/api/v1/"+endpoint, form)
			require.NotEqual(t, http.StatusInternalServerError, resp.Code, "%s: %s", endpoint, resp.Body)
			// An error may quote the query, which may itself contain these words.
			require.NotRegexp(t, "panic|runtime error", strings.ReplaceAll(resp.Error, query, ""), endpoint)
		}
	})
}
