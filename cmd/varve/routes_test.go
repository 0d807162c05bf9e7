package main

import (
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.yaml.in/yaml/v3"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/auth/authtest"
	"github.com/varvedb/varve/pkg/tenant"
)

// clients are the permissions with which TestRoutes tries every route, and the tenants that their requests name.
var clients = []struct{ name, permissions, header string }{
	{"reader", "tenants: [a], scopes: [read]", ""},
	{"restricted", `tenants: [a], scopes: [read], matchers: '{team="x"}'`, ""},
	{"multi", "tenants: [a, b], scopes: [read]", "a|b"},
	{"writer", "tenants: [a], scopes: [write]", "a"},
	{"ruler", "tenants: [a], scopes: [rules]", ""},
	{"silencer", "tenants: [a], scopes: [silence]", ""},
	{"admin", "tenants: [a], scopes: [admin]", ""},
	{"operator", "tenants: ['*'], scopes: [admin]", "a"},
	{"scraper", "tenants: ['*'], scopes: [metrics]", ""},
	{"neighbor", "tenants: [b], scopes: [read, write, rules, silence, admin]", "a"},
}

// access lists who may use which paths. It deliberately repeats the route table, so that granting access takes two
// changes. Paths without a leading slash are under /api/v1.
var access = map[string]string{
	"everyone": `/-/ready /-/healthy /{$} /node /gpu /workload /failure /team /capacity /suspects /graph /alerts /status
		/inventory /jobs /runbook /docs/{page...} /assets/{file}`,
	// These routes serve no tenant's data, so it does not matter that neighbor names a tenant that it may not read.
	"reader restricted multi neighbor": `/version status/session status/buildinfo status/walreplay features openapi.yaml
		notifications notifications/live alertmanagers scrape_pools scrape_pools/config targets targets/metadata
		targets/relabel_steps status/health`,
	"reader restricted multi operator": "status/config status/flags",
	"reader restricted multi": `query query_range query_exemplars explain series labels label/{name}/values
		search/metric_names search/label_names search/label_values read /federate metadata format_query parse_query
		status/active_queries status/query_limits`,
	"reader restricted": `status/tsdb alerts/external rules/backtest capacity capacity/prices capacity/closing gpu/runs
		gpu/verdicts`,
	"ruler":  "/config/v1/rules /config/v1/rules/{namespace} /config/v1/rules/{namespace}/{group}",
	"reader": `status/tsdb/blocks status/tenant status/usage rules alerts silences gpu/suspects gpu/doctor`,
	"writer": "write push /otlp/v1/metrics otlp/v1/metrics",
	"admin operator": `admin/tsdb/delete_series admin/tsdb/deletions admin/tsdb/cancel_deletion
		admin/tsdb/clean_tombstones admin/tsdb/snapshot rules/backfill admin/log admin/undo admin/erase
		admin/billing/close admin/billing/reopen admin/gpu/verdict admin/cancel_query`,
	"operator": `/-/reload /debug/pprof/ /debug/pprof/profile /debug/pprof/symbol /debug/pprof/trace /cluster
		/cluster/leave /cluster/forget /ingester/flush admin/delete_tenant
		admin/active_queries status/runtimeinfo`,
	"silencer": "silences/create silences/expire",
	"scraper":  "/metrics status/self_metrics",
}

func allowedClients(pattern string) string {
	path := strings.TrimPrefix(strings.TrimPrefix(pattern, "/prometheus"), "/api/v1/")
	for who, paths := range access {
		if slices.Contains(strings.Fields(paths), path) {
			return who
		}
	}
	return "no one, because the path is missing from the access map"
}

