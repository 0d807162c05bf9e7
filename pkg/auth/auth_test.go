package auth_test

import (
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.yaml.in/yaml/v3"

	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/auth/authtest"
	"github.com/varvedb/varve/pkg/tenant"
)

// fixture is a guard with a manual clock, in front of a handler that responds with the principal and the tenants.
// The clock starts at Unix time 2e9, which is 2033-05-18T03:33:20Z.
type fixture struct {
	*auth.Guard
	now    time.Time
	log    strings.Builder
	policy auth.Policy
}

func newFixture(t testing.TB, cfg auth.Config, credentials string) *fixture {
	f := &fixture{now: time.Unix(2e9, 0), policy: auth.Policy{Scope: auth.Read, Tenancy: auth.ManyTenants}}
	cfg.Now = func() time.Time { return f.now }
	// The level is Error, to show that audit records are written whatever the level.
	cfg.Logger = slog.New(slog.NewTextHandler(&f.log, &slog.HandlerOptions{Level: slog.LevelError}))
	var err error
	f.Guard, err = auth.NewGuard(cfg)
	require.NoError(t, err)
	if credentials != "" {
		require.NoError(t, f.Load([]byte(credentials)))
	}
	return f
}

// serve sends r with additional headers, given as alternating names and values.
func (f *fixture) serve(r *http.Request, header ...string) *httptest.ResponseRecorder {
	for ; len(header) > 0; header = header[2:] {
		r.Header.Add(header[0], header[1])
	}
	w := httptest.NewRecorder()
	f.Protect(f.policy, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_ = r.ParseForm()
		fmt.Fprint(w, auth.FromContext(r.Context()).Name, tenant.AllFromContext(r.Context()))
	})).ServeHTTP(w, r)
	return w
}

// outcome returns the body of a successful response, or else the status code.
func outcome(w *httptest.ResponseRecorder) string {
	if w.Code == http.StatusOK {
		return w.Body.String()
	}
	return fmt.Sprint(w.Code)
}

func (f *fixture) get(header ...string) string {
	return outcome(f.serve(httptest.NewRequest(http.MethodGet, "/", nil), header...))
}

func (f *fixture) bearer(token string, header ...string) string {
	return f.get(append(header, "Authorization", "Bearer "+token)...)
}

// entry returns a credential whose token is "secret-" and its name.
func entry(name, fields string) string {
	return fmt.Sprintf("- {name: %s, %s, token_sha256: %x}\n", name, fields, sha256.Sum256([]byte("secret-"+name)))
}

func basic(userPassword string) string {
	return "Basic " + base64.StdEncoding.EncodeToString([]byte(userPassword))
}

const readA = "tenants: [a], scopes: [read]"

func TestTokens(t *testing.T) {
	f := newFixture(t, auth.Config{}, entry("x", readA)+entry("old", readA+", expires: 2033-05-18T04:00:00Z"))
	for _, c := range []struct{ name, header, want string }{
		{"bearer token", "Bearer secret-x", "x[a]"},
		{"lower-case scheme", "bearer secret-x", "x[a]"},
		{"basic authentication", basic("x:secret-x"), "x[a]"},
		{"about to expire", "Bearer secret-old", "old[a]"},
		{"no header", "", "401"},
		{"no token", "Bearer", "401"},
		{"unknown token", "Bearer secret-y", "401"},
		{"no scheme", "secret-x", "401"},
		{"unknown scheme", "Digest secret-x", "401"},
		{"wrong user", basic("old:secret-x"), "401"},
		{"no password", basic("x:"), "401"},
		{"no user or password", basic(":"), "401"},
		{"invalid base64", "Basic !", "401"},
		{"hash as token", fmt.Sprintf("Bearer %x", sha256.Sum256([]byte("secret-x"))), "401"},
	} {
		t.Run(c.name, func(t *testing.T) {
			require.Equal(t, c.want, f.get("Authorization", c.header))
		})
	}

	f.now = f.now.Add(time.Hour)
	require.Equal(t, "401", f.bearer("secret-old"))
	require.NotContains(t, f.log.String(), "secret-")

	// A file with an invalid entry changes nothing.
	require.Error(t, f.Load([]byte(entry("y", readA)+"- name: z")))
	require.Equal(t, "x[a]", f.bearer("secret-x"))
	require.Equal(t, "401", f.bearer("secret-y"))
	require.NoError(t, f.Load([]byte(entry("y", readA))))
	require.Equal(t, "401", f.bearer("secret-x"))
	require.Equal(t, "y[a]", f.bearer("secret-y"))
	require.NoError(t, f.Load([]byte("# None.\n")))
	require.Equal(t, "401", f.bearer("secret-y"))

	f = newFixture(t, auth.Config{AnonymousScopes: auth.AllScopes()}, "")
	f.policy = auth.Policy{}
	require.Equal(t, "401", f.get(), "the zero policy denies everyone")
}

