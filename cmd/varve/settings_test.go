package main

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/tenant"
)

// These are the requests from which pint learns the retention and the PromQL features of a server.
func TestFlagsAndConfigByCredential(t *testing.T) {
	t.Parallel()
	cases := []struct {
		name, permissions, header string
		retention                 string
		seesAll                   bool
	}{
		{name: "reader", permissions: "tenants: [short], scopes: [read]", retention: "3d"},
		{name: "team", permissions: `tenants: [short], scopes: [read], matchers: '{team="x"}'`, retention: "3d"},
		{name: "tenant-admin", permissions: "tenants: [short], scopes: [read, admin]", retention: "3d"},
		{name: "longest-rule", permissions: "tenants: [tiered], scopes: [read]", retention: "2y"},
		// Series that match no rule are kept forever, which is reported as maxReportedRetention.
		{name: "unmatched-series", permissions: "tenants: [partial], scopes: [read]", retention: "100y"},
		{name: "two-tenants", permissions: "tenants: ['*'], scopes: [read]", header: "short|tiered", retention: "2y"},
		{name: "operator", permissions: "tenants: ['*'], scopes: [admin]", header: "short", retention: "3d", seesAll: true},
		{name: "no-tenant", permissions: "tenants: ['*'], scopes: [admin]", retention: "90d", seesAll: true},
	}
	var credentials string
	for _, c := range cases {
		hash := sha256.Sum256([]byte(c.name))
		credentials += fmt.Sprintf("- {name: %s, %s, token_sha256: %x}\n", c.name, c.permissions, hash)
	}
	const config = "tenant: {required: true}\n"
	const limits = `
tenants:
  short: {retention: ['{} raw 3d']}
  tiered: {retention: ['up raw 3d, downsampled 2y', '{} raw 30d']}
  partial: {retention: ['up raw 3d']}
`
	s, _ := startServer(t, "--storage.path="+t.TempDir(), "--auth.credentials-file="+writeConfig(t, credentials),
		"--retention=90d", "--limits.file="+writeConfig(t, limits), "--config.file="+writeConfig(t, config))
	s.waitReady(t, 200, "ready")
	for _, c := range cases {
		t.Run(c.name, func(t *testing.T) {
			get := func(path string) map[string]string {
				status, body := s.send(t, "GET", path, "Authorization", "Bearer "+c.name, tenant.Header, c.header)
				require.Equal(t, 200, status, body)
				var response struct{ Data map[string]string }
				require.NoError(t, json.Unmarshal([]byte(body), &response))
				return response.Data
			}
			flags := get("/api/v1/status/flags")
			require.Equal(t, c.retention, flags["storage.tsdb.retention.time"])
			require.Contains(t, flags["enable-feature"], "promql-experimental-functions")
			yaml := get("/api/v1/status/config")["yaml"]
			if c.seesAll {
				require.Contains(t, flags, "storage.path")
				require.Equal(t, config, yaml)
			} else {
				// The two above, query.lookback-delta and query.timeout.
				require.Len(t, flags, 4)
				require.Equal(t, "global:\n  evaluation_interval: 1m0s\n", yaml)
			}
		})
	}
}
