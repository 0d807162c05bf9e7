// Package fair divides the resources of a process among tenants, and a tenant's part among its principals. A client
// that is alone may use all of a resource, but cannot deny it to another.
//
// A principal is the identity under which a request has authenticated; see auth.Principal.
//
// A Quota divides an amount, such as bytes. A Gate adds a queue, for slots. See docs/design/architecture.md.
package fair

import (
	"context"
	"iter"
	"math"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/tenant"
)

// Client is who a resource is charged to.
type Client struct {
	Tenant    string // For a query of several tenants, their sorted names, separated by "|".
	Principal string // Empty if the request is anonymous, and for a write between members.
}

// Tenants returns the names in c.Tenant. Each of them is charged for all that the client holds, so combining tenants
// neither escapes a limit nor gains a share.
func (c Client) Tenants() iter.Seq[string] { return strings.SplitSeq(c.Tenant, "|") }

// Reader returns the client of a read request.
func Reader(ctx context.Context) Client {
	return Client{Tenant: strings.Join(tenant.AllFromContext(ctx), "|"), Principal: auth.FromContext(ctx).Name}
}

// Writer returns the client of a write request for the tenant.
func Writer(ctx context.Context, tenant string) Client {
	return Client{Tenant: tenant, Principal: auth.FromContext(ctx).Name}
}

// Quota tracks how much of a resource each client holds. The zero value is ready, and safe for concurrent use.
//
// Up to the limit, it is first come, first served. A tenant that holds less than an equal share may exceed the limit by
// a quarter, and a principal that holds less than an equal part of its tenant's share by an eighth. Clients above their
// share get nothing until usage is below the limit again, except through Account.TakeSmall, so usage moves toward
// equal shares.
type Quota struct {
	used       atomic.Int64
	numTenants atomic.Int64

	mu       sync.Mutex
	tenants  map[string]*tenantAccount // Those with an open Account.
	accounts map[Client]*Account
}

// usage is the state of a tenant or a principal.
type usage struct {
	used   atomic.Int64
	served int64 // Virtual time for fair queuing, which only a Gate uses; see queue.go.
}

type tenantAccount struct {
	usage
	name        string
	numAccounts atomic.Int64
	clock       int64 // The virtual clock of the tenant's principals; see queue.go.
}

// Account is a client's part of a Quota.
type Account struct {
	usage
	quota   *Quota
	tenants []*tenantAccount // INVARIANT: Not empty.
	client  Client
	refs    int // Guarded by Quota.mu.
}

// Open returns the client's account. The client has a share until each Open has been followed by Close.
func (q *Quota) Open(c Client) *Account {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.accounts == nil {
		q.tenants = map[string]*tenantAccount{}
		q.accounts = map[Client]*Account{}
	}
	a := q.accounts[c]
	if a == nil {
		a = &Account{quota: q, client: c}
		q.accounts[c] = a
		for name := range c.Tenants() {
			if q.tenants[name] == nil {
				q.tenants[name] = &tenantAccount{name: name}
				q.numTenants.Add(1)
			}
			q.tenants[name].numAccounts.Add(1)
			a.tenants = append(a.tenants, q.tenants[name])
		}
	}
	a.refs++
	return a
}

// Used returns what all clients hold.
func (q *Quota) Used() int64 { return q.used.Load() }

// Close undoes one call to Quota.Open. It does not release what the account holds.
func (a *Account) Close() {
	q := a.quota
	q.mu.Lock()
	defer q.mu.Unlock()
	a.refs--
	if a.refs > 0 {
		return
	}
	delete(q.accounts, a.client)
	for _, t := range a.tenants {
		if t.numAccounts.Add(-1) == 0 {
			delete(q.tenants, t.name)
			q.numTenants.Add(-1)
		}
	}
}

// Used returns what the client holds.
func (a *Account) Used() int64 { return a.used.Load() }

// TenantUsed returns what all clients of the tenant hold. Of several tenants, the one that holds the most counts.
func (a *Account) TenantUsed() (used int64) {
	for _, t := range a.tenants {
		used = max(used, t.used.Load())
	}
	return used
}

// ExceededLimit returns the limit of a tenant of the account that has no room for n more, or 0 if all have room.
// limitOf returns 0 for a tenant without a limit.
func (a *Account) ExceededLimit(n int64, limitOf func(tenant string) int64) int64 {
	for _, t := range a.tenants {
		if limit := limitOf(t.name); limit > 0 && n > limit-t.used.Load() {
			return limit
		}
	}
	return 0
}

// Add changes what the client holds, regardless of any limit. A negative n releases.
func (a *Account) Add(n int64) {
	a.addOwn(n)
	a.quota.used.Add(n)
}

func (a *Account) addOwn(n int64) {
	a.used.Add(n)
	for _, t := range a.tenants {
		t.used.Add(n)
	}
}

// Take adds n if that is allowed under the limit, and reports whether it did.
func (a *Account) Take(n, limit int64) bool { return a.take(n, limit, false) }

// TakeSmall is like Take, for a request so small that it may use the overdraft of a principal below its share.
func (a *Account) TakeSmall(n, limit int64) bool { return a.take(n, limit, true) }

func (a *Account) take(n, limit int64, small bool) bool {
	for {
		used := a.quota.used.Load()
		if !a.allows(used, n, limit, small) {
			return false
		}
		if a.quota.used.CompareAndSwap(used, used+n) {
			a.addOwn(n)
			return true
		}
	}
}

// Allows reports whether Take would succeed.
func (a *Account) Allows(n, limit int64) bool { return a.allows(a.quota.used.Load(), n, limit, false) }

// allows applies the policy of Quota to a request for n more, when all clients together hold used.
//
// With a limit of 80 and two tenants, a share is 40. A tenant that stays within 40 may raise the total to 100. If it
// does not and has two principals, one that stays within 20 may still raise the total to 90.
func (a *Account) allows(used, n, limit int64, small bool) bool {
	if n <= limit-used {
		return true
	}
	// Shares and the overdraft are at least 1, so that they also work for a handful of slots.
	share := max(1, limit/max(1, a.quota.numTenants.Load()))
	eighth := (limit-1)/8 + 1
	overdraft := min(eighth, (math.MaxInt64-limit)/2) // limit+2*overdraft must not overflow.
	principals := int64(1)
	for _, t := range a.tenants {
		principals = max(principals, t.numAccounts.Load())
	}
	principalShare := max(1, share/principals)

	switch {
	case n <= share-a.TenantUsed():
		return n <= limit+2*overdraft-used
	case small || n <= principalShare-a.Used():
		return n <= limit+overdraft-used
	default:
		return false
	}
}
