package ingester

import (
	"cmp"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/slots"
)

// In a cluster, the series limit applies to a tenant's series on all ingesters. Series are hashed into shards called
// slots. Each ingester counts the series in the slots that it owns and extrapolates to the rest. When a slot moves to
// another ingester, its series stay in the old owner's head until it is compacted, but only the new owner counts them.

// slotCounts holds the number of series in a tenant's head, by slot.
type slotCounts [slots.Count]atomic.Int32

func (c *slotCounts) get(slot slots.Slot) int { return int(c[slot].Load()) }

// resetSlotCounts must be called before the head is opened. Tenants without a limit are counted too, because a reload
// may give them one.
func (t *tenantDB) resetSlotCounts() {
	t.seriesBySlot = nil
	if t.ing.opts.OwnedSlots != nil && t.ing.held.keys != nil {
		t.seriesBySlot = new(slotCounts)
	}
}

func (t *tenantDB) addSlotCount(ls labels.Labels, delta int32) {
	if t.seriesBySlot != nil {
		t.seriesBySlot[t.slotOf(ls)].Add(delta)
	}
}

// seriesEstimate is an estimate of a tenant's series count across all slots.
type seriesEstimate struct {
	expected   float64
	lowerBound float64 // Lower confidence bound. The limit is enforced against it.
}

// tQuantile returns the number of standard errors between the estimate and its lower bound. It approximates a quantile
// of Student's t-distribution with df degrees of freedom, and tends to 4. For a tenant just below its limit, the
// probability that any of 30 ingesters considers it over the limit is then 0.1%.
func tQuantile(df float64) float64 { return 4 + 17/df + 64/(df*df) }

// estimateSeries extrapolates the series counts of the owned slots to all slots. Slots are assigned by hash, so the
// owned ones are a random sample. If the series are concentrated in a few slots, the variance is high and the lower
// bound falls back to the observed count. If all slots are owned, the result is exact.
func estimateSeries(count func(slots.Slot) int, owned slots.Set) seriesEstimate {
	k := float64(owned.Len())
	if k == 0 {
		return seriesEstimate{}
	}
	sum, squares := 0.0, 0.0
	for slot := range owned.Slots() {
		n := float64(count(slot))
		sum += n
		squares += n * n
	}
	expected := sum / k * slots.Count
	if k == 1 {
		return seriesEstimate{expected: expected, lowerBound: sum}
	}
	variance := (squares - sum*sum/k) / (k - 1)
	// Standard error of the mean, with the finite population correction.
	stdErr := math.Sqrt(max(0, variance) / k * (1 - k/slots.Count))
	return seriesEstimate{expected: expected, lowerBound: max(sum, expected-tQuantile(k-1)*stdErr*slots.Count)}
}

// estimateGlobal estimates the tenant's cluster-wide series count. It returns nil if the count cannot reach limit even
// if all numLocal series in this head are extrapolated to the cluster.
func (t *tenantDB) estimateGlobal(numLocal uint64, limit float64) *seriesEstimate {
	owned := t.ing.opts.OwnedSlots()
	if float64(numLocal)*slots.Count < limit*float64(owned.Len()) {
		return nil // Fast path: this runs for every new series.
	}
	return new(estimateSeries(t.seriesBySlot.get, owned))
}

// checkGlobalLimit returns an error if the tenant has reached its cluster-wide limit, given the total and active series
// in the local head.
func (t *tenantDB) checkGlobalLimit(limit int, total, active uint64) *seriesLimitError {
	est := t.estimateGlobal(active, float64(limit))
	if est == nil {
		return nil
	}
	// The per-slot counts include inactive series, so scale the estimate by the head's share of active ones. That share
	// is similar in all slots, because a series usually falls into the same slot as the one it replaces.
	activeRatio := float64(active) / float64(total)
	est.expected, est.lowerBound = est.expected*activeRatio, est.lowerBound*activeRatio
	if est.lowerBound >= float64(limit) { // False for an empty head, where the ratio is NaN.
		return &seriesLimitError{limit: limit, estimate: est}
	}
	return nil
}

// handoverLimitFactor multiplies the series limit for slots that recently moved to this ingester.
const handoverLimitFactor = 2