func TestRoutes(t *testing.T) {
	t.Parallel()
	issuer := authtest.NewIssuer(t)
	var file strings.Builder
	jwts := map[string]string{}
	for _, c := range clients {
		for _, proof := range []string{
			fmt.Sprintf("token_sha256: %x", sha256.Sum256([]byte(c.name))), "certificate: " + c.name,
			fmt.Sprintf("oidc: {issuer: %q, audience: varve, claims: {sub: %s}}", issuer.URL, c.name),
		} {
			fmt.Fprintf(&file, "- {name: %s, %s, %s}\n", c.name, c.permissions, proof)
		}
		jwts[c.name] = issuer.Sign(map[string]any{"sub": c.name})
	}
	jwts["stranger"] = issuer.Sign(map[string]any{"sub": "stranger"})
	s, _ := startServer(t, "--storage.path="+t.TempDir(), "--auth.credentials-file="+writeConfig(t, file.String()),
		// Run as a cluster of one, so that the /cluster routes exist.
		"--replication-factor=1", "--shutdown-delay=0s",
		"--gossip.fast", "--gossip.listen-address=127.0.0.1:0", "--grpc.listen-address=127.0.0.1:0")

	const reached = http.StatusTeapot
	routes := s.routes()
	for i := range routes { // The real handlers would make the server leave the cluster, among other things.
		routes[i].handler = http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(reached) })
	}
	router := newRouter(s.guard, routes)
	for kind, identify := range map[string]func(r *http.Request, name string){
		"bearer": func(r *http.Request, name string) { r.Header.Set("Authorization", "Bearer "+name) },
		"basic":  func(r *http.Request, name string) { r.SetBasicAuth(name, name) },
		"JWT":    func(r *http.Request, name string) { r.Header.Set("Authorization", "Bearer "+jwts[name]) },
		"certificate": func(r *http.Request, name string) {
			cert := &x509.Certificate{DNSNames: []string{name}, NotAfter: time.Now().Add(time.Hour)}
			r.TLS = &tls.ConnectionState{VerifiedChains: [][]*x509.Certificate{{cert}}}
		},
	} {
		for _, route := range routes {
			allowed := allowedClients(route.pattern)
			for _, method := range []string{http.MethodGet, http.MethodPost, http.MethodDelete} {
				check := func(name, header string, denied ...int) {
					r := httptest.NewRequest(method, strings.TrimSuffix(route.pattern, "{$}"), nil)
					if name != "" {
						identify(r, name)
					}
					if header != "" {
						r.Header.Set(tenant.Header, header)
					}
					w := httptest.NewRecorder()
					router.ServeHTTP(w, r)
					want := denied
					if allowed == "everyone" || slices.Contains(strings.Fields(allowed), name) {
						want = []int{reached}
					}
					if !slices.Contains(want, w.Code) {
						t.Fatalf("%s %s as %s %q: got %d, want %v; allowed: %s",
							method, route.pattern, kind, name, w.Code, want, allowed)
					}
				}
				check("", "a", 401)
				check("stranger", "a", 401)
				for _, c := range clients {
					// A route for one tenant may reject several as a bad request.
					if strings.Contains(c.header, "|") {
						check(c.name, c.header, 400, 403)
					} else {
						check(c.name, c.header, 403)
					}
				}
			}
		}
	}

	// Every endpoint that Prometheus' API describes is in the table, and the real handlers are guarded.
	_, spec := s.send(t, "GET", "/api/v1/openapi.yaml", "Authorization", "Bearer reader")
	paths := regexp.MustCompile(`(?m)^ +(/[a-z_/{}0-9]+):$`).FindAllStringSubmatch(spec, -1)
	// A loose bound, in case the pattern stops matching the layout of the document.
	require.Greater(t, len(paths), 25)
	for _, prefix := range []string{"", "/prometheus"} {
		for _, path := range paths {
			status, _ := s.send(t, "POST", prefix+"/api/v1"+path[1])
			if strings.HasSuffix(path[1], "_cost") { // Varve does not serve these.
				require.Equal(t, 404, status, path[1])
			} else {
				require.Equal(t, 401, status, path[1])
			}
		}
	}

	// No other spelling of a path gets a reader past the guard.
	for _, path := range []string{
		"/api/v1/nosuch", "/prometheus/metrics", "/prometheus/cluster",
		"/prometheus/prometheus/api/v1/status/runtimeinfo", "/api/v1/status%2Fruntimeinfo",
		"/api/v1/label/..%2Fstatus%2Fruntimeinfo%3F/values", "/api/v1/labels/../status/runtimeinfo",
		"/api/v1//status/runtimeinfo", "/api/v1/status/runtimeinfo/", "/-/ready/../../metrics",
		"/-/ready/%2e%2e/%2e%2e/metrics",
	} {
		status, body := s.send(t, "GET", path, "Authorization", "Bearer reader")
		require.Contains(t, []int{403, 404}, status, "%s: %s", path, body)
	}
	status, body := s.send(t, "GET", "/api/v1/admin/active_queries", "Authorization", "Bearer operator")
	require.Equal(t, 200, status, body)
}

