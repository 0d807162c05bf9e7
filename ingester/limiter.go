package ingester

import (
	"fmt"
	"sync/atomic"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/series"
)

// Thresholds on the number of series in the head, including inactive ones, as multiples of the series limit.
const (
	evictionThreshold = 1.5 // The next eviction run removes inactive series.
	hardLimitFactor   = 2.0 // New series are rejected until inactive ones have been evicted.
)

// limiter decides whether a head may create a series. It enforces the series limit (global_limit.go, active_series.go)
// and the tenant's share of memory (memory.go). It is safe for concurrent use.
type limiter struct {
	*tenantEnv
	head *head.Head // Nil while it is being loaded.

	seriesBySlot *slotCounts  // Nil outside a cluster.
	seriesMemory atomic.Int64 // Approximate bytes of the series in the head, including their labels.
	idleCache    idleCountCache
	// seriesCreated counts the series that have entered the head, including those that have since left.
	seriesCreated atomic.Uint64

	lastLimit      atomic.Int64 // The series limit at the last write, or 0 before the first.
	limitLoweredAt atomic.Int64 // When a write first saw a lower series limit, in Unix ms.
	// overLimitSince is when the head reached hardLimitFactor times the series limit, in Unix ms, or 0 if it is below.
	overLimitSince atomic.Int64

	seriesReserve   reserve // Beyond the series limit and hardLimitFactor times that.
	lastReserveSize int64   // Of seriesReserve. Guarded by tenantHead.createMu.
	namesReserve    reserve // Beyond maxLabelNames.
}

func newLimiter(env *tenantEnv) *limiter {
	l := &limiter{tenantEnv: env}
	if env.ing.opts.OwnedSlots != nil && env.ing.slots.Tracked() {
		l.seriesBySlot = new(slotCounts) // Also without a limit, because a reload may set one.
	}
	return l
}

// count accounts for a series that has entered the head (delta 1) or left it (delta -1). labelBytes is the memory
// for labels that was allocated or freed with it.
func (l *limiter) count(s *head.Series, delta, labelBytes int) {
	l.chargeSeries(s.Name().Metric, int64(delta*(seriesBytes+labelBytes)))
	if delta > 0 {
		l.seriesCreated.Add(1)
	} else {
		l.seriesReserve.add(l.accountOf(s.Name().Metric), -1)
	}
	if !l.ing.slots.Tracked() { // Only a cluster hashes series to slots.
		return
	}
	slot := l.ing.slots.OfSeries(l.name, s)
	if delta > 0 {
		l.ing.slots.Hold(slot) // A series that is loaded from disk has not passed claimSlot.
	}
	if l.seriesBySlot != nil {
		l.seriesBySlot[slot].Add(int32(delta))
	}
}

// maxSeries returns the tenant's current series limit, or 0 if it has none.
func (l *limiter) maxSeries() int { return l.ing.cfg.Limits.For(l.name).MaxSeries }

// headExceeds reports whether the tenant's active and inactive series together reach factor times its limit.
// In a cluster, it compares this ingester's series with its share of that limit.
func (l *limiter) headExceeds(factor float64) bool {
	limit := factor * float64(l.maxSeries())
	return limit > 0 && l.reachesShare(l.head.NumSeries(), limit)
}

// memoryFullError rejects a new series because of memory pressure.
type memoryFullError struct {
	limit          int64
	permanent      bool // The condition has outlasted memoryFullTimeout, so the client should not retry.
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
	}
	return fmt.Sprintf("memory is full (limit %d bytes); new series are rejected until memory is freed", e.limit)
}

// seriesLimitError rejects a new series because the tenant has too many active ones.
type seriesLimitError struct {
	limit       int
	clusterWide bool
	idleCounted bool // If false, idle series were taken for active ones, so there may be room after all.
}

func (e *seriesLimitError) Error() string {
	if !e.clusterWide {
		return fmt.Sprintf("per-tenant series limit of %d exceeded", e.limit)
	}
	return fmt.Sprintf("per-tenant series limit of %d exceeded (cluster-wide; an ingester has reached its share)",
		e.limit)
}

// admitSeries rejects a new series if the tenant is at a limit, memory is full, or queriers do not know yet to ask
// this ingester for it (see claimSlot). The caller holds tenantHead.createMu.
func (l *limiter) admitSeries(ls series.LabelBytes) error {
	l.renewReserves()
	if err := l.checkLimits(ls); err != nil {
		return l.admitFromReserves(ls, err)
	}
	return l.ing.slots.Claim(l.name, ls)
}

// checkLimits returns an error if a series without priority must be rejected.
func (l *limiter) checkLimits(ls series.LabelBytes) error {
	if names := l.excessLabelNames(ls); len(names) > 0 {
		return &labelNamesError{name: names[0]}
	}
	// A series whose slot has just moved here may already exist in the cluster, so limitApplies allows it a higher limit.
	if err := l.checkSeriesLimit(); err != nil && l.limitApplies(ls, err) {
		return err
	}
	return l.checkMemory()
}

// maxLabelNames is the number of distinct label names at which a head stops accepting new ones. Each name takes about
// as much memory as a series, and is listed in the manifest of its block.
const maxLabelNames = 20_000

// labelNamesError rejects a series whose label would exceed maxLabelNames.
type labelNamesError struct{ name string }

func (e *labelNamesError) Error() string {
	return fmt.Sprintf("label name %.80q is new, and the tenant has reached the limit of %d label names; "+
		"put IDs into the values of labels instead of their names", e.name, maxLabelNames)
}

// excessLabelNames returns the new label names of a series if the head has reached maxLabelNames.
func (l *limiter) excessLabelNames(ls series.LabelBytes) (names []string) {
	if l.head.NumLabelNames() < maxLabelNames {
		return nil
	}
	for name, _, rest, ok := ls.Next(); ok; name, _, rest, ok = rest.Next() {
		if string(name) != model.MetricNameLabel && !l.head.HasLabelName(string(name)) {
			names = append(names, string(name))
		}
	}
	return names
}

// checkSeriesLimit returns an error if the tenant has reached its limit of active series.
// Active series are neither stale nor idle. Without a recent count of the idle ones, the client is told to retry.
func (l *limiter) checkSeriesLimit() *seriesLimitError {
	limit := l.maxSeries()
	if limit == 0 {
		return nil
	}
	active, idleCounted := l.activeSeries()
	if !l.reachesShare(active, float64(limit)) {
		return nil
	}
	return &seriesLimitError{limit: limit, clusterWide: l.seriesBySlot != nil, idleCounted: idleCounted}
}

// checkMemory returns an error if the process is short of memory, or the tenant's head is too large.
func (l *limiter) checkMemory() error {
	i := l.ing
	switch {
	case !l.startAdmits():
		return errOthersLoading
	case !l.memoryAdmits():
		// The error stays retryable, even after the timeout, if other tenants have filled the memory; see staysFull.
		return &memoryFullError{limit: i.cfg.MemoryLimit, permanent: l.staysFull()}
	case l.headExceeds(hardLimitFactor):
		l.overLimitSince.CompareAndSwap(0, i.now().UnixMilli())
		// freeing means that an eviction is under way. A slow one must not make clients drop their samples.
		permanent := !i.memory.freeing() && i.memoryTimeoutExpired(l.overLimitSince.Load())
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