func TestTenants(t *testing.T) {
	file := entry("one", readA) + entry("two", "tenants: [a, b], scopes: [read]") +
		entry("all", `tenants: ["*"], scopes: [read]`)
	f := newFixture(t, auth.Config{DefaultTenant: "default"}, file)
	// Without a header, a credential implies its only tenant, or else the default one, to which "two" has no access.
	// ".." and "*" are invalid tenant names, which gives 400 before access is checked.
	for name, wants := range map[string][]string{ // Without a header, and then with each of those below.
		"one": {"one[a]", "one[a]", "403", "403", "400", "400"},
		"two": {"400", "two[a]", "two[b]", "two[a b]", "400", "400"},
		"all": {"all[default]", "all[a]", "all[b]", "all[a b]", "400", "400"},
	} {
		got := []string{f.bearer("secret-" + name)}
		for _, header := range []string{"a", "b", "b|a", "a|..", "*"} {
			got = append(got, f.bearer("secret-"+name, tenant.Header, header))
		}
		require.Equal(t, wants, got, name)
	}
	f = newFixture(t, auth.Config{}, file)
	require.Equal(t, "one[a]", f.bearer("secret-one"))
	require.Equal(t, "400", f.bearer("secret-all"))
}

// Without credentials, the guard ignores the Authorization header, which may be meant for a gateway in front of it.
func TestGateway(t *testing.T) {
	f := newFixture(t, auth.Config{AnonymousScopes: []auth.Scope{auth.Read}}, "")
	require.Equal(t, "[b]", f.bearer("meant for the gateway", tenant.Header, "b"))
	require.NoError(t, f.Load([]byte(entry("x", readA))))
	require.Equal(t, "[b]", f.get(tenant.Header, "b"))
	require.Equal(t, "401", f.bearer("revoked", tenant.Header, "b"), "a wrong token is not anonymous")
	f.policy.Scope = auth.Admin
	require.Equal(t, "401", f.get(tenant.Header, "b"))
}

func TestCertificates(t *testing.T) {
	f := newFixture(t, auth.Config{}, entry("x", readA)+"- {name: c, "+readA+", certificate: 'spiffe://example/c'}")
	get := func(path string, verified bool, header ...string) string {
		uri := &url.URL{Scheme: "spiffe", Host: "example", Path: path}
		cert := &x509.Certificate{URIs: []*url.URL{uri}, NotAfter: time.Unix(2e9, 1)}
		r := httptest.NewRequest(http.MethodGet, "/", nil)
		r.TLS = &tls.ConnectionState{PeerCertificates: []*x509.Certificate{cert}}
		if verified {
			r.TLS.VerifiedChains = [][]*x509.Certificate{{cert}}
		}
		return outcome(f.serve(r, header...))
	}
	require.Equal(t, "c[a]", get("/c", true))
	require.Equal(t, "401", get("/c", false))
	require.Equal(t, "401", get("/cc", true))
	require.Equal(t, "x[a]", get("/c", true, "Authorization", "Bearer secret-x"))
	require.Equal(t, "401", get("/c", true, "Authorization", "Bearer wrong"))
	f.now = f.now.Add(time.Second)
	// The certificate has now expired.
	require.Equal(t, "401", get("/c", true))
}

