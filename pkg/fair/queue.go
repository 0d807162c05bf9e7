package fair

import (
	"cmp"
	"slices"

	"github.com/varvedb/varve/pkg/invariants"
)

// queue orders waiting requests: among tenants first, then among a tenant's principals (its clients, each with an
// Account), then by arrival. On the first two levels, whoever currently holds the least (usage.used) goes first, and
// then whoever has been served the least (usage.served).
//
// The latter is start-time fair queuing (Goyal, Vin and Cheng, SIGCOMM 1996). Each level has a virtual clock, to which
// usage.served is raised when its request is chosen, so that a client cannot save up service while it is idle. For
// example, a tenant that arrives after another has been served 100 times draws level with its first request. It thus
// goes first once, or twice if its name wins the tie, but not 100 times. queue.clock is the clock of the tenants, and
// tenantAccount.clock that of one tenant's principals.
//
// The zero value is an empty queue. Gate.mu guards it, and the served and clock fields of its accounts.
type queue struct {
	waiting  map[*Account][]*Slot // INVARIANT: No list is empty.
	clock    int64
	arrivals int64
}

func (q *queue) push(s *Slot) {
	if q.waiting == nil {
		q.waiting = map[*Account][]*Slot{}
	}
	q.arrivals++
	s.arrival = q.arrivals
	q.waiting[s.account] = append(q.waiting[s.account], s)
}

// next returns the request that is first in line among the accounts whose oldest request is eligible, or nil.
func (q *queue) next(eligible func(*Slot) bool) *Slot {
	var first *Slot
	for _, list := range q.waiting {
		if invariants.Enabled && len(list) == 0 {
			invariants.Failf("an account is in the queue without a request")
		}
		s := list[0]
		if !eligible(s) {
			continue
		}
		if first == nil || s.precedes(first) {
			first = s
		}
	}
	return first
}

// precedes reports whether s is ahead of other in line.
func (s *Slot) precedes(other *Slot) bool {
	if order := s.account.compareTo(other.account); order != 0 {
		return order < 0
	}
	return s.arrival < other.arrival
}

func (u *usage) compare(other *usage) int {
	return cmp.Or(cmp.Compare(u.used.Load(), other.used.Load()), cmp.Compare(u.served, other.served))
}

// compareTo is negative if a is ahead of b in line. It breaks ties between tenants by name, because the principals of
// different tenants are not comparable.
func (a *Account) compareTo(b *Account) int {
	s, t := a.lastTenant(), b.lastTenant()
	return cmp.Or(s.compare(&t.usage), cmp.Compare(s.name, t.name), a.compare(&b.usage))
}

// lastTenant returns the account's tenant that is last in line.
// A query of several tenants waits in that tenant's place, so naming an idle tenant does not move it forward.
func (a *Account) lastTenant() *tenantAccount {
	return slices.MaxFunc(a.tenants, func(s, t *tenantAccount) int { return s.compare(&t.usage) })
}

// remove removes a request that is waiting.
func (q *queue) remove(s *Slot) {
	list := q.waiting[s.account]
	if len(list) == 1 {
		delete(q.waiting, s.account)
		return
	}
	i := slices.Index(list, s)
	q.waiting[s.account] = slices.Delete(list, i, i+1)
}

// start advances the virtual clocks when a request of the account is chosen, and counts the request as served.
func (q *queue) start(a *Account) {
	for _, t := range a.tenants {
		q.clock = max(q.clock, t.served)
		a.served = max(t.clock, a.served)
	}
	for _, t := range a.tenants {
		t.served = q.clock + 1
		t.clock = a.served
	}
	a.served++
}
