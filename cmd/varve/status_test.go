package main

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/distributor"
	"github.com/varvedb/varve/pkg/remotewrite"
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
		`"department":"","links":[],"matchers":["team=\"x\""],"querier":true,"scopes":["read"],"tenants":["a"],`+
		`"tenantsWithData":[]`)
	_, behindGateway := s.send(t, "GET", "/api/v1/status/session", "Authorization", "Bearer operator",
		"X-Scope-OrgID", "a")
	require.NotContains(t, behindGateway, "tenantsWithData")
	require.Contains(t, get("session", "operator"), `"defaultTenant":"anonymous"`)

	_, err := execute(t, "gpu", "doctor", "--url=http://"+s.listener.Addr().String(),
		"--token-file="+writeConfig(t, "restricted"))
	require.ErrorContains(t, err, "403 Forbidden")

	require.Contains(t, get("session", "reader"), `"acceptsWrites":true`)
	require.JSONEq(t, `{"status":"success","data":{}}`, get("health", "restricted"))

	own := get("tenant", "reader")
	require.Regexp(t, `"ingestionCompleteSince":[1-9]\d{12},`, own)
	require.Contains(t, own, `"max_series":7,`)
	require.Contains(t, own, `"retention":["{} raw 3d"]`)
	require.Contains(t, own, `"ingestion":{"samplesPerSecond":0,"rejected":[]}`)
	require.NotContains(t, own, "bucket")
	require.Contains(t, get("tenant", "operator"), `"bucket":`)
}

func TestIngestionStatusSumsDistributors(t *testing.T) {
	t.Parallel()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	seed := listener.Addr().String()
	require.NoError(t, listener.Close())
	bucket := writeConfig(t, fmt.Sprintf("{type: FILESYSTEM, config: {directory: %q}}", t.TempDir()))
	start := func(args ...string) *server {
		s, _ := startServer(t, append(args, "--storage.path="+t.TempDir(), "--objstore.config-file="+bucket,
			"--replication-factor=1", "--shutdown-delay=0s", "--gossip.fast", "--grpc.listen-address=127.0.0.1:0")...)
		s.waitReady(t, http.StatusOK, "ready")
		return s
	}
	first := start("--node.name=first", "--gossip.listen-address="+seed)
	secondStarted := time.Now()
	second := start("--node.name=second", "--gossip.listen-address=127.0.0.1:0", "--target=distributor",
		"--cluster.join="+seed)

	for i, s := range []*server{first, second} {
		// The patient of the doctor's tests serves only to encode samples.
		p := &patient{at: time.Now(), encoder: remotewrite.NewEncoder(remotewrite.Protocol1)}
		p.add(fmt.Sprint("good", i), 1, 0) // 21 samples: one a minute, from 20 minutes ago until now.
		// Another 21 are a year ahead. They are rejected with a 400, but the good ones are still accepted.
		p.at = p.at.AddDate(1, 0, 0)
		p.add("early", 1, 0)
		code, body := s.requestWith(t, http.MethodPost, "/api/v1/write", string(p.encoder.Snappy()))
		require.Equal(t, http.StatusBadRequest, code, body)
	}
	require.EventuallyWithT(t, func(c *assert.CollectT) {
		_, body := first.send(t, http.MethodGet, "/api/v1/status/tenant")
		require.NotContains(c, body, "ingestionError")
		require.Regexp(c, `"rejected":\[{"reason":"too_far_in_future","samples":42,"example":"series [^ ]*early`, body)
		var response struct {
			Data struct {
				Ingestion              distributor.Ingestion
				IngestionCompleteSince int64
			}
		}
		require.NoError(c, json.Unmarshal([]byte(body), &response))
		// Each of the two distributors has accepted 21 samples, and the rate is averaged over a minute.
		require.InDelta(c, 42.0/60, response.Data.Ingestion.SamplesPerSecond, 1e-9)
		require.GreaterOrEqual(c, response.Data.IngestionCompleteSince, secondStarted.UnixMilli())
	}, 30*time.Second, 20*time.Millisecond)
	_, body := first.send(t, http.MethodGet, "/api/v1/status/tenant", "X-Scope-OrgID", "other")
	require.Contains(t, body, `"ingestion":{"samplesPerSecond":0,"rejected":[]}`)
}

func TestCardinalityCountsActiveSeries(t *testing.T) {
	t.Parallel()
	s, _ := startServer(t, "--storage.path="+t.TempDir())
	s.waitReady(t, http.StatusOK, "ready")
	_, body := s.send(t, http.MethodGet, "/api/v1/status/tsdb")
	require.Contains(t, body, `"activeSeries":0`)

	p := &patient{at: time.Now().Add(-10 * time.Minute), encoder: remotewrite.NewEncoder(remotewrite.Protocol1)}
	p.add("ended", 1, 0)
	p.at = time.Now()
	p.add("current", 1, 0)
	code, body := s.requestWith(t, http.MethodPost, "/api/v1/write", string(p.encoder.Snappy()))
	require.Equal(t, http.StatusNoContent, code, body)
	_, body = s.send(t, http.MethodGet, "/api/v1/status/tsdb")
	require.Regexp(t, `"numSeries":2,.*"activeSeries":1}`, body)
}

func TestTenantStatusLoadsHistoryOnlyOnRequest(t *testing.T) {
	t.Parallel()
	s := newSimulation(t, 0)
	s.importSeries(pastSeries{"old", pastDay(0), pastDay(2)})
	s.deleteMatching("old")
	s.restart()
	get := func(params string) (int, string) {
		return s.server.request(t, http.MethodGet, "/api/v1/status/tenant"+params, "")
	}
	days := fmt.Sprintf(`"from":%d,"to":%d`, pastDay(0).Unix(), pastDay(2).Unix())

	_, body := get("")
	require.Contains(t, body, `"resolutions":[{"seconds":0,"blocks":2,`+days)
	require.Contains(t, body, `"kind":"deletion"`)
	require.NotContains(t, body, "estimatedBytes")
	require.Zero(t, s.server.bucketStore.CachedBytes())

	_, body = get("?sizes=true")
	require.Regexp(t, `"blocks":2,"bytes":[1-9]\d+,`+days, body)
	require.Regexp(t, `"kind":"deletion".*"estimatedBytes":[1-9]`, body)
	require.Positive(t, s.server.bucketStore.CachedBytes())

	code, _ := get("?sizes=yes")
	require.Equal(t, http.StatusBadRequest, code)
}

func TestSummarizeBlocks(t *testing.T) {
	refs := []catalog.Ref{
		{Manifest: "month", From: 1000, To: 2000, Resolution: 3_600_000},
		{Manifest: "month", From: 2000, To: 3000, Resolution: 3_600_000},
		{Manifest: "later", From: 5000, To: 6000},
		{Manifest: "earlier", From: 4000, To: 5000},
		{Manifest: "copy-disposable", From: 6000, To: 7000},
	}
	sizes := map[string]int64{"month": 10, "later": 10, "earlier": 10, "copy-disposable": 10}
	// The two days of the monthly block count as one block. References are in milliseconds, and the status in seconds.
	want := []resolutionStatus{
		{Seconds: 0, Blocks: 2, Bytes: 20, From: 4, To: 6},
		{Seconds: 3600, Blocks: 1, Bytes: 10, From: 1, To: 3},
	}
	require.Equal(t, want, summarizeBlocks(refs, sizes))
}
