package auth_test

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/tenant"
)

func TestPolicies(t *testing.T) {
	f := newFixture(t, auth.Config{}, entry("one", readA)+entry("team", readA+", matchers: m")+
		entry("all", `tenants: ["*"], scopes: [read]`)+
		entry("admin", "tenants: [a], scopes: [admin]")+entry("root", `tenants: ["*"], scopes: [admin]`))
	// want has the outcomes for these credentials, in this order.
	credentials := []string{"one", "team", "all", "admin", "root"}
	for _, c := range []struct {
		name          string
		policy        auth.Policy
		tenants, want string
	}{
		{"one tenant", auth.Policy{}, "a", "one[a] 403 all[a] 403 403"},
		{"too many tenants", auth.Policy{}, "a|b", "403 403 400 403 403"},
		{"enforces matchers", auth.Policy{Matchers: true}, "a", "one[a] team[a] all[a] 403 403"},
		{"all tenants", auth.Policy{Tenancy: auth.AllTenants}, "a", "403 403 all[] 403 403"},
		{"no tenant", auth.Policy{Tenancy: auth.NoTenant}, "b", "one[] 403 all[] 403 403"},
		{"operator", auth.Policy{Operator: true}, "a", "403 403 all[a] 403 403"},
		{"server admins", auth.Policy{AdmitsServerAdmins: true}, "a", "one[a] 403 all[a] 403 root[a]"},
		{"server admins need no tenant", auth.Policy{AdmitsServerAdmins: true}, "", "one[a] 403 400 403 root[]"},
	} {
		t.Run(c.name, func(t *testing.T) {
			f.policy = c.policy
			f.policy.Scope = auth.Read
			var header, got []string
			if c.tenants != "" {
				header = []string{tenant.Header, c.tenants}
			}
			for _, name := range credentials {
				got = append(got, f.bearer("secret-"+name, header...))
			}
			require.Equal(t, c.want, strings.Join(got, " "))
		})
	}
}

func TestOnlyChangesAreAudited(t *testing.T) {
	for _, c := range []struct {
		method  string
		scope   auth.Scope
		audited bool
	}{
		{"POST", auth.Admin, true},
		{"PUT", auth.Rules, true},
		{"DELETE", auth.Silence, true},
		{"GET", auth.Admin, false},
		{"HEAD", auth.Admin, false},
		{"POST", auth.Write, false},
	} {
		t.Run(fmt.Sprint(c.method, " ", c.scope), func(t *testing.T) {
			f := newFixture(t, auth.Config{AnonymousScopes: auth.AllScopes(), DefaultTenant: "a"}, "")
			w := httptest.NewRecorder()
			h := f.Protect(auth.Policy{Scope: c.scope}, http.NotFoundHandler())
			h.ServeHTTP(w, httptest.NewRequest(c.method, "/?id=7", nil))
			require.Equal(t, http.StatusNotFound, w.Code)
			if c.audited {
				require.Regexp(t, `params=.*id.*7.* status=404`, &f.log)
			} else {
				require.Empty(t, f.log.String())
			}
		})
	}
}

func TestLocalOnlyRejectsPublicNames(t *testing.T) {
	for _, c := range []struct {
		name, host string
		localOnly  bool
		want       string
	}{
		{"public name", "evil.example:9433", true, "403"},
		{"public server", "varve.example", false, "[a]"},
		{"single label", "varve:9433", true, "[a]"},
		{"address", "127.0.0.1:9433", true, "[a]"},
		{"subdomain of localhost", "varve.localhost", true, "[a]"},
		{"internal name", "host.docker.internal", true, "[a]"},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := newFixture(t, auth.Config{AnonymousScopes: auth.AllScopes(), DefaultTenant: "a", LocalOnly: c.localOnly}, "")
			r := httptest.NewRequest(http.MethodGet, "http://"+c.host, nil)
			require.Equal(t, "[a]", outcome(f.serve(r)), "a request from within the process is always local")
			fromNetwork := context.WithValue(t.Context(), http.LocalAddrContextKey, &net.TCPAddr{})
			require.Equal(t, c.want, outcome(f.serve(r.WithContext(fromNetwork))))
		})
	}
}

