package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/johannesboyne/gofakes3"
	"github.com/johannesboyne/gofakes3/backend/s3mem"
	"github.com/stretchr/testify/require"
)

// startAlone runs a complete store in this process until the test, or stop, ends it.
func startAlone(t *testing.T, args ...string) (v *varve, stop func()) {
	t.Helper()
	f, err := parseFlags(append([]string{"--web.listen-address=127.0.0.1:0"}, args...), io.Discard, io.Discard)
	require.NoError(t, err)
	ctx, cancel := context.WithCancel(context.Background())
	v, err = newVarve(ctx, f, slog.New(slog.DiscardHandler))
	require.NoError(t, err)
	ended := make(chan error, 1)
	go func() { ended <- v.run(ctx) }()
	stopped := false
	stop = func() {
		if cancel(); !stopped {
			stopped = true
			require.NoError(t, <-ended)
		}
	}
	t.Cleanup(stop)
	return v, stop
}

// ask returns the status and the body of an answer.
func (v *varve) ask(t *testing.T, method, path, body string) (int, string) {
	t.Helper()
	target := "http://" + v.listener.Addr().String() + path
	r, err := http.NewRequestWithContext(t.Context(), method, target, strings.NewReader(body))
	require.NoError(t, err)
	r.Header.Set("Content-Type", "application/json")
	response, err := http.DefaultClient.Do(r)
	require.NoError(t, err)
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	require.NoError(t, err)
	return response.StatusCode, string(text)
}

// waitReady waits until the answer to /-/ready has a status and a text.
func (v *varve) waitReady(t *testing.T, status int, text string) {
	t.Helper()
	var got int
	var body string
	for began := time.Now(); time.Since(began) < time.Minute; time.Sleep(10 * time.Millisecond) {
		if got, body = v.ask(t, http.MethodGet, "/-/ready", ""); got == status && strings.Contains(body, text) {
			return
		}
	}
	t.Fatalf("/-/ready answers %d %s, want %d with %q", got, body, status, text)
}

// takes writes a sample, as soon as the ingester has started.
func (v *varve) takes(t *testing.T) {
	t.Helper()
	point := fmt.Sprintf(`{"timeUnixNano":"%d","asDouble":1}`, time.Now().UnixNano())
	var status int
	var body string
	for began := time.Now(); time.Since(began) < time.Minute; time.Sleep(10 * time.Millisecond) {
		status, body = v.ask(t, http.MethodPost, "/otlp/v1/metrics",
			`{"resourceMetrics":[{"scopeMetrics":[{"metrics":[{"name":"x","gauge":{"dataPoints":[`+point+`]}}]}]}]}`)
		if !strings.Contains(body, "starting") {
			break
		}
	}
	require.Equal(t, 200, status, body)
}

// s3Server is an S3 server that may refuse requests.
type s3Server struct {
	backend gofakes3.Backend
	config  string // the bucket's, a file
	refuse  atomic.Pointer[func(r *http.Request) (status int, code string)]
}

func newS3Server(t *testing.T) *s3Server {
	s := &s3Server{backend: s3mem.New(), config: filepath.Join(t.TempDir(), "bucket.yml")}
	real := gofakes3.New(s.backend).Server()
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if refuse := s.refuse.Load(); refuse != nil {
			if status, code := (*refuse)(r); status != 0 {
				w.Header().Set("Content-Type", "application/xml")
				w.WriteHeader(status)
				fmt.Fprintf(w, "<Error><Code>%s</Code><Message>%[1]s</Message></Error>", code)
				return
			}
		}
		real.ServeHTTP(w, r)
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

// Who has just configured a bucket that cannot work finds out at once.
func TestABucketThatRefusesIsNotReady(t *testing.T) {
	t.Parallel()
	refuse := func(status int, code string, methods ...string) func(*http.Request) (int, string) {
		return func(r *http.Request) (int, string) {
			if len(methods) > 0 && !slices.Contains(methods, r.Method) {
				return 0, ""
			}
			return status, code
		}
	}
	for name, c := range map[string]struct {
		refuse func(r *http.Request) (int, string)
		want   string
	}{
		"no such bucket":         {nil, "probe bucket S3 metrics/some/where: upload __varve__/probe: "},
		"a wrong key":            {refuse(403, "InvalidAccessKeyId"), "InvalidAccessKeyId"},
		"a key that may read":    {refuse(403, "AccessDenied", "PUT"), "upload __varve__/probe: "},
		"a key that may not":     {refuse(403, "AccessDenied", "GET"), "list objects: "},
		"a bucket far from here": {refuse(301, "PermanentRedirect"), "check the bucket name"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newS3Server(t)
			if c.refuse != nil {
				require.NoError(t, s.backend.CreateBucket("metrics"))
				s.refuse.Store(&c.refuse)
			}
			v, _ := startAlone(t, "--storage.path="+t.TempDir(), "--objstore.config-file="+s.config)
			v.waitReady(t, 503, c.want)
			v.takes(t) // what comes anyway is kept

			s.refuse.Store(nil)
			if c.refuse == nil {
				require.NoError(t, s.backend.CreateBucket("metrics"))
			}
			require.NoError(t, v.trial.try(t.Context()))
			v.waitReady(t, 200, "")
		})
	}
}

