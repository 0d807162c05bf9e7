package auth

import (
	"cmp"
	"crypto/sha256"
	"crypto/x509"
	"fmt"
	"log/slog"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"golang.org/x/time/rate"

	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/pkg/invariants"
	"github.com/varvedb/varve/pkg/tenant"
)

// Policy says who may use a route. The zero value denies everyone.
type Policy struct {
	// Public routes need no credential. The other fields are then ignored.
	Public  bool
	Scope   Scope
	Tenancy Tenancy
	// Matchers is set if the route enforces Principal.Matchers, or reveals nothing about series. Other routes deny
	// principals with matchers.
	Matchers bool
	// Departments is set if the route enforces Principal.Department. Other routes deny principals that have one.
	Departments bool
	// Instead tells a principal that is denied for its matchers what to use, such as "query up".
	Instead string
	// Operator requires AnyTenant even of a route that concerns one tenant.
	Operator bool
	// AdmitsServerAdmins also admits principals for which IsServerAdmin is true. They need neither Scope nor a tenant, so
	// their requests have only the tenants that they name.
	AdmitsServerAdmins bool
}

// IsAdministrative reports whether a request to the route may change rules, silences, stored data or the server.
func (p Policy) IsAdministrative(r *http.Request) bool {
	canChange := p.Scope == Admin || p.Scope == Rules || p.Scope == Silence
	return canChange && r.Method != http.MethodGet && r.Method != http.MethodHead
}

// Tenancy says which tenants a route accesses.
type Tenancy int

// Tenancies.
const (
	OneTenant   Tenancy = iota
	ManyTenants         // One or more, separated by "|" in the header.
	AllTenants          // The route concerns the whole server, so the principal needs AnyTenant.
	NoTenant            // The route reveals nothing about any tenant.
)

// Config configures a Guard.
type Config struct {
	// AnonymousScopes are granted on all tenants to requests without credentials.
	AnonymousScopes []Scope
	// LocalOnly rejects requests that are addressed to a public DNS name. It protects a server that relies on listening
	// on loopback from web pages that point their own name at 127.0.0.1 (DNS rebinding).
	LocalOnly bool
	// DefaultTenant is used if neither the request nor its credential determines the tenant. It may be empty.
	DefaultTenant string
	// Origins are the web origins, such as https://example.com, whose pages may use the API.
	Origins []string

	Logger     *slog.Logger          // Receives the audit log. Nil discards it.
	Registerer prometheus.Registerer // May be nil.
	Now        func() time.Time      // Nil means time.Now.
}

// Guard is the middleware that enforces policies.
type Guard struct {
	cfg         Config
	anonymous   *Principal
	crossOrigin *http.CrossOriginProtection
	credentials atomic.Pointer[credentials] // Nil without a credentials file.

	denied *prometheus.CounterVec
	// These limit the logging of denials. They are separate so that strangers cannot hide what known clients attempt.
	logAnonymous, logKnown *rate.Limiter
}

// NewGuard returns a guard that knows no credentials until Load is called. Until then, it ignores those that clients
// send, because they may be meant for a gateway.
func NewGuard(cfg Config) (*Guard, error) {
	if err := validateScopes(cfg.AnonymousScopes); err != nil {
		return nil, fmt.Errorf("anonymous scopes: %w", err)
	}
	if err := tenant.Validate(cmp.Or(cfg.DefaultTenant, tenant.Default)); err != nil {
		return nil, fmt.Errorf("default tenant: %w", err)
	}
	cfg.Logger = cmp.Or(cfg.Logger, slog.New(slog.DiscardHandler))
	if cfg.Now == nil {
		cfg.Now = time.Now
	}
	g := &Guard{
		cfg:         cfg,
		anonymous:   &Principal{Tenants: []string{AnyTenant}, Scopes: cfg.AnonymousScopes},
		crossOrigin: http.NewCrossOriginProtection(),
		denied: promauto.With(cfg.Registerer).NewCounterVec(prometheus.CounterOpts{
			Name: "varve_auth_denied_requests_total",
			Help: "HTTP requests that were denied because of their credential, tenant or origin, by status code.",
		}, []string{"code"}),
		logAnonymous: rate.NewLimiter(1, 20),
		logKnown:     rate.NewLimiter(10, 200),
	}
	for _, origin := range cfg.Origins {
		if err := g.crossOrigin.AddTrustedOrigin(origin); err != nil {
			return nil, fmt.Errorf("CORS origin: %w", err)
		}
	}
	return g, nil
}

