package main

import (
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestRemovedTenantIsReportedUntilDismissed(t *testing.T) {
	t.Parallel()
	const (
		warning  = "may be missing"
		complete = "the bucket has every sample"
	)
	dir := t.TempDir()
	start := func() (*server, func()) {
		s, stop := startServer(t, "--storage.path="+dir)
		s.waitReady(t, http.StatusOK, "ready")
		return s, stop
	}
	call := func(s *server, method, path string) string {
		status, body := s.request(t, method, path, "")
		require.Equal(t, http.StatusOK, status, body)
		return body
	}

	s, stop := start()
	s.writeSample(t)
	stop()
	require.NoError(t, os.RemoveAll(filepath.Join(dir, "ingester", "anonymous")))

	s, stop = start()
	require.Contains(t, call(s, http.MethodGet, "/api/v1/query?query=x"), warning)
	ofOtherTenant := httptest.NewRequest(http.MethodGet, "http://127.0.0.1/api/v1/query?query=x", nil)
	ofOtherTenant.Header.Set("X-Scope-OrgID", "other")
	response := httptest.NewRecorder()
	s.http.Handler.ServeHTTP(response, ofOtherTenant)
	require.Equal(t, http.StatusOK, response.Code, response.Body)
	require.NotContains(t, response.Body.String(), warning)
	require.NotContains(t, call(s, http.MethodPost, "/ingester/flush"), complete)
	call(s, http.MethodPost, "/cluster/forget?lost_ranges=true")
	stop()

	s, _ = start()
	require.NotContains(t, call(s, http.MethodGet, "/api/v1/query?query=x"), warning)
	require.Contains(t, call(s, http.MethodPost, "/ingester/flush"), complete)
}

func TestMemberWithoutItsTenantHasDataLoss(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	start := func() (*server, func()) {
		s, stop := startServer(t, "--storage.path="+dir, "--node.name=member", "--replication-factor=1", "--gossip.fast",
			"--gossip.listen-address=127.0.0.1:0", "--grpc.listen-address=127.0.0.1:0", "--shutdown-delay=0s",
			"--target=ingester,distributor")
		s.waitReady(t, http.StatusOK, "ready")
		return s, stop
	}
	s, stop := start()
	s.writeSample(t)
	stop()
	require.NoError(t, os.RemoveAll(filepath.Join(dir, "ingester", "anonymous")))

	s, _ = start()
	_, body := s.request(t, http.MethodPost, "/ingester/flush", "")
	require.Contains(t, body, "samples were lost")
}
