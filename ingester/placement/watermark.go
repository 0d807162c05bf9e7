package placement

import (
	"context"
	"math"
	"sync/atomic"

	"github.com/varvedb/varve/pkg/series"
)

// Watermark is a time before which all of this ingester's samples are visible in the bucket. Package cluster publishes
// it in the ingester's registry entry, so that queries for older data can skip the ingester, even while it is down.
//
// There are two values. Queriers read the published value from the registry. The write path checks the enforced value,
// and must lower the published value before it stores a sample that is older.
type Watermark struct {
	// enforced is in Unix ms.
	//
	// INVARIANT: enforced is never below a published value that queriers may still use. Otherwise an older sample could
	// be acknowledged while queries skip this ingester. The write path calls LowerTo before it stores such a sample.
	enforced atomic.Int64
	lower    func(ctx context.Context, oldest int64) error
}

// NewWatermark returns a watermark that calls lower to change the published value. Without a cluster, lower is nil.
func NewWatermark(lower func(ctx context.Context, oldest int64) error) *Watermark {
	w := &Watermark{lower: lower}
	w.Set(math.MinInt64)
	if lower != nil {
		w.Set(math.MaxInt64) // The previous process may have published any value.
	}
	return w
}

// LowerTo returns nil once no querier relies on a watermark above oldest.
func (w *Watermark) LowerTo(ctx context.Context, oldest int64) error {
	if oldest >= w.enforced.Load() {
		return nil
	}
	if err := w.lower(ctx, oldest); err != nil {
		return series.Errorf(series.Unavailable, "lower published watermark to %s: %w", series.FormatTime(oldest), err)
	}
	return nil
}

// raiseTo enforces at least next, and returns the previous value. A higher value stays, because a registry write that
// has timed out may still have published it.
func (w *Watermark) raiseTo(next int64) (before int64) {
	for {
		before = w.enforced.Load()
		if w.enforced.CompareAndSwap(before, max(before, next)) {
			return before
		}
	}
}

// TryRaise enforces next (Unix ms), and then reports whether it is safe to publish. Enforcing it first keeps an older
// sample from slipping in after the check. If next is not safe, the previous value is restored.
func (w *Watermark) TryRaise(next int64, isSafe func() bool) bool {
	before := w.raiseTo(next)
	if isSafe() {
		return true
	}
	w.enforced.CompareAndSwap(next, before) // Keep a value that was lowered concurrently.
	return false
}

// Get returns the enforced watermark in Unix ms.
func (w *Watermark) Get() int64 { return w.enforced.Load() }

// Set sets the enforced watermark in Unix ms. It must not be below a published value that queriers may use.
func (w *Watermark) Set(ms int64) { w.enforced.Store(ms) }