// Load replaces the credentials with those in the content of a credentials file. On error, they stay unchanged. It must
// not be called concurrently with itself.
func (g *Guard) Load(content []byte) error {
	next, err := parseCredentials(content)
	if err != nil {
		return err
	}
	if previous := g.credentials.Load(); previous != nil {
		for url, fresh := range next.issuers { // Keep the keys, in case the issuer is down.
			next.issuers[url] = cmp.Or(previous.issuers[url], fresh)
		}
	}
	g.credentials.Store(next)
	return nil
}

// Protect returns a handler that passes to h only the requests that the policy allows, with their principal and their
// tenants in the context.
func (g *Guard) Protect(policy Policy, h http.Handler) http.Handler {
	if policy.Public {
		return h
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		g.setCORSHeaders(w.Header(), r)
		if r.Method == http.MethodOptions { // Browsers send preflight requests without credentials.
			w.WriteHeader(http.StatusNoContent)
			return
		}
		p, tenants, err := g.check(policy, r)
		if err != nil {
			g.reject(w, r, p, err)
			return
		}
		r = r.WithContext(tenant.NewContext(NewContext(r.Context(), p), tenants...))
		if policy.IsAdministrative(r) {
			g.serveAudited(w, r, h)
		} else {
			h.ServeHTTP(w, r)
		}
	})
}

// check decides on a request. It returns the principal even with an error.
func (g *Guard) check(policy Policy, r *http.Request) (p *Principal, tenants []string, err error) {
	if err := g.checkOrigin(r); err != nil {
		return g.anonymous, nil, err
	}
	if p, err = g.authenticate(r); err != nil {
		return g.anonymous, nil, err
	}
	if invariants.Enabled {
		p.checkScopes()
	}
	if err := tenant.CheckMatchers(p.Matchers); err != nil {
		return p, nil, httpapi.Forbidden.Errorf("credential %q: %v", p.Name, err)
	}

	hasScope := p.HasScope(policy.Scope)
	switch {
	case p.Department != "" && !policy.Departments:
		err = httpapi.Forbidden.Errorf("credential %q is for a department, so it can read only capacity reports and runs",
			p.Name)
	// This case skips the check of matchers, but Load allows those only on credentials with just the read scope.
	case policy.AdmitsServerAdmins && p.IsServerAdmin():
		if r.Header.Get(tenant.Header) != "" {
			tenants, err = g.resolveTenants(policy, p, r)
		}
	case !hasScope && p == g.anonymous:
		err = httpapi.Unauthorized.Errorf("this endpoint requires a credential with the %s scope", policy.Scope)
	case !hasScope:
		err = httpapi.Forbidden.Errorf("credential %q lacks the %s scope", p.Name, policy.Scope)
	case len(p.Matchers) > 0 && !policy.Matchers:
		err = httpapi.Forbidden.Errorf("this endpoint cannot enforce the label matchers of credential %q; %s instead",
			p.Name, cmp.Or(policy.Instead, "use a credential without matchers"))
	case policy.Tenancy == AllTenants && !p.HasTenant(AnyTenant):
		err = httpapi.Forbidden.Errorf("this endpoint concerns all tenants, but credential %q has only some", p.Name)
	case policy.Operator && !p.HasTenant(AnyTenant):
		err = httpapi.Forbidden.Errorf("this endpoint needs a credential for all tenants, but %q has only some", p.Name)
	case policy.Tenancy == OneTenant || policy.Tenancy == ManyTenants:
		tenants, err = g.resolveTenants(policy, p, r)
	}
	return p, tenants, err
}

var errInvalidToken = httpapi.Unauthorized.Errorf("invalid credentials")