// Several entries accept the same certificate or JWT. If the first has expired, only one of the same name may take its
// place. Otherwise, an expiry could widen a client's access.
func TestExpiredEntries(t *testing.T) {
	issuer := authtest.NewIssuer(t)
	oidc := fmt.Sprintf("oidc: {issuer: %q, audience: varve, claims: {groups: x}}", issuer.URL)
	for _, c := range []struct {
		name, proof string
		renewed     bool
		want        string
	}{
		{"certificate does not fall back to another name", "certificate: c", false, "401"},
		{"certificate is renewed", "certificate: c", true, "x[a]"},
		{"JWT does not fall back to another name", oidc, false, "401"},
		{"JWT is renewed", oidc, true, "x:alice[a]"},
	} {
		t.Run(c.name, func(t *testing.T) {
			line := func(fields string) string { return fmt.Sprintf("- {%s, %s, %s}\n", fields, readA, c.proof) }
			file := line("name: x, expires: 2020-01-01T00:00:00Z") + line("name: wider")
			if c.renewed {
				file += line("name: x")
			}

			r := httptest.NewRequest(http.MethodGet, "/", nil)
			cert := &x509.Certificate{DNSNames: []string{"c"}, NotAfter: time.Unix(3e9, 0)}
			r.TLS = &tls.ConnectionState{VerifiedChains: [][]*x509.Certificate{{cert}}}
			if c.proof == oidc {
				r.Header.Set("Authorization", "Bearer "+issuer.Sign(claims{"groups": "x"}))
			}
			require.Equal(t, c.want, outcome(newFixture(t, auth.Config{}, file).serve(r)), file)
		})
	}
}

// An entry whose matchers exclude is refused however its client authenticates, and no other entry takes its place.
func TestMatchersMustListWhatIsPermitted(t *testing.T) {
	issuer := authtest.NewIssuer(t)
	oidc := fmt.Sprintf("oidc: {issuer: %q, audience: varve, claims: {groups: x}}", issuer.URL)
	for selector, refused := range map[string]string{
		`{namespace!="secret"}`:      `namespace!="secret"`,
		`{Hostname!="n1"}`:           `Hostname!="n1"`,
		`{team!=""}`:                 `team!=""`,
		`{node!~"n1|"}`:              `node!~"n1|"`,
		`{namespace=~"a|"}`:          `namespace=~"a|"`,
		`{namespace=~"(a)?"}`:        `namespace=~"(a)?"`,
		`{namespace=""}`:             `namespace=""`,
		`{team="a", user!="ann"}`:    `user!="ann"`,
		`up{team="a", rack=~".*"}`:   `rack=~".*"`,
		`{team="a"}`:                 "",
		`up{team=~"a|b", gpu=~".+"}`: "",
	} {
		t.Run(selector, func(t *testing.T) {
			fields := fmt.Sprintf("%s, matchers: '%s'", readA, selector)
			file := entry("token", fields) + entry("other", readA)
			for _, proof := range []string{"certificate: c", oidc} {
				file += fmt.Sprintf("- {name: x, %s, %s}\n- {name: wider, %s, %[2]s}\n", fields, proof, readA)
			}
			f := newFixture(t, auth.Config{AnonymousScopes: []auth.Scope{auth.Read}}, file)
			f.policy.Matchers = true
			request := func() *http.Request { return httptest.NewRequest(http.MethodGet, "/", nil) }
			withCertificate := request()
			cert := &x509.Certificate{DNSNames: []string{"c"}, NotAfter: time.Unix(3e9, 0)}
			withCertificate.TLS = &tls.ConnectionState{VerifiedChains: [][]*x509.Certificate{{cert}}}
			jwt := "Bearer " + issuer.Sign(claims{"groups": "x"})
			for proof, w := range map[string]*httptest.ResponseRecorder{
				"token":       f.serve(request(), "Authorization", "Bearer secret-token"),
				"password":    f.serve(request(), "Authorization", basic("token:secret-token")),
				"certificate": f.serve(withCertificate),
				"JWT":         f.serve(request(), "Authorization", jwt),
				"cached JWT":  f.serve(request(), "Authorization", jwt),
			} {
				if refused == "" {
					require.Equal(t, http.StatusOK, w.Code, proof)
					continue
				}
				require.Equal(t, http.StatusForbidden, w.Code, proof)
				require.Contains(t, w.Body.String(), "list the values that the credential may see", proof)
			}
			require.Equal(t, "other[a]", f.bearer("secret-other"))

			err := auth.ValidateCredentials([]byte(file))
			if refused == "" {
				require.NoError(t, err)
				return
			}
			for _, place := range []string{`1: credential "token"`, `3: credential "x"`, `5: credential "x"`} {
				require.ErrorContains(t, err, "line "+place+": matchers: "+refused)
			}
		})
	}
}

type claims = map[string]any

