package budget

import (
	"context"
	"math"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

func TestBudget(t *testing.T) {
	pool := NewPool(1 << 30)
	b := FromContext(NewContext(t.Context(), pool.NewBudget(2<<20)))
	require.NoError(t, b.Reserve(2<<20))
	b.Release(1 << 20)
	for _, bytes := range []int64{1<<20 + 1, math.MaxInt64, -1} {
		err := b.Reserve(bytes)
		require.ErrorIs(t, err, ErrExceeded)
		require.Equal(t, series.Limited, series.KindOf(err))
		require.ErrorContains(t, err, "more than 2MiB (--query.max-memory)")
	}
	require.EqualValues(t, 1<<20, pool.Used())
	require.EqualValues(t, 1<<20, b.Used())
	require.EqualValues(t, 2<<20, b.Peak())

	b.Close()
	require.NoError(t, b.Reserve(100)) // A closed budget counts nothing.
	b.Release(1 << 20)
	b.Close()
	require.Zero(t, pool.Used())
}

func TestScope(t *testing.T) {
	pool := NewPool(1000)
	ctx, query, err := pool.Admit(t.Context(), 100)
	require.NoError(t, err)
	defer query.Close()
	require.NoError(t, query.Reserve(10))
	outer, endOuter := Scope(ctx)
	inner, endInner := Scope(outer)
	b := FromContext(inner)
	require.NoError(t, b.Reserve(80))
	require.ErrorIs(t, b.Reserve(11), ErrExceeded)
	require.EqualValues(t, 90, pool.Used())
	require.EqualValues(t, 90, b.Used())
	require.EqualValues(t, 90, b.Peak())

	endInner(30)  // Passes 30 of the 80 bytes to the outer scope. With the query's own 10, that leaves 40.
	b.Release(80) // A goroutine may outlive the scope. Its calls then have no effect.
	require.NoError(t, b.Reserve(5))
	require.EqualValues(t, 40, pool.Used())
	endOuter(0)
	require.EqualValues(t, 10, pool.Used())
	require.EqualValues(t, 10, query.Used())
	require.EqualValues(t, 90, query.Peak())

	b.Preempt()
	require.ErrorIs(t, Preempted(ctx), ErrExceeded)
}

func TestNilBudgetIsUnlimited(t *testing.T) {
	b := FromContext(t.Context())
	require.NoError(t, b.Reserve(b.Limit()))
	b.Release(1)
	b.Close()
	require.Zero(t, b.Peak())
}

func TestPool(t *testing.T) {
	pool := NewPool(1000)
	one, two := pool.NewBudget(800), pool.NewBudget(800)
	require.NoError(t, one.Reserve(600))
	require.NoError(t, two.Reserve(400))
	err := two.Reserve(1)
	require.ErrorIs(t, err, ErrExceeded)
	require.Equal(t, series.Unavailable, series.KindOf(err))

	// Small queries may overdraw the pool, but not without bound: here, 5 bytes each and 125 in total.
	// Those are 1000/smallQueryDivisor, and the eighth of the pool that fair.Quota allows.
	require.Error(t, pool.NewBudget(800).Reserve(6))
	for range 25 {
		require.NoError(t, pool.NewBudget(800).Reserve(5))
	}
	require.Error(t, pool.NewBudget(800).Reserve(5))

	one.Close()
	require.NoError(t, two.Reserve(300))
}

func TestDrain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		pool := NewPool(1600)
		// run starts a query that takes the given time unless it is preempted.
		run := func(bytes int64, duration time.Duration) <-chan error {
			result := make(chan error, 1)
			go func() {
				ctx, b, _ := pool.Admit(t.Context(), 1600)
				defer b.Close()
				_ = b.Reserve(bytes)
				select {
				case <-ctx.Done():
				case <-time.After(duration):
				}
				result <- Preempted(ctx)
			}()
			synctest.Wait()
			return result
		}
		// A query is large if it holds more than a sixteenth of the pool, which is 100 bytes. An urgent drain preempts
		// large queries at once, and others only if they do not finish soon.
		short := run(100, time.Second)
		long := run(0, time.Hour)
		large := run(101, time.Second)
		var late <-chan error
		pool.Drain(true, func() {
			late = run(500, time.Second)
			require.Zero(t, pool.Used())
		})
		require.NoError(t, <-short)
		require.NoError(t, <-late)
		require.ErrorIs(t, <-long, ErrExceeded)
		require.Equal(t, series.Unavailable, series.KindOf(<-large))

		large = run(1000, time.Second)
		pool.Drain(false, func() {})
		require.NoError(t, <-large)
	})
}

func TestDrainHoldsBackReadsOnlyAfterQueries(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		pool := NewPool(1000)
		ctx, query, _ := pool.Admit(t.Context(), 1000)
		read := func() error {
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			_, b, err := pool.AdmitRead(ctx)
			b.Close()
			return err
		}
		result := make(chan error, 1)
		time.AfterFunc(time.Second, func() {
			result <- read()
			query.Close()
		})
		// The read at 1 s is admitted, because the running query may depend on it. When the callback runs, no query is
		// left, so its read waits for Drain until it times out.
		pool.Drain(false, func() { require.ErrorIs(t, read(), context.DeadlineExceeded) })
		require.NoError(t, <-result)
		require.NoError(t, Preempted(ctx))
	})
}

func TestDrainIgnoresSuspendedQueries(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		pool := NewPool(1000)
		ctx, b, _ := pool.Admit(t.Context(), 1000)
		defer b.Close()
		require.NoError(t, b.Suspend(ctx, func() error {
			pool.Drain(true, func() {})
			return nil
		}))
		require.NoError(t, Preempted(ctx))
		pool.Drain(true, func() {})
		require.Error(t, Preempted(ctx))
	})
}

func TestSetLimit(t *testing.T) {
	pool := NewPool(1000)
	b := pool.NewBudget(2000)
	pool.SetLimit(100)
	require.Equal(t, series.Unavailable, series.KindOf(b.Reserve(101)))
	pool.SetLimit(2000) // Capped at the pool's size.
	require.Error(t, b.Reserve(1001))
	require.NoError(t, b.Reserve(1000))
	b.Release(700)
	// The first call returns the peak, and resets it to the 300 bytes that are still in use.
	require.EqualValues(t, 1000, pool.ResetPeak())
	require.EqualValues(t, 300, pool.ResetPeak())
}

func TestTenants(t *testing.T) {
	pool := NewPool(1000)
	reserve := func(bytes int64, tenants ...string) error {
		_, b, err := pool.Admit(tenant.NewContext(t.Context(), tenants...), 1000)
		require.NoError(t, err)
		return b.Reserve(bytes)
	}
	pool.Limits = func(name string) *tenant.Limits {
		if name == "b" {
			return &tenant.Limits{MaxQueryMemory: 100}
		}
		return &tenant.Limits{}
	}
	// A query of two tenants has the lower of their limits, and is charged to both. No budget is closed, so
	// reservations add up.
	require.Equal(t, series.Limited, series.KindOf(reserve(101, "a", "b")))
	require.NoError(t, reserve(100, "a", "b"))
	require.Equal(t, series.Unavailable, series.KindOf(reserve(1, "b")))

	require.NoError(t, reserve(900, "a"))
	// The pool is full. Tenant c stays below its share of a third, so fair.Quota lets it overdraw by two eighths, to
	// 1000 + 2*125. That its queries are also small does not earn it another eighth.
	for range 100 {
		_ = reserve(5, "c")
	}
	require.EqualValues(t, 1250, pool.Used(), "there is only one overdraft")
}
