package blocktest

import (
	"context"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/johannesboyne/gofakes3"
	"github.com/johannesboyne/gofakes3/backend/s3mem"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/bucket"
)

// S3 is a bucket backed by an in-process S3 server.
type S3 struct {
	*bucket.Client
	// Config is the YAML configuration for bucket.Open.
	Config []byte

	server      http.Handler
	mu          sync.Mutex     // guards truncations
	truncations map[string]int // remaining count by object name suffix
	interceptor atomic.Pointer[func(http.ResponseWriter, *http.Request) bool]
}

// NewS3 starts a server with an empty bucket.
func NewS3(t testing.TB) *S3 {
	t.Helper()
	backend := s3mem.New()
	require.NoError(t, backend.CreateBucket("varve"))
	s := &S3{server: gofakes3.New(backend).Server(), truncations: map[string]int{}}
	server := httptest.NewServer(s)
	t.Cleanup(func() {
		server.CloseClientConnections()
		server.Close()
	})
	s.Config = fmt.Appendf(nil, `
type: S3
prefix: some/where
config:
  bucket: varve
  endpoint: %s
  access_key: test
  secret_key: testsecret
  region: local
  insecure: true
  bucket_lookup_type: path
`, server.Listener.Addr())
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
	s.mu.Lock()
	defer s.mu.Unlock()
	s.truncations[suffix] = n
}

// PendingTruncations returns the number of responses that remain to be truncated for suffix.
func (s *S3) PendingTruncations(suffix string) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.truncations[suffix]
}

func (s *S3) shouldTruncate(r *http.Request) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	for suffix, remaining := range s.truncations {
		if remaining > 0 && r.Method == http.MethodGet && strings.HasSuffix(r.URL.Path, suffix) {
			s.truncations[suffix]--
			return true
		}
	}
	return false
}

// ServeHTTP implements http.Handler.
func (s *S3) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if interceptor := s.interceptor.Load(); interceptor != nil && (*interceptor)(w, r) {
		return
	}
	if !s.shouldTruncate(r) {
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
