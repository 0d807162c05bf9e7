package ingester

import (
	"context"
	"sync"
	"sync/atomic"

	"github.com/varvedb/varve/pkg/series"
)

// appendGate lets background work wait for appends, or keep them out. The zero value is open.
//
// INVARIANT: An append is between enter and leave from before its first call to TSDB until after its last commit.
type appendGate struct {
	// flushing is read-locked by each append, and locked while the entire head is compacted. Appends fail instead of
	// waiting for it.
	flushing sync.RWMutex
	// barrier is read-locked by each append, so that wait can wait for those in flight.
	barrier sync.RWMutex
	fence   atomic.Pointer[fence]
}

// fence is a time range that appends must stay out of until lifted is closed.
type fence struct {
	timeRange
	lifted chan struct{}
}

// enter returns nil once no fence is in the way of b. It fails while the gate is closed, or if ctx is done first.
func (g *appendGate) enter(ctx context.Context, b *series.Batch) error {
	if !g.flushing.TryRLock() {
		return series.Errorf(series.Unavailable, "head is being flushed to blocks; retry later")
	}
	for {
		g.barrier.RLock()
		f := g.fence.Load()
		if f == nil || oldestSince(b, f.from) >= f.to {
			return nil
		}
		g.barrier.RUnlock()
		select {
		case <-f.lifted:
		case <-ctx.Done():
			g.flushing.RUnlock()
			return series.Errorf(series.Unavailable, "wait for head compaction: %w", context.Cause(ctx))
		}
	}
}

func (g *appendGate) leave() {
	g.barrier.RUnlock()
	g.flushing.RUnlock()
}

// wait returns once all in-flight appends have finished. New appends block in the meantime.
func (g *appendGate) wait() {
	g.barrier.Lock()
	defer g.barrier.Unlock()
}

// close waits for in-flight appends, and rejects new ones until open is called.
func (g *appendGate) close() (open func()) {
	g.flushing.Lock()
	return g.flushing.Unlock
}

// raiseFence waits for in-flight appends, and delays those with a sample in r until lift is called. There can be only
// one fence at a time.
func (g *appendGate) raiseFence(r timeRange) (lift func()) {
	f := &fence{r, make(chan struct{})}
	g.fence.Store(f)
	g.wait()
	return func() {
		g.fence.Store(nil)
		close(f.lifted)
	}
}
