package main

import (
	"bytes"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"testing"

	"github.com/johannesboyne/gofakes3"
	"github.com/johannesboyne/gofakes3/backend/s3mem"
	"github.com/stretchr/testify/require"
)

// s3Server is a fake S3 server that can be made to reject requests.
type s3Server struct {
	backend gofakes3.Backend
	config  string // Path of the objstore configuration file.
	reject  atomic.Pointer[func(r *http.Request) (status int, code string)]
}

func newS3Server(t *testing.T) *s3Server {
	s := &s3Server{backend: s3mem.New(), config: filepath.Join(t.TempDir(), "bucket.yml")}
	handler := gofakes3.New(s.backend).Server()
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if reject := s.reject.Load(); reject != nil {
			if status, code := (*reject)(r); status != 0 {
				w.Header().Set("Content-Type", "application/xml")
				w.WriteHeader(status)
				fmt.Fprintf(w, "<Error><Code>%s</Code><Message>%[1]s</Message></Error>", code)
				return
			}
		}
		handler.ServeHTTP(w, r)
	}))
	t.Cleanup(server.Close)
	require.NoError(t, os.WriteFile(s.config, fmt.Appendf(nil, `
type: S3
prefix: some/where
config: {bucket: metrics, endpoint: %q, region: x, access_key: a, secret_key: b,
  insecure: true, bucket_lookup_type: path, max_retries: 1}
`, server.Listener.Addr()), 0o600))
	return s
}

func TestNotReadyWhileBucketRejectsProbe(t *testing.T) {
	t.Parallel()
	reject := func(status int, code string, methods ...string) func(*http.Request) (int, string) {
		return func(r *http.Request) (int, string) {
			if len(methods) > 0 && !slices.Contains(methods, r.Method) {
				return 0, ""
			}
			return status, code
		}
	}
	for name, c := range map[string]struct {
		reject func(r *http.Request) (int, string)
		want   string
	}{
		"no such bucket":         {nil, "probe bucket S3 metrics/some/where: upload __varve__/probe: "},
		"invalid credentials":    {reject(403, "InvalidAccessKeyId"), "InvalidAccessKeyId"},
		"read-only credentials":  {reject(403, "AccessDenied", "PUT"), "upload __varve__/probe: "},
		"write-only credentials": {reject(403, "AccessDenied", "GET"), "list objects: "},
		"wrong region":           {reject(301, "PermanentRedirect"), "check the bucket name"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newS3Server(t)
			if c.reject != nil {
				require.NoError(t, s.backend.CreateBucket("metrics"))
				s.reject.Store(&c.reject)
			}
			srv, _ := startServer(t, "--storage.path="+t.TempDir(), "--objstore.config-file="+s.config)
			srv.waitReady(t, 503, c.want)
			srv.writeSample(t) // Writes are accepted regardless.

			s.reject.Store(nil)
			if c.reject == nil {
				require.NoError(t, s.backend.CreateBucket("metrics"))
			}
			require.NoError(t, srv.probe.try(t.Context()))
			srv.waitReady(t, 200, "")
		})
	}
}

// Transient bucket errors never block readiness, and neither do rejections once the bucket has passed a probe.
func TestReadyDuringBucketOutage(t *testing.T) {
	t.Parallel()
	s := newS3Server(t)
	require.NoError(t, s.backend.CreateBucket("metrics"))
	unavailable := func(*http.Request) (int, string) { return 503, "SlowDown" }
	s.reject.Store(&unavailable)
	args := []string{"--storage.path=" + t.TempDir(), "--objstore.config-file=" + s.config}
	srv, stop := startServer(t, args...)
	srv.waitReady(t, 200, "")
	srv.writeSample(t)
	s.reject.Store(nil)
	require.NoError(t, srv.probe.try(t.Context()))
	stop()

	denied := func(*http.Request) (int, string) { return 403, "AccessDenied" }
	s.reject.Store(&denied)
	srv, stop = startServer(t, args...)
	srv.waitReady(t, 200, "")
	require.Error(t, srv.probe.try(t.Context()))
	srv.waitReady(t, 200, "")
	srv.writeSample(t)
	stop()

	// A different bucket must pass its own probe.
	config, err := os.ReadFile(s.config)
	require.NoError(t, err)
	misspelled := bytes.Replace(config, []byte("bucket: metrics"), []byte("bucket: metrcis"), 1)
	require.NoError(t, os.WriteFile(s.config, misspelled, 0o600))
	srv, _ = startServer(t, args...)
	srv.waitReady(t, 503, "probe bucket S3 metrcis/some/where")
}