// limitApplies reports whether a new series must be rejected, given that the tenant is at its limit. A series in a slot
// that recently moved here may already exist in the cluster, so it gets a higher limit. Lowering the limit ends that
// exception, since the operator then wants new series to stop.
func (t *tenantDB) limitApplies(ls labels.Labels, limitErr *seriesLimitError) bool {
	if limitErr.estimate == nil {
		return true
	}
	i := t.ing
	owned, slot := i.opts.OwnedSlots(), t.slotOf(ls)
	if !owned.Has(slot) {
		// Either this ingester's or the distributor's cluster view is stale. The slot's owner enforces the limit.
		return false
	}
	i.ownership.update(owned, i.opts.PeerSlots, i.now(), i.cfg.SeriesLimitGracePeriod)
	if recent := i.ownership.gainedSince(time.UnixMilli(t.limitLoweredAt.Load())); recent.Has(slot) {
		return limitErr.estimate.lowerBound >= handoverLimitFactor*float64(limitErr.limit)
	}
	return true
}

// observeLimit records when the tenant's series limit is lowered.
func (t *tenantDB) observeLimit(now time.Time) {
	limit := cmp.Or(int64(t.maxSeries()), math.MaxInt64)
	if t.lastLimit.Load() != limit && t.lastLimit.Swap(limit) > limit {
		t.limitLoweredAt.Store(now.UnixMilli())
	}
}

// ownedSeries returns the active series in the slots that this ingester owns, divided by the replication factor, so
// that the sum over all ingesters is the tenant's total.
func (t *tenantDB) ownedSeries() float64 {
	total, active := t.countSeries(t.db.Head())
	if t.seriesBySlot == nil || total == 0 {
		return float64(active)
	}
	owned, n := t.ing.opts.OwnedSlots(), 0
	for slot := range owned.Slots() {
		n += t.seriesBySlot.get(slot)
	}
	return float64(n) * float64(active) / float64(total) / float64(max(1, t.ing.opts.ReplicationFactor))
}

// ownershipTracker tracks the slots that recently moved to this ingester. Their series look new here, but may already
// count toward the limit elsewhere.
type ownershipTracker struct {
	mu          sync.Mutex // Guards the fields below.
	owned       slots.Set
	initialized bool       // update has seen a non-empty set. Until then, owned keeps the value from init.
	gains       []slotGain // Oldest first.
}

// slotGain is a set of slots gained at about the same time.
type slotGain struct {
	slots slots.Set
	at    time.Time
}

// gainMergeWindow bounds the number of gains: those closer together than this are merged.
const gainMergeWindow = time.Minute

// init sets the slots that had local data at startup. Their series are not new here, so they do not count as gained.
func (o *ownershipTracker) init(held slots.Set) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.owned = held
}

// update records the currently owned slots, and forgets the gains that are older than grace. A slot only counts
// as gained if another ingester has data for it. Otherwise, as in a new cluster, all of its series really are new.
func (o *ownershipTracker) update(owned slots.Set, peerSlots func() slots.Set, now time.Time, grace time.Duration) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.initialized = o.initialized || !owned.Empty(); !o.initialized {
		return
	}
	gained := owned.Without(o.owned)
	if !gained.Empty() {
		gained = gained.Intersection(peerSlots())
	}
	if !gained.Empty() {
		if last := len(o.gains) - 1; last >= 0 && now.Sub(o.gains[last].at) < gainMergeWindow {
			o.gains[last] = slotGain{o.gains[last].slots.Union(gained), now}
		} else {
			o.gains = append(o.gains, slotGain{gained, now})
		}
	}
	o.owned = owned
	o.gains = slices.DeleteFunc(o.gains, func(g slotGain) bool { return now.Sub(g.at) >= grace })
}

// gainedSince returns the owned slots that were gained at or after since, and within the grace period.
func (o *ownershipTracker) gainedSince(since time.Time) (recent slots.Set) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, g := range o.gains {
		if !g.at.Before(since) {
			recent = recent.Union(g.slots)
		}
	}
	return recent.Intersection(o.owned)
}

// OwnershipChanged must be called promptly when the result of Options.OwnedSlots changes. If peers receive a slot's
// first samples before the call, the slot looks as if it had moved here, and its series limit is temporarily doubled.
func (i *Ingester) OwnershipChanged() {
	if i.opts.OwnedSlots != nil && i.ready.Load() {
		i.ownership.update(i.opts.OwnedSlots(), i.opts.PeerSlots, i.now(), i.cfg.SeriesLimitGracePeriod)
	}
}
