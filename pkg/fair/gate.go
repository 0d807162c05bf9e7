package fair

import (
	"context"
	"sync"

	"github.com/varvedb/varve/pkg/loop"
)

// Gate limits concurrent requests. It admits them by the rule of Quota, under which a client below its fair share may
// exceed the limit slightly, and queues the others fairly. It is safe for concurrent use.
type Gate struct {
	slots       int64
	tenantSlots func(tenant string) int

	mu    sync.Mutex
	quota Quota
	queue queue
}

// NewGate returns a gate with the given number of slots. tenantSlots returns the most that a tenant may hold, or 0 for
// no limit. It may be nil.
func NewGate(slots int, tenantSlots func(tenant string) int) *Gate {
	return &Gate{slots: int64(slots), tenantSlots: tenantSlots}
}

// Slot is a request's claim on a Gate. It is unrelated to the hash slots of package slots.
type Slot struct {
	gate    *Gate
	account *Account
	arrival int64 // The order in which requests entered the queue.
	granted chan struct{}
}

// Request claims a slot without waiting for it. The caller must call Release exactly once, whether or not it is
// granted.
func (g *Gate) Request(c Client) *Slot {
	s := &Slot{gate: g, account: g.quota.Open(c), granted: make(chan struct{})}
	g.mu.Lock()
	defer g.mu.Unlock()
	g.queue.push(s)
	g.dispatch()
	return s
}

// Acquire waits until the reader of ctx is granted a slot, or ctx is done. Unless it fails, the caller must call
// release exactly once.
func (g *Gate) Acquire(ctx context.Context) (release func(), _ error) {
	slot := g.Request(Reader(ctx))
	if err := slot.Wait(ctx); err != nil {
		slot.Release()
		return nil, err
	}
	return slot.Release, nil
}

// Granted reports whether the request may run.
func (s *Slot) Granted() bool {
	select {
	case <-s.granted:
		return true
	default:
		return false
	}
}

// Wait blocks until the slot is granted or ctx is done.
func (s *Slot) Wait(ctx context.Context) error { return loop.Receive(ctx, s.granted) }

// Release frees the slot, or leaves the queue.
func (s *Slot) Release() {
	g := s.gate
	g.mu.Lock()
	defer g.mu.Unlock()
	if s.Granted() {
		s.account.Add(-1)
	} else {
		g.queue.remove(s)
	}
	s.account.Close()
	g.dispatch()
}

// dispatch grants all slots that it can. The caller must hold g.mu.
func (g *Gate) dispatch() {
	for s := g.queue.next(g.admits); s != nil; s = g.queue.next(g.admits) {
		g.grant(s)
	}
}

func (g *Gate) grant(s *Slot) {
	g.queue.remove(s)
	g.queue.start(s.account) // Counts the request as served, for the order of the queue.
	s.account.Add(1)
	close(s.granted)
}

func (g *Gate) admits(s *Slot) bool {
	limitOf := func(tenant string) int64 { return int64(g.tenantSlots(tenant)) }
	if g.tenantSlots != nil && s.account.ExceededLimit(1, limitOf) != 0 {
		return false
	}
	return s.account.Allows(1, g.slots)
}