// send makes a request without a body. header holds pairs of names and values.
func (s *server) send(t *testing.T, method, path string, header ...string) (int, string) {
	t.Helper()
	req, err := http.NewRequestWithContext(t.Context(), method, "http://"+s.listener.Addr().String()+path, nil)
	require.NoError(t, err)
	for ; len(header) > 0; header = header[2:] {
		req.Header.Set(header[0], header[1])
	}
	req.Host = req.Header.Get("Host")
	resp, err := http.DefaultClient.Do(req)
	require.NoError(t, err)
	defer resp.Body.Close()
	require.Empty(t, resp.Header.Get("Access-Control-Allow-Origin"))
	text, err := io.ReadAll(resp.Body)
	require.NoError(t, err)
	return resp.StatusCode, string(text)
}

func TestAuditLogHasBodyParameters(t *testing.T) {
	t.Parallel()
	s, _ := startServer(t, "--storage.path="+t.TempDir(), "--web.enable-admin-api")
	s.waitReady(t, 200, "ready")
	var log strings.Builder
	guard, err := auth.NewGuard(auth.Config{
		AnonymousScopes: auth.AllScopes(), DefaultTenant: "a", Logger: slog.New(slog.NewTextHandler(&log, nil)),
	})
	require.NoError(t, err)
	for _, prefix := range []string{"", "/prometheus"} {
		log.Reset()
		r := httptest.NewRequest("POST", prefix+"/api/v1/admin/tsdb/delete_series", strings.NewReader("match[]=doomed"))
		r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
		newRouter(guard, s.routes()).ServeHTTP(httptest.NewRecorder(), r)
		require.Contains(t, log.String(), "doomed", prefix)
	}
}

func TestDefaultsAreSafe(t *testing.T) {
	t.Parallel()
	for _, address := range []string{":0", "0.0.0.0:0", "[::]:0", "example.com:0"} {
		_, err := execute(t, "serve", "--web.listen-address="+address, "--storage.path="+t.TempDir())
		require.ErrorContains(t, err, "is not a loopback address")
	}

	s, _ := startServer(t, "--storage.path="+t.TempDir(), "--web.enable-admin-api")
	s.waitReady(t, 200, "ready")
	s.writeSample(t)
	const deletion = "/api/v1/admin/tsdb/delete_series?match[]=x"
	for _, c := range []struct {
		name, method, path string
		header             []string
		want               int
	}{
		// send checks that no response has CORS headers, so the foreign page cannot see what it has read.
		{"foreign read", "GET", "/api/v1/labels", []string{"Origin", "https://evil.example"}, 200},
		{"Docker host", "GET", "/api/v1/labels", []string{"Host", "host.docker.internal:9433"}, 200},
		{"DNS rebinding", "GET", "/api/v1/labels", []string{"Host", "rebound.example:9433"}, 403},
		{"foreign deletion", "POST", deletion, []string{"Origin", "https://evil.example"}, 403},
		{"cross-site deletion", "POST", "/prometheus" + deletion, []string{"Sec-Fetch-Site", "cross-site"}, 403},
		{"deletion by GET", "GET", deletion, nil, 405},
		{"reload by GET", "GET", "/-/reload", nil, 405},
		{"deletion for an unknown tenant", "POST", deletion, []string{tenant.Header, "new"}, 400},
		{"huge header", "GET", "/api/v1/labels", []string{"Authorization", strings.Repeat("x", 200<<10)}, 431},
	} {
		t.Run(c.name, func(t *testing.T) {
			status, body := s.send(t, c.method, c.path, c.header...)
			require.Equal(t, c.want, status, body)
		})
	}
	tenants, err := catalog.New(s.bucket).Tenants(t.Context())
	require.NoError(t, err)
	require.Empty(t, tenants, "nothing was deleted, so the bucket has no tombstones")
	status, body := s.send(t, "POST", deletion)
	require.Less(t, status, 300, body)
}

