package main

import (
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/budget"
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
			status, response := s.request(t, http.MethodPost, path, strings.Repeat("x", budget.MaxBufferedBody+1))
			require.Equal(t, http.StatusBadRequest, status)
			require.Contains(t, response, "at most 4194304 bytes")
		})
	}
}
