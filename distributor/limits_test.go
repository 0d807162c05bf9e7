package distributor

import (
	"io"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/auth/authtest"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

func TestPerInstance(t *testing.T) {
	for _, c := range []struct {
		name         string
		limit        float64
		distributors int
		want         float64
	}{
		{name: "single instance", limit: 1000, distributors: 1, want: 1000},
		{name: "one of four", limit: 1000, distributors: 4, want: 250},
		{name: "empty cluster view", limit: 1000, distributors: 0, want: 1000},
		{name: "no limit", limit: 0, distributors: 3, want: 0},
	} {
		t.Run(c.name, func(t *testing.T) {
			require.Equal(t, c.want, perInstance(c.limit, c.distributors))
		})
	}
}

// The rate limit is divided between the current number of distributors.
func TestRateLimitSharedBetweenDistributors(t *testing.T) {
	srv := newTestServer(t, func(c *Config) { c.Limits = rateLimit(10, 20) })
	n := 2
	srv.SetInstanceCount(func() int { return n })
	e := remotewrite.NewEncoder(v2)
	for range 20 {
		addSample(e, 1, "__name__", "x")
	}
	// The token bucket admits a request of any size while it has a token, and goes into debt.
	want204(t, srv.post(v2, e.Snappy())) // The local burst is 10, so the balance is now -10.
	resp := srv.post(v2, e.Snappy())
	require.Equal(t, 429, resp.code, resp.body)
	// Retry-After is the time to reach one token, here 11 tokens away, rounded up to seconds.
	require.Equal(t, "3", resp.header.Get("Retry-After")) // At the local rate of 5/s.
	require.Contains(t, resp.body, "ingestion rate limit of 10 samples/s (5 on this distributor), retry in 3s")

	n = 1 // The other distributor has left.
	resp = srv.post(v2, e.Snappy())
	require.Equal(t, 429, resp.code, resp.body)
	// The same 11 tokens now take 1.1s.
	require.Equal(t, "2", resp.header.Get("Retry-After"))
	require.Contains(t, resp.body, "ingestion rate limit of 10 samples/s, retry in 2s")
	srv.advance(2 * time.Second)
	want204(t, srv.post(v2, e.Snappy()))

	n = 1000 // The local burst is at least 1, so requests still succeed.
	srv.advance(time.Hour)
	want204(t, srv.post(v2, e.Snappy()))
}

// fullAppender is an Appender that rejects all requests.
type fullAppender struct{ nopAppender }

func (fullAppender) Admit() error { return series.Errorf(series.Unavailable, "disk is full") }

// unreadableBody fails the test if it is read.
type unreadableBody struct{ t *testing.T }

func (b unreadableBody) Read([]byte) (int, error) {
	b.t.Error("unexpected read of the request body")
	return 0, io.EOF
}

func TestAdmitRejectsBeforeReadingBody(t *testing.T) {
	d := newTestDistributor(t, fullAppender{}, nil)
	mux := http.NewServeMux()
	d.Register(mux)
	for _, path := range []string{"/api/v1/write", "/otlp/v1/metrics"} {
		r := httptest.NewRequest(http.MethodPost, path, unreadableBody{t})
		r.Header.Set("Content-Type", typeProtobuf)
		w := httptest.NewRecorder()
		authtest.Open(tenant.Default, mux).ServeHTTP(w, r)
		require.Equal(t, 503, w.Code, path)
		require.Equal(t, "5", w.Header().Get("Retry-After")) // The default Config.retryAfter.
		require.Contains(t, w.Body.String(), "disk is full")
	}
	n := len(d.tenants.all())
	require.Zero(t, n, "a rejected request must not create tenant state")
}

func rateLimit(rate float64, burst int) tenant.LimitsFunc {
	return tenant.FixedLimits(tenant.Limits{IngestionRate: rate, IngestionBurstSize: burst})
}
