// Package auth authenticates HTTP requests and decides which endpoints and tenants they may use. It denies whatever a
// route and a credential do not both allow. See docs/guides/security.md.
package auth

import (
	"context"
	"slices"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/invariants"
	"github.com/varvedb/varve/pkg/tenant"
)

// Scope is a class of endpoints. No scope implies another.
type Scope string

// Scopes.
const (
	Read    Scope = "read"    // Queries.
	Write   Scope = "write"   // Remote write and OTLP.
	Rules   Scope = "rules"   // Changes to recording and alerting rules.
	Silence Scope = "silence" // Creation and expiry of silences in Alertmanager.
	Admin   Scope = "admin"   // Deletion, changes to the GPU model and, with all tenants, management of the server.
	Metrics Scope = "metrics" // The server's own metrics.
)

// AllScopes returns every scope.
func AllScopes() []Scope { return []Scope{Read, Write, Rules, Silence, Admin, Metrics} }

// AnyTenant stands for all tenants in Principal.Tenants.
const AnyTenant = "*"

// Principal is the identity and the permissions of a client. It is shared between requests and must not be modified.
type Principal struct {
	// Name is the name of the credential, followed for a JWT by a colon and its subject. It is empty for anonymous
	// requests.
	Name string
	// Tenants are the tenants that the client may name, or AnyTenant. The tenants of a request are in its context; see
	// package tenant.
	Tenants []string
	// Scopes are the classes of endpoints that the client may use.
	Scopes []Scope
	// Matchers restrict reads to the series that match all of them.
	// INVARIANT: If there are any, Read is the only scope.
	Matchers []*labels.Matcher
	// Department, if set, confines the client to the routes with Policy.Departments. It then has no matchers.
	Department string
}

func (p *Principal) checkScopes() {
	for _, scope := range p.Scopes {
		if len(p.Matchers) > 0 && scope != Read {
			invariants.Failf("principal %q has both matchers and the %s scope", p.Name, scope)
		}
	}
}

// HasTenant reports whether p may access the tenant. For AnyTenant, it reports whether p may access all tenants.
func (p *Principal) HasTenant(name string) bool {
	return slices.Contains(p.Tenants, name) || slices.Contains(p.Tenants, AnyTenant)
}

// HasScope reports whether p has the scope.
func (p *Principal) HasScope(s Scope) bool { return slices.Contains(p.Scopes, s) }

// IsServerAdmin reports whether p may manage the server and see its configuration.
func (p *Principal) IsServerAdmin() bool { return p.HasScope(Admin) && p.HasTenant(AnyTenant) }

type contextKey struct{}

// NewContext returns a context that carries p, and in which only the series that p.Matchers select can be read.
func NewContext(ctx context.Context, p *Principal) context.Context {
	return context.WithValue(tenant.Restrict(ctx, p.Matchers), contextKey{}, p)
}

// FromContext returns the principal stored by NewContext. For work that no client requested, it returns a principal
// without a name, permissions or matchers. It never returns nil.
func FromContext(ctx context.Context) *Principal {
	if p, ok := ctx.Value(contextKey{}).(*Principal); ok {
		return p
	}
	return &Principal{}
}
