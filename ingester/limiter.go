package ingester

import (
	"fmt"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunks"
)

// Thresholds on the number of series in the head, including inactive ones, as multiples of the series limit.
const (
	evictionThreshold = 1.5 // The next eviction run removes inactive series.
	hardLimitFactor   = 2.0 // New series are rejected until inactive ones have been evicted.
)

// maxSeries returns the tenant's current series limit, or 0.
func (t *tenantDB) maxSeries() int { return t.ing.cfg.Limits.For(t.name).MaxSeries }

// headExceeds reports whether the tenant's active and inactive series together reach factor times its limit.
func (t *tenantDB) headExceeds(factor float64) bool {
	head, limit := t.head.Load(), factor*float64(t.maxSeries())
	return head != nil && limit > 0 && t.reachesShare(head, head.NumSeries(), limit)
}

// seriesLifecycle implements tsdb.SeriesLifecycleCallback. It rejects a new series if the tenant is at its limit,
// memory is full, or queriers do not know yet to ask this ingester for it (see claimSlot). WAL replay is exempt.
type seriesLifecycle struct{ tenant *tenantDB }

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
}

func (e *seriesLimitError) Error() string {
	if !e.clusterWide {
		return fmt.Sprintf("per-tenant series limit of %d exceeded", e.limit)
	}
	return fmt.Sprintf("per-tenant series limit of %d exceeded (cluster-wide; an ingester has reached its share)",
		e.limit)
}

func (s seriesLifecycle) PreCreation(ls labels.Labels) error {
	if err := s.checkLimit(); err != nil && s.tenant.limitApplies(ls, err) {
		return err
	}
	if err := s.checkMemory(); err != nil {
		return err
	}
	return s.tenant.claimSlot(ls)
}

// checkCapacity returns an error if the series limit or memory pressure currently prevents the creation of series.
func (s seriesLifecycle) checkCapacity() error {
	if err := s.checkLimit(); err != nil {
		return err
	}
	return s.checkMemory()
}

// checkLimit returns an error if the tenant has reached its limit of active series.
func (s seriesLifecycle) checkLimit() *seriesLimitError {
	head, limit := s.tenant.head.Load(), s.tenant.maxSeries()
	if head == nil || limit == 0 || !s.tenant.reachesShare(head, s.tenant.activeSeries(head), float64(limit)) {
		return nil
	}
	return &seriesLimitError{limit: limit, clusterWide: s.tenant.seriesBySlot != nil}
}

// checkMemory returns an error if the process is short of memory, or the tenant's head is too large.
func (s seriesLifecycle) checkMemory() error {
	i, cfg, e := s.tenant.ing, &s.tenant.ing.cfg, &s.tenant.eviction
	switch {
	case s.tenant.head.Load() == nil:
	case !s.tenant.memoryAdmits():
		// A tenant must not lose samples because another has filled the memory, so its client keeps retrying.
		permanent := !s.tenant.belowShare() && i.memoryTimeoutExpired(i.memFullSince.Load())
		return &memoryFullError{limit: cfg.MemoryLimit, permanent: permanent}
	case e.removingSince.Load() != 0:
		permanent := !s.tenant.belowShare() && i.memoryTimeoutExpired(e.removingSince.Load())
		return &memoryFullError{limit: cfg.MemoryLimit, permanent: permanent, evicting: true}
	case s.tenant.headExceeds(hardLimitFactor):
		e.overLimitSince.CompareAndSwap(0, i.now().UnixMilli())
		i.notifyEviction()
		permanent := i.memoryTimeoutExpired(e.overLimitSince.Load())
		return &memoryFullError{limit: cfg.MemoryLimit, permanent: permanent, overHardLimit: true}
	case e.overLimitSince.Load() != 0:
		e.overLimitSince.Store(0)
	}
	return nil
}

// memoryTimeoutExpired reports whether memoryFullTimeout has passed since the given Unix ms.
func (i *Ingester) memoryTimeoutExpired(since int64) bool {
	return i.now().UnixMilli()-since >= i.cfg.memoryFullTimeout.Milliseconds()
}

func (s seriesLifecycle) PostCreation(ls labels.Labels) {
	s.tenant.addSlotCount(ls, 1)
	if m := &s.tenant.ing.memory; m.measuring.Load() {
		m.created.Add(1)
	}
	if s.tenant.head.Load() != nil { // Not during WAL replay.
		s.tenant.backup.add(ls)
	}
	s.tenant.chargeSeries(ls, 1)
}

func (s seriesLifecycle) PostDeletion(deleted map[chunks.HeadSeriesRef]labels.Labels) {
	for ref, ls := range deleted {
		s.tenant.origins.remove(storage.SeriesRef(ref))
		s.tenant.addSlotCount(ls, -1)
		s.tenant.chargeSeries(ls, -1)
	}
}
