package main

import (
	"bytes"
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

const alwaysFiring = "{name: g, interval: 1s, rules: [{record: one, expr: vector(1)}, {alert: A, expr: one}]}"

// requestWith is like request, with headers as pairs of names and values.
func (s *server) requestWith(t *testing.T, method, path, body string, header ...string) (int, string) {
	t.Helper()
	url := "http://" + s.listener.Addr().String() + path
	req, err := http.NewRequestWithContext(t.Context(), method, url, strings.NewReader(body))
	require.NoError(t, err)
	for i := 0; i < len(header); i += 2 {
		req.Header.Set(header[i], header[i+1])
	}
	resp, err := http.DefaultClient.Do(req)
	require.NoError(t, err)
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	require.NoError(t, err)
	return resp.StatusCode, string(text)
}

func (s *server) waitResponse(t *testing.T, path, text string, header ...string) {
	t.Helper()
	var body string
	for start := time.Now(); time.Since(start) < 2*time.Minute; time.Sleep(50 * time.Millisecond) {
		_, body = s.requestWith(t, http.MethodGet, path, "", header...)
		if strings.Contains(body, text) {
			return
		}
	}
	t.Fatalf("%s: got %.2000q, want it to contain %q", path, body, text)
}

// The requests are those of mimirtool, which uses the prefix /prometheus.
func TestRuleConfigurationStaysWithinTenant(t *testing.T) {
	t.Parallel()
	credentials := ""
	for name, permissions := range map[string]string{
		"a":   "tenants: [a], scopes: [rules]",
		"b":   "tenants: [b], scopes: [read]",
		"all": "tenants: ['*'], scopes: [read, rules]",
	} {
		credentials += fmt.Sprintf("- {name: %s, %s, token_sha256: %x}\n", name, permissions, sha256.Sum256([]byte(name)))
	}
	s, _ := startServer(t, "--storage.path="+t.TempDir(), "--auth.credentials-file="+writeConfig(t, credentials),
		"--limits.max-rule-groups=1", "--limits.min-rule-interval=1s")
	s.waitReady(t, 200, "ready")
	as := func(token, tenant string) []string {
		return []string{"Authorization", "Bearer " + token, "X-Scope-OrgID", tenant}
	}
	for _, c := range []struct {
		token, tenant, method, path string
		status                      int
	}{
		{"all", "b", "POST", "/gpu%2Feu", 202},
		{"all", "b", "POST", "/gpu%252Feu", 400}, // Another namespace, so it exceeds --limits.max-rule-groups.
		{"b", "b", "DELETE", "/gpu%2Feu", 403},   // The token lacks the rules scope.
		{"a", "b", "GET", "", 403},               // The token is for another tenant.
		// The header must name exactly one valid tenant.
		{"all", "../b", "DELETE", "/gpu%2Feu", 400},
		{"all", "a|..", "POST", "/ns", 400},
		{"all", "a|b", "GET", "", 400},
		{"all", "__varve__", "POST", "/ns", 400},
		// No namespace leads from tenant a to the group of b, which still exists at the end.
		{"a", "a", "POST", "/..%2F..%2Fb", 400},
		{"a", "a", "DELETE", "/..%2F..%2Fb", 404},
		{"a", "a", "DELETE", "/..%2Fb%2Fgpu%2Feu/g", 404},
		{"a", "a", "GET", "/gpu%2Feu/g", 404},
		{"all", "b", "GET", "/gpu%2Feu/g", 200},
	} {
		status, body := s.requestWith(t, c.method, "/prometheus/config/v1/rules"+c.path, alwaysFiring,
			as(c.token, c.tenant)...)
		assert.Equal(t, c.status, status, "%v: %s", c, body)
	}
	s.waitResponse(t, "/prometheus/api/v1/rules", `"file":"gpu/eu"`, as("b", "b")...)
	s.waitResponse(t, "/prometheus/api/v1/alerts", `"state":"firing"`, as("b", "b")...)
	s.waitResponse(t, "/api/v1/query?query=one", `"__name__":"one"`, as("b", "b")...)
	s.waitResponse(t, "/api/v1/rules", `"groups":[]`, as("all", "a")...)
	s.waitResponse(t, "/api/v1/status/buildinfo", `"ruler_config_api":"true"`, as("all", "b")...) // For Grafana.
}

// The requests are those of Grafana.
func TestFixedGroupsNeedRulesScope(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	require.NoError(t, os.Mkdir(filepath.Join(dir, "anonymous"), 0o700))
	const object = `{kind: PrometheusRule, metadata: {namespace: ns, name: x},
		spec: {groups: [{name: a/b c, rules: [{alert: A, expr: up}]}]}}`
	require.NoError(t, os.WriteFile(filepath.Join(dir, "anonymous", "f.yml"), []byte(object), 0o600))
	file := fmt.Sprintf("- {name: r, tenants: ['*'], scopes: [rules], token_sha256: %x}\n", sha256.Sum256([]byte("r")))
	s := startGPUServer(t, "--rules.dir="+dir, "--auth.credentials-file="+writeConfig(t, file),
		"--auth.anonymous-scopes=read")
	s.waitResponse(t, "/api/v1/rules", `"name":"a/b c","file":"f.yml:ns/x"`)
	for _, group := range []string{"f.yml:ns%2Fx/a%2Fb%20c", "built-in/varve.gpu"} {
		for _, prefix := range []string{"", "/prometheus"} {
			path := prefix + "/config/v1/rules/" + group + "?subtype=mimir"
			status, body := s.requestWith(t, http.MethodGet, path, "", "Authorization", "Bearer r")
			assert.Equal(t, http.StatusOK, status, body)
			status, _ = s.requestWith(t, http.MethodGet, path, "")
			assert.Equal(t, http.StatusUnauthorized, status)
		}
	}
}

// lockedBuffer collects a log.
type lockedBuffer struct {
	mu  sync.Mutex
	buf bytes.Buffer
}

func (b *lockedBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buf.Write(p)
}

// canary stands for a secret. One Alertmanager echoes it with a 401, and the other two refuse connections.
func TestRulerHidesAlertmanagerSecrets(t *testing.T) {
	t.Parallel()
	am := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		http.Error(w, "wrong password "+canary, http.StatusUnauthorized)
	}))
	t.Cleanup(am.Close)
	dir := t.TempDir()
	file := filepath.Join(dir, "anonymous", "f.yml")
	require.NoError(t, os.Mkdir(filepath.Dir(file), 0o777))
	require.NoError(t, os.WriteFile(file, []byte("groups: ["+alwaysFiring+"]"), 0o666))
	f, err := parseServe(t, "", "--web.listen-address=127.0.0.1:0", "--storage.path="+t.TempDir(), "--rules.dir="+dir,
		"--log.level=debug", "--alertmanager.url=http://u:"+canary+"@"+am.Listener.Addr().String(),
		"--alertmanager.url=dns+http://u:"+canary+"@127.0.0.1:1", "--alertmanager.url=http://"+canary+"@127.0.0.1:2",
		"--alertmanager.http-config-file="+writeConfig(t, "http_headers: {X-Key: {secrets: ["+canary+"]}}"))
	require.NoError(t, err)

	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	var log lockedBuffer
	s, err := newServer(ctx, f, f.logger(&log))
	require.NoError(t, err)
	done := make(chan error, 1)
	go func() { done <- s.run(ctx) }()

	require.Eventually(t, func() bool {
		log.mu.Lock()
		defer log.mu.Unlock()
		return strings.Contains(log.buf.String(), "401") && strings.Contains(log.buf.String(), "refused")
	}, 2*time.Minute, 50*time.Millisecond)

	require.NoError(t, os.WriteFile(file, []byte("groups:\n- name: g\n  rules: [{alert: A, expr: '('}]"), 0o666))
	status, body := s.request(t, http.MethodPost, "/-/reload", "")
	assert.Equal(t, http.StatusInternalServerError, status)
	assert.Contains(t, body, `tenant anonymous: f.yml: 3:28: group "g", rule 1, "A": could not parse expression`)

	for path, want := range map[string]string{
		"/api/v1/alertmanagers": am.URL,
		"/api/v1/status/flags":  "@127.0.0.1:1",
		"/api/v1/status/config": "",
		"/metrics":              am.URL,
		"/api/v1/rules":         `"name":"one"`,
		"/":                     "",
	} {
		_, body := s.request(t, http.MethodGet, path, "")
		assert.Contains(t, body, want, path)
		assertNoCanary(t, body)
	}
	cancel()
	require.NoError(t, <-done)
	assertNoCanary(t, log.buf.String())
}

func TestAlertmanagerErrorsHideSecrets(t *testing.T) {
	check := func(flag string) {
		_, err := execute(t, "config", "check", flag)
		if assert.ErrorContains(t, err, "--alertmanager.", flag) {
			assertNoCanary(t, err.Error())
		}
	}
	for _, url := range []string{"ftp://u:$@am", "http://u:$@am:port", "http://u:1/$@am", "http://u:1#$@am", "u:$@am"} {
		check("--alertmanager.url=" + strings.ReplaceAll(url, "$", canary))
	}
	for _, config := range []string{
		"$", "basic_auth: $", "authorization: {credentials:$}", "authorization: {credentials: *$}",
		"follow_redirects: $", "authorization: {credentials: !!int $}", "proxy_url: 'http://u:$@host:port'",
		"tls_config: {min_version: $}",
	} {
		check("--alertmanager.http-config-file=" + writeConfig(t, strings.ReplaceAll(config, "$", canary)))
	}
}