func oidcEntry(name, issuer string) string {
	return fmt.Sprintf("- {name: %s, %s, oidc: {issuer: %q, audience: varve, claims: {groups: %[1]s}}}\n",
		name, readA, issuer)
}

func TestJWTClaims(t *testing.T) {
	issuer, other := authtest.NewIssuer(t), authtest.NewIssuer(t)
	f := newFixture(t, auth.Config{}, oidcEntry("x", issuer.URL)+oidcEntry("y", issuer.URL)+oidcEntry("z", other.URL))
	valid := strings.Split(issuer.Sign(claims{"groups": "x"}), ".")
	altered := strings.Split(issuer.Sign(claims{"groups": "y"}), ".")
	encode := func(s string) string { return base64.RawURLEncoding.EncodeToString([]byte(s)) }
	for _, c := range []struct{ name, token, want string }{
		{"string claim", strings.Join(valid, "."), "x:alice[a]"},
		{"first match", issuer.Sign(claims{"groups": []string{"y", "x"}, "aud": []string{"o", "varve"}}), "x:alice[a]"},
		{"second issuer", other.Sign(claims{"groups": "z"}), "z:alice[a]"},
		{"no group", issuer.Sign(claims{}), "401"},
		{"nested group", issuer.Sign(claims{"groups": []any{claims{"x": "x"}}}), "401"},
		{"foreign group", other.Sign(claims{"groups": "x"}), "401"},
		{"foreign key", other.Sign(claims{"groups": "x", "iss": issuer.URL}), "401"},
		{"unknown issuer", issuer.Sign(claims{"groups": "x", "iss": "https://example.com"}), "401"},
		{"other audience", issuer.Sign(claims{"groups": "x", "aud": "other"}), "401"},
		{"expired", issuer.Sign(claims{"groups": "x", "exp": 2e9 - 100}), "401"},
		{"never expires", issuer.Sign(claims{"groups": "x", "exp": nil}), "401"},
		{"not yet valid", issuer.Sign(claims{"groups": "x", "nbf": 2e9 + 100}), "401"},
		{"oversized", issuer.Sign(claims{"groups": "x", "pad": strings.Repeat("x", 16<<10)}), "401"},
		{"unsigned", encode(`{"alg":"none"}`) + "." + valid[1] + ".", "401"},
		{"symmetric", encode(`{"alg":"HS256"}`) + "." + valid[1] + "." + valid[2], "401"},
		{"altered contents", valid[0] + "." + altered[1] + "." + valid[2], "401"},
	} {
		t.Run(c.name, func(t *testing.T) {
			require.Equal(t, c.want, f.bearer(c.token))
		})
	}

	// A JWT is accepted for a minute after it expires, so this one has 10 s left.
	expiring := issuer.Sign(claims{"groups": "x", "exp": 2e9 - 50}) // Within the allowance for clock skew.
	require.Equal(t, "x:alice[a]", f.bearer(expiring))
	f.now = f.now.Add(11 * time.Second)
	require.Equal(t, "401", f.bearer(expiring), "the cache must not extend a JWT's life")
	require.NoError(t, f.Load([]byte(oidcEntry("y", issuer.URL))))
	require.Equal(t, "401", f.bearer(strings.Join(valid, ".")), "the cache must not outlive a credential")
}

func TestJWTKeys(t *testing.T) {
	issuer, forger := authtest.NewIssuer(t), authtest.NewIssuer(t)
	f := newFixture(t, auth.Config{}, oidcEntry("x", issuer.URL))
	after := func(d time.Duration, token string) string {
		f.now = f.now.Add(d)
		return f.bearer(token)
	}
	first := issuer.Sign(claims{"groups": "x"})
	issuer.Down.Store(true)
	require.Equal(t, "503", after(0, first))
	issuer.Down.Store(false)
	require.Equal(t, "x:alice[a]", after(10*time.Second, first))

	forged := forger.Sign(claims{"groups": "x", "iss": issuer.URL})
	// Fetches are 10 s apart, so only the 100th request causes one.
	for range 99 {
		require.Equal(t, "503", after(time.Second/10, forged), "the key may be newer than the last fetch")
	}
	require.Equal(t, "401", after(time.Second/10, forged))
	// The other two fetches were the failed one and the successful one for the first token.
	require.EqualValues(t, 3, issuer.Fetches.Load(), "unknown keys must not flood the issuer")

	issuer.Down.Store(true)
	require.NoError(t, f.Load([]byte(oidcEntry("x", issuer.URL))))
	require.Equal(t, "x:alice[a]", after(time.Hour, first), "known keys survive an outage and a reload")
	issuer.Down.Store(false)
	issuer.Rotate()
	// Known keys are fetched again when they are 5 minutes old.
	require.Equal(t, "401", after(5*time.Minute, first), "a withdrawn key stops working")
	issuer.Rotate()
	require.Equal(t, "x:alice[a]", after(10*time.Second, issuer.Sign(claims{"groups": "x"})), "a new key is fetched")
}

