package ingester

import (
	"fmt"
	"sync/atomic"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/pkg/loop"
)

// Thresholds on the number of series in the head, including inactive ones, as multiples of the series limit.
const (
	evictionThreshold = 1.5 // The next eviction run removes inactive series.
	hardLimitFactor   = 2.0 // New series are rejected until inactive ones have been evicted.
)

// limiter decides whether a head may create a series. It enforces the series limit (global_limit.go, active_series.go)
// and the tenant's share of memory (memory.go). It is safe for concurrent use.
//
// INVARIANT: It rejects nothing during WAL replay, whose samples have been acknowledged.
type limiter struct {
	*tenantEnv
	head     atomic.Pointer[tsdb.Head] // Nil until WAL replay has finished.
	eviction *evictionState

	seriesBySlot *slotCounts  // Nil outside a cluster.
	seriesMemory atomic.Int64 // Approximate bytes of the series in the head, including their labels.
	idleCache    idleCountCache
	// seriesCreated counts the series that have entered the head, including those that have since left.
	seriesCreated atomic.Uint64

	lastLimit      atomic.Int64 // The series limit at the last write, or 0 before the first.
	limitLoweredAt atomic.Int64 // When a write first saw a lower series limit, in Unix ms.
	// overLimitSince is when the head reached hardLimitFactor times the series limit, in Unix ms, or 0 if it is below.
	overLimitSince atomic.Int64
}

func newLimiter(env *tenantEnv, eviction *evictionState) *limiter {
	l := &limiter{tenantEnv: env, eviction: eviction}
	if env.ing.opts.OwnedSlots != nil && env.ing.held.keys != nil {
		l.seriesBySlot = new(slotCounts) // Also without a limit, because a reload may set one.
	}
	return l
}

func (l *limiter) replaying() bool { return l.head.Load() == nil }

// count accounts for a series that has been created (delta 1) or deleted (delta -1).
func (l *limiter) count(ls labels.Labels, delta int32) {
	if l.seriesBySlot != nil {
		l.seriesBySlot[l.slotOf(ls)].Add(delta)
	}
	l.chargeSeries(ls, int64(delta))
}

// maxSeries returns the tenant's current series limit, or 0.
func (l *limiter) maxSeries() int { return l.ing.cfg.Limits.For(l.name).MaxSeries }

// headExceeds reports whether the tenant's active and inactive series together reach factor times its limit.
func (l *limiter) headExceeds(factor float64) bool {
	head, limit := l.head.Load(), factor*float64(l.maxSeries())
	return head != nil && limit > 0 && l.reachesShare(head, head.NumSeries(), limit)
}

// memoryFullError rejects a new series because of memory pressure.
type memoryFullError struct {
	limit          int64
	permanent      bool // The condition has outlasted memoryFullTimeout, so the client should not retry.
	evicting       bool // Evicted series are being removed from the head.
	overHardLimit  bool // The head has reached hardLimitFactor times the series limit.
	largeHistogram bool // What is rejected is a sample; see checkHistogramMemory.
}

func (e *memoryFullError) Error() string {
	switch {
	case e.largeHistogram:
		return fmt.Sprintf("memory is full (limit %d bytes); native histograms of more than about %d buckets are "+
			"rejected until memory is freed", e.limit, maxHistogramBytesWhenFull/8)
	case e.overHardLimit:
		return "tenant has twice as many series in memory as its limit, most of them inactive; " +
			"new series are rejected until those are evicted"
	case e.evicting:
		return "inactive series are being evicted to free memory; new series are rejected until that completes"
	}
	return fmt.Sprintf("memory is full (limit %d bytes); new series are rejected until memory is freed", e.limit)
}

type seriesLimitError struct {
	limit       int
	clusterWide bool
	idleCounted bool // Otherwise idle series were taken for active ones, so there may be room after all.
}

func (e *seriesLimitError) Error() string {
	if !e.clusterWide {
		return fmt.Sprintf("per-tenant series limit of %d exceeded", e.limit)
	}
	return fmt.Sprintf("per-tenant series limit of %d exceeded (cluster-wide; an ingester has reached its share)",
		e.limit)
}

// PreCreation rejects a new series if the tenant is at its limit, memory is full, or queriers do not know yet to ask
// this ingester for it (see claimSlot).
func (l *limiter) PreCreation(ls labels.Labels) error {
	if err := l.checkLimit(); err != nil && l.limitApplies(ls, err) {
		return err
	}
	if err := l.checkMemory(); err != nil {
		return err
	}
	return l.claimSlot(ls)
}

// checkCapacity returns an error if the series limit or memory pressure currently prevents the creation of series.
func (l *limiter) checkCapacity() error {
	if err := l.checkLimit(); err != nil {
		return err
	}
	return l.checkMemory()
}

// checkLimit returns an error if the tenant has reached its limit of active series.
func (l *limiter) checkLimit() *seriesLimitError {
	head, limit := l.head.Load(), l.maxSeries()
	if head == nil || limit == 0 {
		return nil
	}
	active, idleCounted := l.activeSeries(head)
	if !l.reachesShare(head, active, float64(limit)) {
		return nil
	}
	return &seriesLimitError{limit: limit, clusterWide: l.seriesBySlot != nil, idleCounted: idleCounted}
}

// checkMemory returns an error if the process is short of memory, or the tenant's head is too large.
func (l *limiter) checkMemory() error {
	i := l.ing
	switch {
	case l.replaying():
	case !l.memoryAdmits():
		return &memoryFullError{limit: i.cfg.MemoryLimit, permanent: l.staysFull()}
	case l.eviction.removingSince.Load() != 0:
		permanent := !l.belowShare() && i.memoryTimeoutExpired(l.eviction.removingSince.Load())
		return &memoryFullError{limit: i.cfg.MemoryLimit, permanent: permanent, evicting: true}
	case l.headExceeds(hardLimitFactor):
		l.overLimitSince.CompareAndSwap(0, i.now().UnixMilli())
		loop.Notify(i.evictCh)
		permanent := i.memoryTimeoutExpired(l.overLimitSince.Load())
		return &memoryFullError{limit: i.cfg.MemoryLimit, permanent: permanent, overHardLimit: true}
	case l.overLimitSince.Load() != 0:
		l.overLimitSince.Store(0)
	}
	return nil
}

// memoryTimeoutExpired reports whether memoryFullTimeout has passed since the given Unix ms.
func (i *Ingester) memoryTimeoutExpired(since int64) bool {
	return i.now().UnixMilli()-since >= i.cfg.memoryFullTimeout.Milliseconds()
}
