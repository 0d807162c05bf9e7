package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// startServer runs a server in this process until stop is called or the test ends.
func startServer(t *testing.T, args ...string) (s *server, stop func()) {
	t.Helper()
	args = append([]string{"--web.listen-address=127.0.0.1:0", "--no-gpu.model"}, args...)
	f, err := parseServe(t, "", args...)
	require.NoError(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	t.Cleanup(cancel)
	s, err = newServer(ctx, f, slog.New(slog.DiscardHandler))
	require.NoError(t, err)
	done := make(chan error, 1)
	go func() { done <- s.run(ctx) }()
	stop = sync.OnceFunc(func() {
		cancel()
		assert.NoError(t, <-done)
	})
	t.Cleanup(stop)
	return s, stop
}

// request returns the status code and body of the response.
func (s *server) request(t *testing.T, method, path, body string) (int, string) {
	t.Helper()
	url := "http://" + s.listener.Addr().String() + path
	req, err := http.NewRequestWithContext(t.Context(), method, url, strings.NewReader(body))
	require.NoError(t, err)
	req.Header.Set("Content-Type", "application/json")
	req.Header.Set("Accept-Encoding", "identity") // Tests poll /metrics, which takes longer to compress than to render.
	resp, err := http.DefaultClient.Do(req)
	require.NoError(t, err)
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	require.NoError(t, err)
	return resp.StatusCode, string(text)
}

// waitReady waits until /-/ready responds with the status code and a body that contains text.
func (s *server) waitReady(t *testing.T, status int, text string) {
	t.Helper()
	var got int
	var body string
	for start := time.Now(); time.Since(start) < time.Minute; time.Sleep(10 * time.Millisecond) {
		got, body = s.request(t, http.MethodGet, "/-/ready", "")
		if got == status && strings.Contains(body, text) {
			return
		}
	}
	t.Fatalf("/-/ready: got %d %q, want %d containing %q", got, body, status, text)
}

// writeSample writes one sample of the metric x, retrying while the ingester starts.
func (s *server) writeSample(t *testing.T) {
	t.Helper()
	point := fmt.Sprintf(`{"timeUnixNano":"%d","asDouble":1}`, time.Now().UnixNano())
	var status int
	var body string
	for start := time.Now(); time.Since(start) < time.Minute; time.Sleep(10 * time.Millisecond) {
		status, body = s.request(t, http.MethodPost, "/otlp/v1/metrics",
			`{"resourceMetrics":[{"scopeMetrics":[{"metrics":[{"name":"x","gauge":{"dataPoints":[`+point+`]}}]}]}]}`)
		if !strings.Contains(body, "starting") {
			break
		}
	}
	require.Equal(t, 200, status, body)
}

func TestWarnsAboutDefaultHostInKubernetes(t *testing.T) {
	t.Setenv("KUBERNETES_SERVICE_HOST", "10.0.0.1")
	for _, host := range []string{"", "machine"} {
		f, err := parseServe(t, "", "--target=ingester", "--node.host="+host, "--storage.path="+t.TempDir(),
			"--web.listen-address=127.0.0.1:0", "--grpc.listen-address=127.0.0.1:0", "--gossip.listen-address=127.0.0.1:0")
		require.NoError(t, err)
		var log bytes.Buffer
		s, err := newServer(t.Context(), f, slog.New(slog.NewTextHandler(&log, nil)))
		require.NoError(t, err)
		require.NoError(t, errors.Join(s.listener.Close(), s.cluster.Close(t.Context()), s.bucket.Close()))
		require.Equal(t, host == "", strings.Contains(log.String(), "spec.nodeName"), log.String())
	}
}

func TestStandaloneReadiness(t *testing.T) {
	s, _ := startServer(t, "--storage.path="+t.TempDir())
	s.waitReady(t, 200, "ready")
	s.ingester.StopWrites() // Only affects readiness in a cluster.
	require.NoError(t, s.ready())
	require.NoError(t, s.readyForNext())
}

// The Prometheus endpoints are also served under /prometheus, but the management endpoints are not.
func TestPrometheusPrefix(t *testing.T) {
	t.Parallel()
	s, _ := startServer(t, "--storage.path="+t.TempDir())
	s.waitReady(t, 200, "ready")
	s.writeSample(t)
	for _, prefix := range []string{"", "/prometheus"} {
		status, body := s.request(t, http.MethodGet, prefix+"/version", "")
		var version struct{ Version, GoVersion, Application string }
		require.NoError(t, json.Unmarshal([]byte(body), &version), body)
		require.Equal(t, 200, status)
		require.Equal(t, "3.16.0", version.Version) // The version of Prometheus whose API Varve implements.
		require.Equal(t, "Varve", version.Application)
		for path, want := range map[string]string{
			"/federate?match[]=x":                  `x{instance=""} 1 `,
			"/api/v1/features":                     `"remote_write_receiver":true,"search":true`,
			"/api/v1/query?query=x":                `"__name__":"x"`,
			"/api/v1/status/buildinfo":             `"version":"3.16.0"`,
			"/-/healthy":                           "healthy",
			"/-/ready":                             "ready",
			"/api/v1/query_exemplars?query=nosuch": `"data":[]`,
		} {
			status, body := s.request(t, http.MethodGet, prefix+path, "")
			require.Equal(t, 200, status, path)
			require.Contains(t, body, want, path)
		}
	}
	for _, path := range []string{"/metrics", "/debug/pprof/"} {
		status, _ := s.request(t, http.MethodGet, path, "")
		require.Equal(t, 200, status, path)
		status, _ = s.request(t, http.MethodGet, "/prometheus"+path, "")
		require.Equal(t, 404, status, path)
	}
}
