package distributor

import (
	"io"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

func TestShareOf(t *testing.T) {
	for name, c := range map[string]struct {
		limit        float64
		distributors int
		want         float64
	}{
		"alone":                    {1000, 1, 1000},
		"one of four":              {1000, 4, 250},
		"a view that knows nobody": {1000, 0, 1000},
		"no limit":                 {0, 3, 0},
	} {
		require.Equal(t, c.want, shareOf(c.limit, c.distributors), name)
	}
}

// A tenant's rate is for all distributors together, as many as there are at the moment.
func TestRateIsShared(t *testing.T) {
	r := newRig(t, func(c *Config) { c.IngestionRate, c.IngestionBurstSize = 10, 20 })
	n := 2
	r.SetInstanceCount(func() int { return n })
	e := remotewrite.NewEncoder(v2)
	for range 20 {
		one(e, 1, "__name__", "x")
	}
	want204(t, r.post(v2, e.Snappy())) // half of the burst, and ten in debt
	a := r.post(v2, e.Snappy())
	require.Equal(t, 429, a.code, a.body)
	require.Equal(t, "3", a.header.Get("Retry-After")) // at half of the rate
	require.Contains(t, a.body, "its rate of 10 samples per second, of which this distributor has a share of 5, is used up")

	n = 1 // the other one is gone
	a = r.post(v2, e.Snappy())
	require.Equal(t, 429, a.code, a.body)
	require.Equal(t, "2", a.header.Get("Retry-After"))
	require.Contains(t, a.body, "its rate of 10 samples per second is used up")
	r.advance(2 * time.Second)
	want204(t, r.post(v2, e.Snappy()))

	n = 1000 // no share is so small that nothing ever passes
	r.advance(time.Hour)
	want204(t, r.post(v2, e.Snappy()))
}

// full is an appender that takes nothing, and says so before it is asked.
type full struct{ nullAppender }

func (full) Admit() error { return series.Errorf(series.Unavailable, "disk is full") }

// unread is a body of which nothing may be read.
type unread struct{ t *testing.T }

func (b unread) Read([]byte) (int, error) {
	b.t.Error("the body is read")
	return 0, io.EOF
}

// LM-02: refusing is cheap.
func TestNothingIsReadThatCannotBeTaken(t *testing.T) {
	d, mux := newBare(t, full{}, nil), http.NewServeMux()
	d.Register(mux)
	for path, media := range map[string]string{"/api/v1/write": "application/x-protobuf", "/otlp/v1/metrics": typeProtobuf} {
		r := httptest.NewRequest(http.MethodPost, path, unread{t})
		r.Header.Set("Content-Type", media)
		w := httptest.NewRecorder()
		mux.ServeHTTP(w, r)
		require.Equal(t, 503, w.Code, path)
		require.Equal(t, "5", w.Header().Get("Retry-After"))
		require.Contains(t, w.Body.String(), "disk is full")
	}
	n, _, _ := d.tenants.size()
	require.Zero(t, n, "nor is the tenant remembered")
}
