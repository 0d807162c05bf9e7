package budget

import (
	"context"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// A query that holds at most 1/smallQueryDivisor of the pool may use its overdraft, so that a few large queries cannot
// starve the rest.
const smallQueryDivisor = 200

// Routine queries may exceed the limit and its overdraft by 1/routineDivisor of the pool's capacity. That is an eighth
// of --memory.limit. The GPU model bounds its reads so that they fit.
const routineDivisor = 4

// Pool limits the memory of all queries in a process. A tenant or principal that holds less than its share may overdraw
// it; see fair.Quota. It is safe for concurrent use.
type Pool struct {
	// Limits is optional, and must be set before the first query.
	Limits tenant.LimitsFunc

	capacity    int64
	quota       fair.Quota
	limit, peak atomic.Int64

	mu       sync.Mutex
	admitted map[*Budget]struct{}
	resumed  chan struct{} // Closed when admission resumes. Nil unless the pool is draining.
	caches   []func() int64
}

// NewPool returns a pool of capacity bytes.
func NewPool(capacity int64) *Pool {
	p := &Pool{capacity: capacity, admitted: map[*Budget]struct{}{}}
	p.limit.Store(capacity)
	return p
}

// Limit returns the number of bytes that queries may currently reserve.
func (p *Pool) Limit() int64 { return p.limit.Load() }

// SetLimit changes the limit for new reservations. The limit never exceeds the pool's capacity.
func (p *Pool) SetLimit(bytes int64) { p.limit.Store(min(bytes, p.capacity)) }

// Used returns the number of bytes that queries have reserved.
func (p *Pool) Used() int64 { return p.quota.Used() }

// ResetPeak returns the highest value that Used has had since the previous call.
func (p *Pool) ResetPeak() int64 { return p.peak.Swap(p.Used()) }

// AddCache registers a cache that queries fill. size returns its current size in bytes. Caches have limits of their own
// and do not draw from the pool.
func (p *Pool) AddCache(size func() int64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.caches = append(p.caches, size)
}

// Cached returns the total size of the registered caches in bytes.
func (p *Pool) Cached() (bytes int64) {
	p.mu.Lock()
	caches := p.caches
	p.mu.Unlock()
	for _, size := range caches {
		bytes += size()
	}
	return bytes
}

// NewBudget returns a budget of limit bytes, which the caller must Close. It skips admission, and is for tests.
func (p *Pool) NewBudget(limit int64) *Budget {
	return &Budget{limit: limit, pool: p, account: p.quota.Open(fair.Client{})}
}

// Admit starts a request with a budget of limit bytes, which the caller must Close. The returned context carries the
// budget and ends with it. The budget is charged to the client of ctx, whose tenants' limits also apply. Admit waits
// while the pool is draining, and fails only if ctx is done. A nil Pool returns a nil Budget.
func (p *Pool) Admit(ctx context.Context, limit int64) (context.Context, *Budget, error) {
	return p.admit(ctx, &Budget{limit: limit, pool: p})
}

type routineKey struct{}

// Routine marks the queries of ctx as those of the GPU model, on which pages depend. No other query can take their
// memory: they have a reserve beyond the pool's limit, are exempt from the limits of tenants, and are not preempted.
func Routine(ctx context.Context) context.Context { return context.WithValue(ctx, routineKey{}, true) }

// IsRoutine reports whether ctx comes from Routine.
func IsRoutine(ctx context.Context) bool { return ctx.Value(routineKey{}) != nil }

// AdmitRead is like Admit, for a read on behalf of a query that may be running in this process. Drain waits for such
// queries, so their reads are held back only when none are left. A read has no limit of its own.
func (p *Pool) AdmitRead(ctx context.Context) (context.Context, *Budget, error) {
	return p.admit(ctx, &Budget{limit: math.MaxInt64, pool: p, isRead: true})
}

func (p *Pool) admit(ctx context.Context, b *Budget) (context.Context, *Budget, error) {
	if p == nil {
		return ctx, nil, nil
	}
	client := fair.Reader(ctx)
	b.isRoutine = IsRoutine(ctx)
	// Apply the lowest limit among the query's tenants. 0 means no limit.
	for name := range client.Tenants() {
		limit := p.tenantLimit(name)
		isLowest := b.tenantLimit == 0 || limit < b.tenantLimit
		if limit > 0 && isLowest && !b.isRoutine {
			b.tenantLimit = limit
			b.limit = min(b.limit, limit)
		}
	}
	b.account = p.quota.Open(client)
	ctx, b.cancel = context.WithCancelCause(ctx)
	if err := p.add(ctx, b); err != nil {
		b.Close()
		return ctx, nil, err
	}
	return NewContext(ctx, b), b, nil
}

func (p *Pool) tenantLimit(tenant string) int64 { return p.Limits.For(tenant).MaxQueryMemory }

// add lists b as running, after waiting for Drain if it must.
func (p *Pool) add(ctx context.Context, b *Budget) error {
	p.mu.Lock()
	for p.mustAwaitDrain(b) {
		resumed := p.resumed
		p.mu.Unlock()
		if err := loop.Receive(ctx, resumed); err != nil {
			return err
		}
		p.mu.Lock()
	}
	defer p.mu.Unlock()
	p.admitted[b] = struct{}{}
	return nil
}

// mustAwaitDrain reports whether b must wait until Drain returns. The caller must hold p.mu.
func (p *Pool) mustAwaitDrain(b *Budget) bool {
	if p.resumed == nil {
		return false
	}
	mayServeRunningQuery := b.isRead && p.hasQueries()
	return !mayServeRunningQuery
}

// hasQueries reports whether anything other than reads is running. The caller must hold p.mu.
func (p *Pool) hasQueries() bool {
	for b := range p.admitted {
		if !b.isRead {
			return true
		}
	}
	return false
}

// Suspend calls wait, during which the query must not allocate. Meanwhile, Drain neither waits for the query nor
// preempts it. If wait succeeds, Suspend then waits as Admit does. b must be from Admit.
func (b *Budget) Suspend(ctx context.Context, wait func() error) error {
	if b == nil {
		return wait()
	}
	b.pool.remove(b)
	if err := wait(); err != nil {
		return err
	}
	return b.pool.add(ctx, b)
}

const (
	// drainGrace is how long Drain lets queries finish. If it is urgent, that applies only to those that hold at most
	// 1/graceDivisor of the pool.
	drainGrace   = 2 * time.Second
	graceDivisor = 16
	// cancelGrace is how long Drain waits for canceled queries.
	cancelGrace = time.Second
)

// Drain calls f at a time when no queries are running. It holds back new queries until f returns, and preempts those
// that do not finish soon, or at once if they are large and memory is needed urgently. If a query ignores that or is
// Routine, f is called anyway. Calls must not overlap.
//
// An ingester that is short of memory uses it to measure the heap without queries.
func (p *Pool) Drain(urgent bool, f func()) {
	p.mu.Lock()
	p.resumed = make(chan struct{})
	p.mu.Unlock()
	defer func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		close(p.resumed)
		p.resumed = nil
	}()

	if urgent {
		p.preemptFor(drainGrace, p.capacity/graceDivisor)
	} else {
		p.preemptFor(drainGrace, preemptNone)
	}
	p.preemptFor(cancelGrace, preemptAll)
	f()
}