// While the bucket is away a process may start, and where it once worked it may even refuse.
func TestABucketThatIsAwayKeepsNobodyFromStarting(t *testing.T) {
	t.Parallel()
	s := newS3Server(t)
	require.NoError(t, s.backend.CreateBucket("metrics"))
	away := func(*http.Request) (int, string) { return 503, "SlowDown" }
	s.refuse.Store(&away)
	args := []string{"--storage.path=" + t.TempDir(), "--objstore.config-file=" + s.config}
	v, stop := startAlone(t, args...)
	v.waitReady(t, 200, "")
	v.takes(t)
	s.refuse.Store(nil)
	require.NoError(t, v.trial.try(t.Context()))
	stop()

	refuses := func(*http.Request) (int, string) { return 403, "AccessDenied" }
	s.refuse.Store(&refuses)
	v, stop = startAlone(t, args...)
	v.waitReady(t, 200, "")
	require.Error(t, v.trial.try(t.Context()))
	v.waitReady(t, 200, "")
	v.takes(t)
	stop()

	// Another bucket has to prove itself.
	document, err := os.ReadFile(s.config)
	require.NoError(t, err)
	misspelt := bytes.Replace(document, []byte("bucket: metrics"), []byte("bucket: metrcis"), 1)
	require.NoError(t, os.WriteFile(s.config, misspelt, 0o600))
	v, _ = startAlone(t, args...)
	v.waitReady(t, 503, "probe bucket S3 metrcis/some/where")
}

// What of Prometheus' paths is not below /api/v1, and all of it once more below /prometheus.
func TestPathsOfPrometheus(t *testing.T) {
	t.Parallel()
	v, _ := startAlone(t, "--storage.path="+t.TempDir())
	v.waitReady(t, 200, "ready")
	v.takes(t)
	for _, prefix := range []string{"", "/prometheus"} {
		status, body := v.ask(t, http.MethodGet, prefix+"/version", "")
		var version struct{ Version, GoVersion, Application string }
		require.NoError(t, json.Unmarshal([]byte(body), &version), body)
		require.Equal(t, []any{200, "3.16.0", "Varve"}, []any{status, version.Version, version.Application})
		for path, want := range map[string]string{
			"/federate?match[]=x":                  `x{instance=""} 1 `,
			"/api/v1/features":                     `"remote_write_receiver":true,"search":true`,
			"/api/v1/query?query=x":                `"__name__":"x"`,
			"/api/v1/status/buildinfo":             `"version":"3.16.0"`,
			"/-/healthy":                           "alive",
			"/-/ready":                             "ready",
			"/api/v1/query_exemplars?query=nosuch": `"data":[]`,
		} {
			status, body := v.ask(t, http.MethodGet, prefix+path, "")
			require.Equal(t, 200, status, path)
			require.Contains(t, body, want, path)
		}
	}
	for path, below := range map[string]int{"/metrics": 404, "/debug/pprof/": 404} { // these are for operators
		for prefix, want := range map[string]int{"": 200, "/prometheus": below} {
			status, _ := v.ask(t, http.MethodGet, prefix+path, "")
			require.Equal(t, want, status, prefix+path)
		}
	}
}
