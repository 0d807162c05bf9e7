package main

import (
	"crypto/sha256"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/block"
)

func TestSessionAndTenantStatus(t *testing.T) {
	t.Parallel()
	var credentials string
	for name, permissions := range map[string]string{
		"reader":     "tenants: [a], scopes: [read]",
		"restricted": `tenants: [a], scopes: [read], matchers: '{team="x"}'`,
		"operator":   "tenants: ['*'], scopes: [read, admin]",
	} {
		credentials += fmt.Sprintf("- {name: %s, %s, token_sha256: %x}\n", name, permissions, sha256.Sum256([]byte(name)))
	}
	s, _ := startServer(t, "--storage.path="+t.TempDir(), "--auth.credentials-file="+writeConfig(t, credentials),
		"--limits.file="+writeConfig(t, "tenants: {a: {max_series: 7, retention: ['{} raw 3d']}}"))
	s.waitReady(t, 200, "ready")
	get := func(path, token string) string {
		status, body := s.send(t, "GET", "/api/v1/status/"+path, "Authorization", "Bearer "+token)
		require.Equal(t, 200, status, body)
		return body
	}
	require.Contains(t, get("session", "restricted"), `"credential":"restricted","currency":"USD","defaultTenant":"",`+
		`"matchers":["team=\"x\""],"querier":true,"tenants":["a"]`)
	require.Contains(t, get("session", "operator"), `"defaultTenant":"anonymous"`)

	_, err := execute(t, "gpu", "doctor", "--url=http://"+s.listener.Addr().String(),
		"--token-file="+writeConfig(t, "restricted"))
	require.ErrorContains(t, err, "use an unrestricted one")

	own := get("tenant", "reader")
	require.Contains(t, own, `"max_series":7,`)
	require.Contains(t, own, `"retention":["{} raw 3d"]`)
	require.NotContains(t, own, "bucket")
	require.Contains(t, get("tenant", "operator"), `"bucket":`)
}

func TestSummarizeBlocks(t *testing.T) {
	files := block.File{Bytes: 10}
	month := &block.Manifest{Resolution: 3_600_000, Shard: block.Shard{SeriesTable: files}, Days: []*block.Manifest{
		{From: 1000, To: 2000}, {From: 2000, To: 3000},
	}}
	require.Equal(t,
		[]resolutionStatus{{0, 2, 20, 4, 6}, {3600, 1, 10, 1, 3}},
		summarizeBlocks(append(month.SplitDays(),
			&block.Manifest{From: 5000, To: 6000, Shard: block.Shard{SeriesTable: files}},
			&block.Manifest{From: 4000, To: 5000, Shard: block.Shard{SeriesTable: files}})))
}