func TestTokenCreate(t *testing.T) {
	file := filepath.Join(t.TempDir(), "credentials.yaml")
	create := func(args ...string) (string, error) {
		return execute(t, append([]string{"token", "create", "--file=" + file, "--name=grafana"}, args...)...)
	}
	first, err := create("--tenant=*", "--scope=read,metrics", "--expires-in=90d")
	require.NoError(t, err)
	s, _ := startServer(t, "--storage.path="+t.TempDir(), "--auth.credentials-file="+file)
	s.waitReady(t, 200, "ready")
	second, err := create("--tenant=a", "--scope=read")
	require.NoError(t, err)
	for args, want := range map[string]string{
		"--scope=root":                     "unknown scope",
		"--scope=admin --matchers=up":      "only the read scope",
		`--scope=read --matchers={a!="b"}`: `as in a=~"a|b"`,
		"--scope=read --matchers=":         "--matchers is empty",
		"--scope=read --expires-in=-1h":    "negative",
	} {
		out, err := create(append(strings.Fields(args), "--tenant=a")...)
		require.ErrorContains(t, err, want)
		require.Empty(t, out)
	}
	content, err := os.ReadFile(file)
	require.NoError(t, err)
	require.NoError(t, auth.ValidateCredentials(content))
	// Tokens start with this prefix. The file must have only their hashes.
	require.NotContains(t, string(content), "varve_")
	require.Equal(t, 2, strings.Count(string(content), "name:"))
	require.Equal(t, 1, strings.Count(string(content), "expires:"))
	require.NoError(t, s.reloader.Reload(true))

	query := func(args ...string) error {
		_, err := execute(t, append([]string{"query", "--url=http://" + s.listener.Addr().String(), "1"}, args...)...)
		return err
	}
	t.Setenv("VARVE_TOKEN", "")
	require.ErrorContains(t, query(), "requires a credential with the read scope")
	t.Setenv("VARVE_TOKEN", first)
	require.NoError(t, query("--tenant=b"))
	require.NoError(t, query("--token-file="+writeConfig(t, second)))
	require.ErrorContains(t, query("--token-file="+writeConfig(t, second), "--tenant=b"), `no access to tenant "b"`)
}

func TestOpenAPILeadsToGPUEndpoints(t *testing.T) {
	t.Parallel()
	s, _ := startServer(t, "--storage.path="+t.TempDir())
	s.waitReady(t, 200, "ready")
	isAboutGPUs := regexp.MustCompile(`^/api/v1(.*/(?:gpu|capacity|billing)\b.*)`)
	for _, version := range []string{"3.1", "3.2"} {
		_, text := s.send(t, "GET", "/api/v1/openapi.yaml?openapi_version="+version)
		var spec struct {
			Paths map[string]any
			Link  struct{ URL, Description string } `yaml:"externalDocs"`
		}
		require.NoError(t, yaml.Unmarshal([]byte(text), &spec))
		require.Contains(t, spec.Paths, "/query")
		status, page := s.send(t, "GET", spec.Link.URL)
		require.Equal(t, 200, status, page)

		var endpoints []string
		for _, r := range s.routes() {
			if m := isAboutGPUs.FindStringSubmatch(r.pattern); m != nil {
				endpoints = append(endpoints, m[1])
				require.Contains(t, page, r.pattern+"`")
			}
		}
		require.NotEmpty(t, endpoints)
		require.ElementsMatch(t, endpoints, regexp.MustCompile(`/[a-z/]+`).FindAllString(spec.Link.Description, -1))
	}
}
