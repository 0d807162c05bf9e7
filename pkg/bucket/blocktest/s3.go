package blocktest

import (
	"context"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/bucket"
)

// S3 is a bucket backed by an in-process S3 server; see S3Handler.
type S3 struct {
	*bucket.Client
	// Config is the YAML configuration for bucket.Open.
	Config []byte

	server      http.Handler
	suffix      atomic.Pointer[string] // of the objects to truncate
	truncations atomic.Int64           // remaining count, if positive
	interceptor atomic.Pointer[func(http.ResponseWriter, *http.Request) bool]
}

// NewS3 starts a server with an empty bucket.
func NewS3(t testing.TB) *S3 {
	t.Helper()
	handler, name := S3Handler(t)
	s := &S3{server: handler}
	server := httptest.NewServer(s)
	t.Cleanup(func() {
		server.CloseClientConnections()
		server.Close()
	})
	s.Config = fmt.Appendf(nil, `
type: S3
prefix: some/where
config:
  bucket: %s
  endpoint: %s
  access_key: test
  secret_key: testsecret
  region: local
  insecure: true
  bucket_lookup_type: path
`, name, server.Listener.Addr())
	var err error
	s.Client, err = bucket.Open(context.Background(), s.Config)
	require.NoError(t, err)
	return s
}

// Intercept calls f before serving each request. If f returns true, the request is considered handled.
func (s *S3) Intercept(f func(http.ResponseWriter, *http.Request) bool) { s.interceptor.Store(&f) }

// TruncateResponses drops the second half of the next n GET responses for objects with the given name suffix.
// Content-Length is adjusted so that the responses look valid.
func (s *S3) TruncateResponses(suffix string, n int) {
	s.suffix.Store(&suffix)
	s.truncations.Store(int64(n))
}

// PendingTruncations returns the number of responses that remain to be truncated.
func (s *S3) PendingTruncations() int64 { return max(0, s.truncations.Load()) }

// ServeHTTP implements http.Handler.
func (s *S3) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if interceptor := s.interceptor.Load(); interceptor != nil && (*interceptor)(w, r) {
		return
	}
	suffix := s.suffix.Load()
	matches := suffix != nil && r.Method == http.MethodGet && strings.HasSuffix(r.URL.Path, *suffix)
	if !matches || s.truncations.Add(-1) < 0 {
		s.server.ServeHTTP(w, r)
		return
	}
	rec := httptest.NewRecorder()
	s.server.ServeHTTP(rec, r)
	half := rec.Body.Bytes()[:rec.Body.Len()/2]
	maps.Copy(w.Header(), rec.Header())
	w.Header().Set("Content-Length", strconv.Itoa(len(half)))
	w.WriteHeader(rec.Code)
	_, _ = w.Write(half)
}
