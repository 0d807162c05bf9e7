// Package budget accounts for the memory of queries. Each query has a Budget, and all budgets draw from one Pool,
// which tenants share fairly. The package also reads and tunes the runtime's use of memory.
//
// Code reserves memory before it allocates anything whose size depends on the query or the data, and releases it when
// it drops the last reference. Whatever is still reserved is released at the end of the enclosing Scope, or else by
// Budget.Close when the request ends.
package budget

import (
	"context"
	"errors"
	"math"
	"sync"
	"sync/atomic"

	"github.com/alecthomas/units"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/pkg/series"
)

// ErrExceeded is wrapped by the error of a query that exceeds its Budget (kind series.Limited) or finds the Pool
// exhausted (kind series.Unavailable). It is not a storage failure, so it must not lead to a partial response or to a
// request to another replica.
var ErrExceeded = httpapi.Execution.Errorf("query memory limit exceeded")

// Budget limits the memory of one query. A nil Budget is unlimited. It is safe for concurrent use.
type Budget struct {
	limit       int64
	pool        *Pool
	account     *fair.Account           // In the pool. Nil if the budget is from Scope.
	tenantLimit int64                   // The lowest limit of its tenants. Zero means none.
	cancel      context.CancelCauseFunc // Nil unless the budget is from Pool.Admit or Pool.AdmitRead.
	isRead      bool                    // The budget is from Pool.AdmitRead.
	isRoutine   bool                    // See Routine.
	parent      *Budget                 // Nil unless the budget is from Scope.

	exceeded  atomic.Bool
	closeOnce sync.Once

	mu         sync.Mutex
	used, peak int64
	closed     bool
}

