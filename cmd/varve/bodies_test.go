package main

import (
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/tenant"
)

func TestBodiesAreLimited(t *testing.T) {
	t.Parallel()
	s, _ := startServer(t, "--storage.path="+t.TempDir())
	s.waitReady(t, 200, "ready")
	for name, path := range map[string]string{
		"report":     "/api/v1/gpu/runs",
		"backtest":   "/prometheus/api/v1/rules/backtest",
		"rule group": "/config/v1/rules/namespace",
		"status":     "/api/v1/status/tenant",
		"undo":       "/api/v1/admin/undo",
		"deletion":   "/api/v1/admin/tsdb/cancel_deletion",
	} {
		t.Run(name, func(t *testing.T) {
			status, response := s.request(t, http.MethodPost, path, strings.Repeat("x", maxBodyBytes+1))
			require.Equal(t, http.StatusBadRequest, status)
			require.Contains(t, response, "at most 4194304 bytes")
		})
	}
}

func TestUnfinishedBodiesAffectOnlyTheirTenant(t *testing.T) {
	t.Parallel()
	handler := bufferBody(budget.NewPool(maxBodyMemory), func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(w, r.Body)
	})
	post := func(name string, body io.Reader) *httptest.ResponseRecorder {
		w := httptest.NewRecorder()
		handler(w, httptest.NewRequestWithContext(tenant.NewContext(t.Context(), name), http.MethodPost, "/", body))
		return w
	}

	unfinished, sender := io.Pipe()
	result := make(chan int)
	go func() { result <- post("slow", unfinished).Code }()
	// The empty write returns when the handler reads again, by which time it has reserved the whole body.
	for _, size := range []int{maxBodyBytes, 0} {
		_, err := sender.Write(make([]byte, size))
		require.NoError(t, err)
	}
	large := strings.Repeat("x", maxBodyBytes)
	require.Equal(t, http.StatusServiceUnavailable, post("slow", strings.NewReader(large)).Code)
	ordinary := strings.Repeat("x", maxBodyBytes/8)
	require.Equal(t, len(ordinary), post("other", strings.NewReader(ordinary)).Body.Len())

	require.NoError(t, sender.Close())
	require.Equal(t, http.StatusOK, <-result)
	require.Equal(t, http.StatusOK, post("slow", strings.NewReader(large)).Code)
}
