package ingester

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/loop"
)

// readerGate intermittently blocks new queries during an eviction. TSDB removes series only at a moment when the head
// has no readers, and would wait forever if queries always overlapped. Because no series can be created until then, the
// gate also preempts queries that do not finish soon. The zero value is an open gate.
type readerGate struct {
	opened  atomic.Pointer[chan struct{}] // Closed when the gate opens. Nil while it is open.
	queries sync.Map                      // The *budget.Budget of each open snapshot that reads the head, by snapshot.
}

// The gate first stays closed for minGateHold, which exceeds the interval at which TSDB polls for readers. The time
// doubles with each attempt, up to maxGateHold, to outlast slow queries.
const (
	minGateHold = 2 * time.Second
	maxGateHold = 30 * time.Second
	// preemptAfter is how long the gate is closed before it preempts queries.
	preemptAfter = time.Second
	// maxEvictionWait is how long new series wait for the removal of evicted ones before they are rejected.
	maxEvictionWait = 5 * time.Second
)

// run calls f, which performs the eviction. Until f returns, it alternates between closing the gate, so that readers
// drain, and opening it, so that queries are not starved. While writing is set, TSDB is writing a block and not waiting
// for readers, so the gate stays open.
func (g *readerGate) run(ctx context.Context, writing *atomic.Bool, f func() error) error {
	defer g.open()
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	wg.Go(func() {
		g.cycle(ctx, writing)
		// After cancellation, keep the gate closed until f returns: shutdown waits for f, and f waits for readers.
		g.close()
	})
	return f()
}

// cycle closes and opens the gate until ctx is done.
func (g *readerGate) cycle(ctx context.Context, writing *atomic.Bool) {
	const pollInterval = 100 * time.Millisecond
	for hold := minGateHold; loop.Sleep(ctx, pollInterval) == nil; {
		if writing.Load() {
			continue
		}
		g.close()
		for held := time.Duration(0); held < hold && !writing.Load(); held += pollInterval {
			if held >= preemptAfter {
				for _, b := range g.queries.Range {
					b.(*budget.Budget).Preempt()
				}
			}
			if loop.Sleep(ctx, pollInterval) != nil {
				return
			}
		}
		g.open()
		if !writing.Load() {
			_ = loop.Sleep(ctx, hold)
			hold = min(2*hold, maxGateHold)
		}
	}
}

func (g *readerGate) close() { g.opened.CompareAndSwap(nil, new(make(chan struct{}))) }

func (g *readerGate) open() {
	if opened := g.opened.Swap(nil); opened != nil {
		close(*opened)
	}
}

// wait blocks until the gate is open or ctx is done.
func (g *readerGate) wait(ctx context.Context) error {
	for opened := g.opened.Load(); opened != nil; opened = g.opened.Load() {
		select {
		case <-*opened:
		case <-ctx.Done():
			return fmt.Errorf("wait for series eviction: %w", errors.Join(ctx.Err(), context.Cause(ctx)))
		}
	}
	return nil
}