func TestInvalidCredentials(t *testing.T) {
	const secret = "varve_MARKER"
	for _, c := range []struct{ name, content, want string }{
		{"token key", "  token: " + secret, "line 5: unknown key"},
		{"missing space", "  token_sha256:" + secret, "line "},
		{"token as hash", "  token_sha256: " + secret, `line 2: credential "y": token_sha256 must be`},
		{"token as time", "  expires: " + secret, "invalid"},
		{"no proof", "", "exactly one of"},
		{"two proofs", "  certificate: c\n  token_sha256: a", "exactly one of"},
		{"null matchers", "  matchers:", "line 5: value is missing"},
		{"blank matchers", "  matchers: ''", "line 5: value is missing"},
		{"empty selector", "  matchers: '{}'", "matchers: the selector is empty"},
		{"tenant matcher", `  matchers: '{__tenant_id__!="b"}'`, "not a stored label"},
		{"invalid selector", "  matchers: '{a=}'", "matchers: "},
		{"unquoted selector", `  matchers: {a="b"}`, "line 5: "},
		{"empty entry", "  certificate: c\n-", "value is missing"},
		{"two documents", "  certificate: c\n---\n- name: z", "line 6: multiple YAML documents"},
		{"no claims", "  oidc: {issuer: 'https://i', audience: v}", "claims are required"},
		{"plaintext issuer", "  oidc: {issuer: 'http://i', audience: v, claims: {a: b}}", "must use https"},
		{"empty token", fmt.Sprintf("  token_sha256: %x", sha256.Sum256(nil)), "token_sha256 must be"},
		{"duplicate token", fmt.Sprintf("  token_sha256: %x", sha256.Sum256([]byte("secret-x"))), `"x" has the same token`},
	} {
		t.Run(c.name, func(t *testing.T) {
			file := entry("x", readA) + "- name: y\n  tenants: [a]\n  scopes: [read]\n" + c.content
			err := auth.ValidateCredentials([]byte(file))
			require.ErrorContains(t, err, c.want)
			require.NotContains(t, err.Error(), "varve_")
		})
	}
	for _, c := range []struct{ name, fields, want string }{
		{"no scopes", "tenants: [a]", "are required"},
		{"no tenants", "scopes: [read]", "are required"},
		{"invalid tenant", "tenants: [../a], scopes: [read]", "invalid character"},
		{"unknown scope", "tenants: [a], scopes: [root]", `unknown scope "root"`},
		{"metrics of one tenant", "tenants: [a], scopes: [metrics]", "reveals all tenants"},
		{"admin with matchers", "tenants: [a], scopes: [read, admin], matchers: m", "only the read scope"},
		{"rules with matchers", "tenants: [a], scopes: [read, rules], matchers: m", "only the read scope"},
		{"write with matchers", "tenants: [a], scopes: [write], matchers: m", "only the read scope"},
	} {
		t.Run(c.name, func(t *testing.T) {
			require.ErrorContains(t, auth.ValidateCredentials([]byte(entry("x", c.fields))), c.want)
		})
	}
	require.ErrorContains(t, auth.ValidateCredentials([]byte("\n")), "empty")
}

// The token's hash is marshaled last, so a file that is cut before the matchers has no hash and is invalid.
func TestTruncationCannotLiftRestrictions(t *testing.T) {
	_, hash := auth.NewToken()
	content, err := yaml.Marshal([]auth.Credential{{
		Name: "x", Tenants: []string{"a"}, Scopes: []auth.Scope{auth.Read}, Matchers: `{a="b"}`, TokenSHA256: hash,
	}})
	require.NoError(t, err)
	require.NoError(t, auth.ValidateCredentials(content))
	for n := range len(content) - 2 {
		require.Error(t, auth.ValidateCredentials(content[:n]), "%s", content[:n])
	}
}

