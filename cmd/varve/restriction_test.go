package main

import (
	"crypto/sha256"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/tenant"
)

// A token that excludes series is refused and reported, but stops neither the server nor its own replacement.
func TestTokenWithExclusion(t *testing.T) {
	t.Parallel()
	file := writeConfig(t, fmt.Sprintf(
		`- {name: old, tenants: [a], scopes: [read], matchers: '{namespace!="secret"}', token_sha256: %x}`,
		sha256.Sum256([]byte("old"))))
	_, err := execute(t, "config", "check", "--auth.credentials-file="+file)
	require.ErrorContains(t, err, `line 1: credential "old": matchers: namespace!="secret"`)

	s, _ := startServer(t, "--storage.path="+t.TempDir(), "--auth.credentials-file="+file)
	s.waitReady(t, 200, "ready")
	token, err := execute(t, "token", "create", "--file="+file, "--name=new", "--tenant=a", "--scope=read",
		`--matchers={namespace=~"a|b"}`)
	require.NoError(t, err)
	require.NoError(t, s.reloader.Reload(true))

	for _, path := range []string{"/api/v1/query?query=up", "/api/v1/capacity", "/api/v1/status/session"} {
		status, body := s.send(t, "GET", path, bearer("old")...)
		require.Equal(t, http.StatusForbidden, status, path)
		require.Contains(t, body, `as in namespace=~\"a|b\"`, path)
		status, body = s.send(t, "GET", path, bearer(strings.TrimSpace(token))...)
		require.Equal(t, http.StatusOK, status, body)
	}
}

func TestTokenOfADepartmentGivesOnlyReports(t *testing.T) {
	t.Parallel()
	file := writeConfig(t, "# No credentials yet.")
	create := func(flags ...string) (string, error) {
		return execute(t, append([]string{"token", "create", "--file=" + file, "--name=head", "--tenant=a"}, flags...)...)
	}
	for flags, want := range map[string]string{
		"--scope=read --department=":                        "--department is empty",
		"--scope=read --department=none":                    "must name a department",
		"--scope=read,admin --department=d":                 "only the read scope",
		`--scope=read --department=d --matchers={team="a"}`: "both a department and matchers",
	} {
		_, err := create(strings.Fields(flags)...)
		require.ErrorContains(t, err, want)
	}
	token, err := create("--scope=read", "--department=products")
	require.NoError(t, err)

	organization := writeConfig(t, "teams: [{from: 2026-01-01, team: t, department: products}]")
	s, _ := startServer(t, "--storage.path="+t.TempDir(), "--auth.credentials-file="+file,
		"--capacity.organization-file="+organization)
	s.waitReady(t, 200, "ready")
	allowed := []string{"/api/v1/capacity", "/api/v1/gpu/runs", "/api/v1/status/session"}
	for _, r := range s.routes() {
		method, path, hasMethod := strings.Cut(r.pattern, " ")
		if !hasMethod {
			method, path = http.MethodGet, r.pattern
		}
		want := http.StatusForbidden
		if slices.Contains(allowed, strings.TrimPrefix(path, "/prometheus")) {
			want = http.StatusOK
		}
		if !r.policy.Public {
			status, body := s.send(t, method, path, bearer(strings.TrimSpace(token))...)
			require.Equal(t, want, status, "%s: %s", r.pattern, body)
		}
	}
}

// A token's matchers and tenants reach the real ingester through every endpoint that returns series.
func TestRestrictedToken(t *testing.T) {
	t.Parallel()
	file := fmt.Sprintf("- {name: team, tenants: [a, b], scopes: [read], matchers: '{team=\"own\"}', token_sha256: %x}\n",
		sha256.Sum256([]byte("token")))
	s, _ := startServer(t, "--storage.path="+t.TempDir(), "--auth.credentials-file="+writeConfig(t, file),
		"--auth.anonymous-scopes=read,write")
	s.waitReady(t, 200, "ready")
	for _, name := range []string{"a", "b", "c"} {
		for _, team := range []string{"own", "secret"} {
			body := fmt.Sprintf(`{"resourceMetrics":[{"scopeMetrics":[{"metrics":[{"name":"%s_%s","description":"help",
				"gauge":{"dataPoints":[{"timeUnixNano":"%d","asDouble":1,
				"attributes":[{"key":"team","value":{"stringValue":%[1]q}}]}]}}]}]}]}`,
				team, name, time.Now().Add(-time.Minute).UnixNano())
			r := httptest.NewRequestWithContext(t.Context(), http.MethodPost, "/otlp/v1/metrics", strings.NewReader(body))
			r.Header.Set("Content-Type", "application/json")
			r.Header.Set(tenant.Header, name)
			w := httptest.NewRecorder()
			s.http.Handler.ServeHTTP(w, r)
			require.Equal(t, 200, w.Code, w.Body)
		}
	}

	params := "?" + url.Values{"query": {`{team=~".+"}`}, "match[]": {`{team=~".+"}`}}.Encode()
	for _, path := range []string{
		"/api/v1/query", "/api/v1/series", "/api/v1/label/__name__/values", "/api/v1/search/metric_names",
		"/api/v1/metadata", "/api/v1/status/tsdb", "/federate",
	} {
		// Without the token, the endpoint shows the secret, so the checks below cannot pass by accident.
		_, body := s.send(t, "GET", path+params, tenant.Header, "a")
		require.Contains(t, body, "secret_a", path)
		for _, tenants := range []string{"a", "b|a"} {
			status, body := s.send(t, "GET", path+params, tenant.Header, tenants, "Authorization", "Bearer token")
			// This endpoint accepts only one tenant.
			if tenants != "a" && path == "/api/v1/status/tsdb" {
				require.Equal(t, 400, status, body)
				continue
			}
			require.Contains(t, body, "own_a", path)
			require.Equal(t, tenants != "a", strings.Contains(body, "own_b"), "%s: %s", path, body)
			require.NotContains(t, body, "own_c", path)
			require.NotContains(t, body, "secret", path)
		}
		status, _ := s.send(t, "GET", path+params, tenant.Header, "a|c", "Authorization", "Bearer token")
		require.Equal(t, 403, status, path)
	}
}