func TestResponseToADenial(t *testing.T) {
	const basicChallenge, bearerChallenge = `Basic realm="Varve"`, `Bearer realm="Varve"`
	asX := func(tenants string) []string {
		return []string{"Authorization", "Bearer secret-x", tenant.Header, tenants}
	}
	for _, c := range []struct {
		name, errorType    string
		header, challenges []string
	}{
		{"anonymous", "unauthorized", nil, []string{basicChallenge, bearerChallenge}},
		{"web UI", "unauthorized", []string{"X-Requested-With", "fetch"}, []string{bearerChallenge}},
		{"other tenant", "forbidden", asX("b"), nil},
		{"invalid tenant", "bad_data", asX(".."), nil},
	} {
		t.Run(c.name, func(t *testing.T) {
			registry := prometheus.NewRegistry()
			f := newFixture(t, auth.Config{Registerer: registry}, entry("x", readA))
			w := f.serve(httptest.NewRequest(http.MethodGet, "/", nil), c.header...)
			require.Equal(t, "application/json", w.Header().Get("Content-Type"))
			require.Equal(t, c.challenges, w.Header().Values("Www-Authenticate"))
			require.Contains(t, w.Body.String(), fmt.Sprintf(`"errorType":%q`, c.errorType))

			metrics, err := registry.Gather()
			require.NoError(t, err)
			require.Len(t, metrics, 1)
			require.EqualValues(t, 1, metrics[0].GetMetric()[0].GetCounter().GetValue())
		})
	}
}

func TestGuardNeedsNoLoggerOrClock(t *testing.T) {
	guard, err := auth.NewGuard(auth.Config{})
	require.NoError(t, err)
	require.Equal(t, "401", (&fixture{Guard: guard}).get())
}

func TestPreflightAllowsWhatClientsSend(t *testing.T) {
	const origin = "https://friend.example"
	f := newFixture(t, auth.Config{Origins: []string{origin}}, "")
	header := f.serve(httptest.NewRequest(http.MethodOptions, "/", nil), "Origin", origin).Header()
	require.Equal(t, "Origin", header.Get("Vary"))
	require.Contains(t, header.Get("Access-Control-Allow-Methods"), "DELETE")
	require.Contains(t, header.Get("Access-Control-Allow-Headers"), tenant.Header)
}

// Each credential has only one fault, so that no other check can reject it.
func TestEachFaultOfACredentialIsRejected(t *testing.T) {
	_, hash := auth.NewToken()
	token := "token_sha256: " + hash
	oidc := func(issuer string) string {
		return fmt.Sprintf("oidc: {issuer: %q, audience: v, claims: {a: b}}", issuer)
	}
	for _, c := range []struct{ name, fields, want string }{
		{"no name", token, "name is required"},
		{"colon in the name", "name: 'a:b', " + token, "colon"},
		{"explicit null", "name: x, matchers: null, " + token, "value is missing"},
		{"short hash", "name: x, token_sha256: abcd", "64 hex digits"},
		{"text after the hash", "name: x, " + token + "z", "64 hex digits"},
		{"token and OIDC", "name: x, " + token + ", " + oidc("https://i"), "exactly one"},
		{"certificate and OIDC", "name: x, certificate: c, " + oidc("https://i"), "exactly one"},
		{"no issuer", "name: x, oidc: {audience: v, claims: {a: b}}", "are required"},
		{"no audience", "name: x, oidc: {issuer: 'https://i', claims: {a: b}}", "are required"},
		{"issuer without a host", "name: x, " + oidc("https:///i"), "must use https"},
		{"issuer with a user", "name: x, " + oidc("https://u@i"), "must use https"},
		{"other scheme on loopback", "name: x, " + oidc("ftp://localhost"), "must use https"},
	} {
		t.Run(c.name, func(t *testing.T) {
			require.ErrorContains(t, auth.ValidateCredentials(fmt.Appendf(nil, "- {%s, %s}", readA, c.fields)), c.want)
		})
	}
}