// authenticate identifies the client by its Authorization header, or else by its certificate.
func (g *Guard) authenticate(r *http.Request) (*Principal, error) {
	all := g.credentials.Load()
	if all == nil {
		return g.anonymous, nil
	}
	now := g.cfg.Now()
	var found *grant
	if header := r.Header.Get("Authorization"); header != "" {
		var err error
		if found, err = g.findToken(all, header, r, now); err != nil {
			return nil, err
		}
	} else if r.TLS != nil && len(r.TLS.VerifiedChains) > 0 {
		found = all.findCertificate(r.TLS.VerifiedChains[0][0], now)
	}
	switch {
	case found == nil:
		return g.anonymous, nil
	case found.expired(now):
		return nil, httpapi.Unauthorized.Errorf("credential %q has expired", found.Name)
	}
	return &found.Principal, nil
}

// withoutBOM removes the byte order mark that Prometheus or a shell copies from a token's file into the request.
func withoutBOM(token string) string { return strings.TrimPrefix(token, "\ufeff") }

// findToken looks up a bearer token, or a password with the credential's name as the user name.
func (g *Guard) findToken(all *credentials, header string, r *http.Request, now time.Time) (*grant, error) {
	scheme, token, _ := strings.Cut(header, " ")
	if !strings.EqualFold(scheme, "Bearer") {
		// Any other scheme yields an empty password, which matches nothing, because Load rejects the hash of an empty
		// token.
		user, password, _ := r.BasicAuth()
		if found := all.tokens[sha256.Sum256([]byte(withoutBOM(password)))]; found != nil && found.Name == user {
			return found, nil
		}
		return nil, errInvalidToken
	}
	token = withoutBOM(token)
	// The duration of a lookup can reveal something about a hash, but that does not help in guessing the token.
	hash := sha256.Sum256([]byte(token))
	if found := all.tokens[hash]; found != nil {
		return found, nil
	}
	// Load replaces this cache along with the credentials, so a cached JWT does not outlive its credential.
	if found, ok := all.verified.Get(hash); ok && !found.expired(now) {
		return found, nil
	}
	found, err := all.verifyJWT(token, now, g.cfg.Logger)
	if err != nil {
		return nil, err
	}
	all.verified.Put(hash, found, 1) // This cache counts entries, not bytes.
	return found, nil
}

// findCertificate returns the grant of the first credential that names a verified client certificate, or nil.
func (all *credentials) findCertificate(cert *x509.Certificate, now time.Time) *grant {
	if now.After(cert.NotAfter) { // A connection can outlive its certificate.
		return nil
	}
	names := slices.Concat(cert.DNSNames, cert.EmailAddresses, []string{cert.Subject.CommonName})
	for _, uri := range cert.URIs {
		names = append(names, uri.String())
	}
	var found *grant
	for _, c := range all.certificates {
		if slices.Contains(names, c.name) {
			// The first match applies, unless it has expired and a later credential has the same name.
			found = found.orRenewal(c.grant, now)
		}
	}
	return found
}

// resolveTenants returns the tenants that the request names, or else the one that its principal implies.
func (g *Guard) resolveTenants(policy Policy, p *Principal, r *http.Request) ([]string, error) {
	names, err := tenant.FromHeader(r.Header)
	if err != nil {
		return nil, httpapi.BadData.Errorf("header %s: %v", tenant.Header, err)
	}
	if len(names) == 0 {
		return g.impliedTenant(p)
	}
	for _, name := range names {
		if !p.HasTenant(name) {
			return nil, httpapi.Forbidden.Errorf("credential %q has no access to tenant %q", p.Name, name)
		}
	}
	if len(names) > 1 && policy.Tenancy != ManyTenants {
		return nil, httpapi.BadData.Errorf("header %s: this endpoint accepts only one tenant", tenant.Header)
	}
	return names, nil
}

// impliedTenant returns the tenant of a request that names none: the principal's only one, or else the default.
func (g *Guard) impliedTenant(p *Principal) ([]string, error) {
	if len(p.Tenants) == 1 && p.Tenants[0] != AnyTenant {
		return p.Tenants, nil
	}
	if g.cfg.DefaultTenant != "" && p.HasTenant(g.cfg.DefaultTenant) {
		return []string{g.cfg.DefaultTenant}, nil
	}
	return nil, httpapi.BadData.Errorf("missing tenant: header %s is required", tenant.Header)
}