// The extreme thresholds of preemptFor.
const (
	preemptNone = math.MaxInt64 // It only waits.
	preemptAll  = -1            // Even the queries that hold nothing.
)

// preemptFor preempts queries that hold more than the given bytes, until none are running or timeout has passed.
func (p *Pool) preemptFor(timeout time.Duration, bytes int64) {
	deadline := time.Now().Add(timeout)
	for time.Now().Before(deadline) {
		p.mu.Lock()
		running := len(p.admitted)
		for b := range p.admitted {
			if b.Used() > bytes && !b.isRoutine {
				b.Preempt()
			}
		}
		p.mu.Unlock()
		if running == 0 {
			return
		}
		time.Sleep(5 * time.Millisecond)
	}
}

func (p *Pool) remove(b *Budget) {
	p.mu.Lock()
	defer p.mu.Unlock()
	delete(p.admitted, b)
}

// take reserves further bytes for a query. b.mu must be held.
func (p *Pool) take(b *Budget, bytes int64) error {
	take := b.account.Take
	if b.used+bytes <= p.capacity/smallQueryDivisor {
		take = b.account.TakeSmall
	}
	limit := p.Limit()
	if b.isRoutine {
		overdraft := limit / 4 // The most that fair.Quota grants other queries.
		limit += min(overdraft+p.capacity/routineDivisor, math.MaxInt64-limit)
	}
	if !take(bytes, limit) {
		return series.Errorf(series.Unavailable, "%w: all queries together may use %s (a share of --memory.limit); "+
			"retry later", ErrExceeded, format(limit))
	}
	if used := p.Used(); used > p.peak.Load() {
		p.peak.Store(used) // A lost update is harmless, because the peak only feeds an estimate.
	}
	return nil
}
