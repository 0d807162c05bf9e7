package fair

import (
	"cmp"
	"slices"
)

// queue orders waiting requests: among tenants first, then among a tenant's principals, then by arrival. On the first
// two levels, the one that holds the least goes first, and then the one that has been served the least.
//
// The latter is start-time fair queuing (Goyal, Vin and Cheng, SIGCOMM 1996). Each level has a virtual clock, to which
// usage.served is raised when its request is chosen, so that a client cannot save up service while it is idle.
//
// The zero value is an empty queue. The owner's lock guards it, and the served and clock fields of its accounts.
type queue[T comparable] struct {
	waiting  map[*Account][]queued[T] // INVARIANT: No list is empty.
	clock    int64
	arrivals int64
}

type queued[T any] struct {
	request T
	arrival int64
}

func (q *queue[T]) push(a *Account, request T) {
	if q.waiting == nil {
		q.waiting = map[*Account][]queued[T]{}
	}
	q.arrivals++
	q.waiting[a] = append(q.waiting[a], queued[T]{request, q.arrivals})
}

// next returns the request that is first in line among the accounts whose oldest request is eligible, or the zero T.
func (q *queue[T]) next(eligible func(T) bool) T {
	var best *Account
	var first queued[T]
	for a, list := range q.waiting {
		if eligible(list[0].request) &&
			(best == nil || cmp.Or(a.compareTo(best), cmp.Compare(list[0].arrival, first.arrival)) < 0) {
			best, first = a, list[0]
		}
	}
	return first.request
}

func (u *usage) compare(other *usage) int {
	return cmp.Or(cmp.Compare(u.used.Load(), other.used.Load()), cmp.Compare(u.served, other.served))
}

// compareTo breaks ties between tenants by name, because the principals of different tenants are not comparable.
func (a *Account) compareTo(b *Account) int {
	s, t := a.lastTenant(), b.lastTenant()
	return cmp.Or(s.compare(&t.usage), cmp.Compare(s.name, t.name), a.compare(&b.usage))
}

// lastTenant returns the account's tenant that is last in line.
func (a *Account) lastTenant() *tenantAccount {
	return slices.MaxFunc(a.tenants, func(s, t *tenantAccount) int { return s.compare(&t.usage) })
}

// remove removes a request, and reports whether it was waiting.
func (q *queue[T]) remove(a *Account, request T) bool {
	list := q.waiting[a]
	switch i := slices.IndexFunc(list, func(e queued[T]) bool { return e.request == request }); {
	case i < 0:
		return false
	case len(list) == 1:
		delete(q.waiting, a)
	default:
		q.waiting[a] = slices.Delete(list, i, i+1)
	}
	return true
}

// start advances the virtual clocks when a request of the account is chosen.
func (q *queue[T]) start(a *Account) {
	for _, t := range a.tenants {
		q.clock, a.served = max(q.clock, t.served), max(t.clock, a.served)
	}
	for _, t := range a.tenants {
		t.served, t.clock = q.clock, a.served
	}
}

// charge records service in any unit that is consistent within the queue.
func (a *Account) charge(service int64) {
	a.served += service
	for _, t := range a.tenants {
		t.served += service
	}
}