// Reserve accounts for bytes of memory. If it fails, nothing is reserved and the error wraps ErrExceeded. A negative
// size is taken for an overflow and fails. A call costs about as much as a small allocation.
func (b *Budget) Reserve(bytes int64) error {
	if b == nil || bytes == 0 {
		return nil
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if bytes < 0 || bytes > b.limit-b.used {
		return b.Exceeded()
	}
	if b.closed { // A canceled query's goroutines may outlive its request.
		return nil
	}
	if err := b.take(bytes); err != nil {
		return err
	}
	b.used += bytes
	b.peak = max(b.peak, b.used)
	return nil
}

// take obtains bytes from the parent or the pool. b.mu must be held.
func (b *Budget) take(bytes int64) error {
	if b.parent != nil {
		return b.parent.Reserve(bytes)
	}
	if b.tenantLimit > 0 {
		if limit := b.account.ExceededLimit(bytes, b.pool.tenantLimit); limit > 0 {
			return series.Errorf(series.Unavailable, "%w: the tenant's queries together may use %s (%s); retry later",
				ErrExceeded, format(limit), tenantLimitName)
		}
	}
	return b.pool.take(b, bytes)
}

// giveBack returns reserved bytes to the parent or the pool. b.mu must be held.
func (b *Budget) giveBack(bytes int64) {
	b.used -= bytes
	if b.parent != nil {
		b.parent.Release(bytes)
	} else {
		b.account.Add(-bytes)
	}
}

const tenantLimitName = "--limits.max-query-memory"

// Exceeded returns the error of a query that needs more than Limit bytes.
func (b *Budget) Exceeded() error {
	name := "--query.max-memory"
	root := b.root()
	if root != nil {
		root.exceeded.Store(true)
		if root.limit == root.tenantLimit {
			name = tenantLimitName
		}
	}
	return series.Errorf(series.Limited,
		"%w: the query needs more than %s (%s); "+
			"select fewer series, shorten the range, increase the step of the query or its subqueries, or raise the limit",
		ErrExceeded, format(root.Limit()), name)
}

// WasExceeded reports whether the query has ever asked for more than its limit. It may have succeeded with less.
func (b *Budget) WasExceeded() bool { return b != nil && b.root().exceeded.Load() }

// Release returns bytes that were reserved.
func (b *Budget) Release(bytes int64) {
	if b == nil {
		return
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	// A closed budget has used == 0, so a late Release cannot return the same bytes twice.
	b.giveBack(min(bytes, b.used))
}

// Scope returns a context for one part of a query, such as an attempt to evaluate it. end releases what has been
// reserved through that context, except for up to keep bytes, which remain reserved in the budget of ctx. The limit,
// Used, Peak and Preempt still apply to the whole query.
func Scope(ctx context.Context) (_ context.Context, end func(keep int64)) {
	parent := FromContext(ctx)
	if parent == nil {
		return ctx, func(int64) {}
	}
	// A scope passes each reservation on to its parent, so its used is part of the parent's. Only the root draws from
	// the pool, and locks are taken from child to parent.
	b := &Budget{limit: parent.limit, parent: parent}
	return NewContext(ctx, b), b.closeExcept
}

// closeExcept closes b, and leaves up to keep bytes of its reservations to its parent.
func (b *Budget) closeExcept(keep int64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.giveBack(max(0, b.used-keep))
	b.used = 0
	b.closed = true
}

// root returns the budget of the whole query.
func (b *Budget) root() *Budget {
	for b != nil && b.parent != nil {
		b = b.parent
	}
	return b
}

// Close releases everything that is still reserved. Later reservations are not counted.
func (b *Budget) Close() {
	if b == nil {
		return
	}
	b.closeExcept(0)
	if b.account != nil {
		b.closeOnce.Do(b.account.Close)
	}
	if b.cancel != nil {
		b.cancel(nil)
		b.pool.remove(b)
	}
}

// Preempt cancels the query's context in favor of writes.
func (b *Budget) Preempt() {
	b = b.root()
	if b != nil && b.cancel != nil {
		b.cancel(series.Errorf(series.Unavailable,
			"%w: the query was canceled to free memory for writes; retry later", ErrExceeded))
	}
}

// Preempted returns the error to report if ctx was canceled by Budget.Preempt, and nil otherwise.
func Preempted(ctx context.Context) error {
	if cause := context.Cause(ctx); errors.Is(cause, ErrExceeded) {
		return cause
	}
	return nil
}

// Limit returns the number of bytes that may be reserved at once.
func (b *Budget) Limit() int64 {
	if b == nil {
		return math.MaxInt64
	}
	return b.limit
}

// Used returns the number of bytes that are reserved.
func (b *Budget) Used() int64 {
	if b == nil {
		return 0
	}
	b = b.root()
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.used
}

// Peak returns the highest value that Used has had.
func (b *Budget) Peak() int64 { return b.root().ScopePeak() }

// ScopePeak is like Peak, but counts only what was reserved within b's Scope.
func (b *Budget) ScopePeak() int64 {
	if b == nil {
		return 0
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.peak
}

// LabelsSize returns the total length of the names and values in ls. Unlike ls.ByteSize, it includes the strings in the
// symbol table.
func LabelsSize(ls labels.Labels) (bytes int) {
	ls.Range(func(l labels.Label) { bytes += len(l.Name) + len(l.Value) })
	return bytes
}

// usualLabelsBytes is the size up to which the strings of a label set are assumed to be shared with other series.
const usualLabelsBytes = 1 << 10

// UnsharedLabelsSize returns the part of LabelsSize that ls must be assumed to hold by itself. Building a large label
// set may copy its strings, and a query can add a long label to any number of series.
func UnsharedLabelsSize(ls labels.Labels) int { return max(0, LabelsSize(ls)-usualLabelsBytes) }

// format returns a size in the syntax of the flags, rounded down to two units, such as 1GiB512MiB.
func format(bytes int64) string {
	unit := int64(1)
	for bytes/unit >= 1<<20 {
		unit <<= 10
	}
	return units.Base2Bytes(bytes / unit * unit).String()
}

type contextKey struct{}

// NewContext returns a context that carries b. A nil budget lifts the limit, which suits callers that retain nothing.
func NewContext(ctx context.Context, b *Budget) context.Context {
	return context.WithValue(ctx, contextKey{}, b)
}

// FromContext returns the budget of ctx, or nil if it has none.
func FromContext(ctx context.Context) *Budget {
	b, _ := ctx.Value(contextKey{}).(*Budget)
	return b
}
