package main

import (
	"bytes"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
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
	for _, c := range []struct {
		name   string
		reject func(r *http.Request) (int, string)
		want   string
	}{
		{"no such bucket", nil, "probe bucket S3 metrics/some/where: identify: "},
		{"invalid credentials", reject(403, "InvalidAccessKeyId"), "InvalidAccessKeyId"},
		{"read-only credentials", reject(403, "AccessDenied", "PUT"), "use --read-only"},
		{"write-only credentials", reject(403, "AccessDenied", "GET"), "credentials and permissions"},
		{"wrong region", reject(301, "PermanentRedirect"), "check the bucket name"},
		{"unavailable", reject(503, "SlowDown"), "check the endpoint"},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			s := newS3Server(t)
			// Without reject, the fault is that the bucket does not exist yet.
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
			// Probe now instead of waiting for the next retry.
			require.NoError(t, srv.probe.Try(t.Context(), nil))
			srv.waitReady(t, 200, "")
		})
	}
}

// Once a bucket has passed a probe, its errors no longer block readiness, even after a restart.
func TestReadyDuringBucketOutage(t *testing.T) {
	t.Parallel()
	s := newS3Server(t)
	require.NoError(t, s.backend.CreateBucket("metrics"))
	args := []string{"--storage.path=" + t.TempDir(), "--objstore.config-file=" + s.config}
	srv, stop := startServer(t, args...)
	srv.waitReady(t, 200, "")
	stop()

	denied := func(*http.Request) (int, string) { return 403, "AccessDenied" }
	s.reject.Store(&denied)
	srv, stop = startServer(t, args...)
	srv.waitReady(t, 200, "")
	require.Error(t, srv.probe.Try(t.Context(), nil))
	srv.waitReady(t, 200, "")
	srv.writeSample(t)
	stop()

	// A different bucket must pass its own probe.
	config, err := os.ReadFile(s.config)
	require.NoError(t, err)
	for _, c := range []struct{ old, new, want string }{
		{"bucket: metrics", "bucket: metrcis", "probe bucket S3 metrcis/some/where"},
		{`endpoint: "127.0.0.1:`, `endpoint: "127.0.0.2:`, "connect: "},
	} {
		require.NoError(t, os.WriteFile(s.config, bytes.Replace(config, []byte(c.old), []byte(c.new), 1), 0o600))
		srv, stop = startServer(t, args...)
		srv.waitReady(t, 503, c.want)
		stop()
	}
}

// A single process that starts with an empty disk reports the samples that it may not have uploaded.
func TestStandaloneDiskWiped(t *testing.T) {
	t.Parallel()
	s := newS3Server(t)
	require.NoError(t, s.backend.CreateBucket("metrics"))
	first, second := t.TempDir(), t.TempDir()
	for _, start := range []struct {
		dir      string
		takeOver bool
	}{
		{dir: first},
		{dir: first},
		{dir: second, takeOver: true},
		{dir: second}, // The report must survive a restart.
	} {
		wiped := start.dir == second
		args := []string{"--storage.path=" + start.dir, "--objstore.config-file=" + s.config}
		if start.takeOver {
			args = append(args, takeOverFlag(t, args...))
		}
		srv, stop := startServer(t, args...)
		srv.waitReady(t, 200, "ready")
		if wiped {
			require.Len(t, srv.lostRanges(), 1)
		}
		_, recent := srv.request(t, http.MethodGet, "/api/v1/query?query=x", "")
		require.Equal(t, wiped, strings.Contains(recent, "may be missing"), recent)
		// The lost range starts at most 9h ago: the local retention of 6h plus a margin of 2h, rounded down to the
		// hour; see Ingester.NextWatermark.
		_, old := srv.request(t, http.MethodGet, "/api/v1/query?query=x%20offset%2010h", "")
		require.NotContains(t, old, "warnings")
		stop()
	}
}

// takeOverFlag returns the flag that a server suggests when it refuses its bucket.
func takeOverFlag(t *testing.T, args ...string) string {
	t.Helper()
	_, err := execute(t, append([]string{"serve", "--web.listen-address=127.0.0.1:0"}, args...)...)
	require.ErrorContains(t, err, "--installation.take-over=")
	return regexp.MustCompile(`--installation.take-over=\S+`).FindString(err.Error())
}