// To prevent cross-site request forgery (CSRF), unsafe methods are refused from unknown origins. GET and OPTIONS pass,
// but without the CORS header that would let the page read the response.
func TestOrigins(t *testing.T) {
	const friend, stranger = "https://friend.example", "https://stranger.example"
	f := newFixture(t, auth.Config{AnonymousScopes: auth.AllScopes(), DefaultTenant: "a", Origins: []string{friend}}, "")
	for _, c := range []struct{ method, origin, site, want, allowed string }{
		{"POST", "", "", "[a]", ""},
		{"POST", "http://example.com", "same-origin", "[a]", ""},
		{"POST", friend, "cross-site", "[a]", friend},
		{"POST", stranger, "cross-site", "403", ""},
		{"PUT", stranger, "same-site", "403", ""},
		{"POST", stranger, "", "403", ""},
		{"POST", "null", "", "403", ""},
		{"GET", stranger, "cross-site", "[a]", ""},
		{"OPTIONS", friend, "cross-site", "204", friend},
		{"OPTIONS", stranger, "cross-site", "204", ""},
	} {
		w := f.serve(httptest.NewRequest(c.method, "/", nil), "Origin", c.origin, "Sec-Fetch-Site", c.site)
		require.Equal(t, c.want, outcome(w), c)
		require.Equal(t, c.allowed, w.Header().Get("Access-Control-Allow-Origin"), c)
	}
}

func TestAuditLog(t *testing.T) {
	f := newFixture(t, auth.Config{}, entry("reader", readA)+entry("ops", "tenants: [a], scopes: [admin]"))
	f.policy = auth.Policy{Scope: auth.Admin}
	for range 1000 {
		f.bearer("secret-guess")
	}
	// The guard logs a burst of 20 anonymous denials, and the clock stands still. Known clients have their own
	// allowance, so the reader below is still logged.
	require.Equal(t, 20, strings.Count(f.log.String(), "\n"), "failures must not flood the log")
	for _, name := range []string{"reader", "ops"} {
		f.serve(httptest.NewRequest(http.MethodPost, "/delete?end=1", strings.NewReader("match[]=up")),
			"Authorization", "Bearer secret-"+name, "Content-Type", "application/x-www-form-urlencoded")
	}
	require.Regexp(t, `msg="denied request" credential=reader client=\S+ method=POST path=/delete .*status=403`, &f.log)
	require.Regexp(t, `msg="administrative request" credential=ops .* tenant=a params=.*end.*match.*up.* status=200`,
		&f.log)
	require.NotContains(t, f.log.String(), "secret-")
}

func FuzzHeaders(f *testing.F) {
	issuer := authtest.NewIssuer(f)
	guard := newFixture(f, auth.Config{}, entry("x", readA)+oidcEntry("y", issuer.URL))
	for _, seed := range []string{"Bearer secret-x", basic("x:secret-x"), "Bearer " + issuer.Sign(claims{"groups": "y"})} {
		f.Add(seed, "a|b")
		f.Add(seed, "a")
	}
	f.Fuzz(func(t *testing.T, authorization, tenants string) {
		got := guard.get("Authorization", authorization, tenant.Header, tenants)
		require.Contains(t, []string{"x[a]", "y:alice[a]", "400", "401", "403"}, got)
	})
}

// BenchmarkProtect measures the cost per request, to be compared with the time that a write request takes.
func BenchmarkProtect(b *testing.B) {
	issuer := authtest.NewIssuer(b)
	f := newFixture(b, auth.Config{}, entry("x", readA)+oidcEntry("y", issuer.URL))
	h := f.Protect(f.policy, http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	jwt := issuer.Sign(claims{"groups": "y"})
	for name, header := range map[string]string{
		"token": "Bearer secret-x", "basic": basic("x:secret-x"), "JWT": "Bearer " + jwt,
		"wrong token": "Bearer guess", "forged JWT": "Bearer " + jwt[:len(jwt)-8] + "AAAAAAAA",
	} {
		b.Run(name, func(b *testing.B) {
			r := httptest.NewRequest(http.MethodPost, "/", nil)
			r.Header.Set("Authorization", header)
			for b.Loop() {
				h.ServeHTTP(&httptest.ResponseRecorder{}, r)
			}
		})
	}
}
