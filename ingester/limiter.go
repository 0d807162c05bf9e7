package ingester

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/ingester/admit"
	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/ingester/memory"
	"github.com/varvedb/varve/ingester/placement"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// The approximate memory of the parts of a head, in bytes.
const (
	seriesBytes = 230       // A series with a quarter of an hour of samples, without its label set.
	headBytes   = 512 << 10 // An open tenant without series.
)

// limiter counts what a head holds, and asks package admit whether it may grow. It is safe for concurrent use.
//
// In a cluster, the series limit applies to a tenant's series on all ingesters. Each ingester enforces the share that
// corresponds to the slots that it owns. When a slot moves, the slot's series stay in the old owner's head until they
// are cut, but only the new owner counts them. For example, with a limit of 1,000,000, an ingester that owns half of
// the slots admits 500,000 active series in those slots.
type limiter struct {
	tenant     string
	cfg        *Config
	slots      *placement.Slots
	memory     *memory.Monitor
	now        func() time.Time
	otherBytes func() int64 // The tenant's memory apart from its series.
	head       *head.Head   // Nil while it is being loaded.

	bytes      atomic.Int64  // Of the series in the head, including their labels and histograms.
	histograms sync.Map      // From the series ID to the int64 size of its largest histogram.
	created    atomic.Uint64 // The series that have entered the head, including those that have since left.
	idle       idleCountCache
	// hasGPUs is set by a distributor's batch, or by a GPU's series in the head. The latter outlasts a restart, after
	// which a sender that is retrying other series would send none.
	hasGPUs atomic.Bool

	lastLimit      atomic.Int64 // The series limit at the last write, or 0 before the first.
	limitLoweredAt atomic.Int64 // When a write first saw a lower series limit, in Unix ms.

	createMu       sync.Mutex // Makes admitting and activating a series one step, and guards oversizedSince.
	oversizedSince time.Time  // When admit.HeadSize first refused a series, or zero.

	mu         sync.Mutex // Guards the fields below. The head calls count under a lock, so never call the head with mu.
	priority   map[string]admit.Holding
	hold       admit.Hold
	allowances allowances
	bySlot     [slots.Count]int32 // The series in the head.
	owned      slots.Set          // As last seen.
	inAll      int32              // The sum of bySlot.
	inOwned    int32              // The sum of bySlot over owned.
}

// refusal is why a sample is not stored.
type refusal struct {
	admit.Decision
	explain func() error // It is lazy, because a flood has millions of refusals.
}

// create creates the series with the given labels for a sample, or returns a refusal.
func (l *limiter) create(app *head.Appender, ls series.LabelBytes, sample *head.Sample) (*head.Series, *refusal) {
	l.createMu.Lock()
	defer l.createMu.Unlock()
	allowance, refused := l.admit(ls, sample)
	if refused == nil {
		s := app.GetOrCreate(ls)
		if allowance != nil {
			l.mu.Lock()
			l.allowances.add(s, grant{key: *allowance, bytes: int64(seriesBytes + head.LabelSetBytes + len(ls))})
			l.mu.Unlock()
		}
		return s, nil
	}
	if s := app.ByLabels(ls); s != nil { // Another request has just created it.
		return s, nil
	}
	return nil, refused
}

// revive appends a sample that makes an inactive series active again, or returns a refusal. ls has the series' labels.
func (l *limiter) revive(
	app *head.Appender, s *head.Series, ls series.LabelBytes, sample *head.Sample,
) (head.Outcome, *refusal, error) {
	l.createMu.Lock()
	defer l.createMu.Unlock()
	if t := l.seriesCounts(); t.AtLimit() && s.IsInactive() { // Another request may have just revived it.
		returning := admit.Series{Class: l.classOf(s.Name().Metric), Ownership: l.ownership(ls, l.now())}
		if d := admit.DecideReturn(returning, t); d.Verdict != admit.Accept {
			return head.Withheld, &refusal{Decision: d, explain: func() error { return l.explain(d.Cause, "") }}, nil
		}
	}
	outcome, err := app.Append(s, sample)
	return outcome, nil, err
}

// admit returns no refusal if a new series may be created, and the allowance that the series needs for that, if any.
// The caller must hold createMu.
func (l *limiter) admit(ls series.LabelBytes, sample *head.Sample) (allowance *allowanceKey, _ *refusal) {
	t := l.describe()
	m := l.memory.State()
	newName := l.newLabelName(ls)
	s := admit.Series{Metric: string(ls.Get(model.MetricNameLabel)), HasNewName: newName != ""}
	if !t.Oversized() {
		l.oversizedSince = time.Time{}
	}
	// The other facts about a series can only count in its favor, so they are gathered only if the series would be
	// refused without them.
	if admit.Decide(s, t, m).Verdict != admit.Accept {
		var d admit.Decision
		if d, allowance = l.reconsider(ls, sample, s, t, m); d.Verdict != admit.Accept {
			return nil, l.refuse(d, sample, m, func() error { return l.explain(d.Cause, newName) })
		}
	}
	if err := l.slots.Claim(l.tenant, ls); err != nil { // Queriers would not ask this ingester for the series yet.
		return nil, &refusal{Decision: admit.Decision{Verdict: admit.Retry}, explain: func() error { return err }}
	}
	return allowance, nil
}

// reconsider completes s and t, and decides again. It also returns the allowance on which the decision rests, if any.
// The caller must hold createMu.
func (l *limiter) reconsider(
	ls series.LabelBytes, sample *head.Sample, s admit.Series, t admit.Tenant, m admit.Memory,
) (admit.Decision, *allowanceKey) {
	now := l.now()
	s.Class = l.classOf(s.Metric)
	s.IsHistorical = isHistorical(sample.T, now.UnixMilli())
	s.Ownership = l.ownership(ls, now)
	t.OversizedFor = now.Sub(cmp.Or(l.oversizedSince, now))

	l.mu.Lock()
	defer l.mu.Unlock()
	t.Priority = l.priority
	t.Allowances = l.allowances.all
	d := admit.Decide(s, t, m)
	if d.Cause == admit.HeadSize {
		l.oversizedSince = cmp.Or(l.oversizedSince, now)
	}
	if d.Verdict == admit.Accept || s.Class != admit.Input {
		return d, nil
	}
	key := allowanceKey{allowanceKind{metric: s.Metric, isZero: sample.V == 0}, l.gpuOf(ls)}
	if key.gpu == "" {
		return d, nil
	}
	isUsedUp, held := l.allowances.state(key, l.idleCutoff(sample.T))
	// A flood also sends stale markers for the series that were refused. They would be inactive at once, and never use
	// the allowance up.
	isUsedUp = isUsedUp || sample.IsStale()
	return admit.DecideAllowance(d, isUsedUp, held, s, t, m), &key
}

// refuse returns the refusal of a sample, which it makes permanent if retries have held back GPUs for too long.
func (l *limiter) refuse(d admit.Decision, sample *head.Sample, m admit.Memory, explain func() error) *refusal {
	l.mu.Lock()
	defer l.mu.Unlock()
	limited := d
	if l.hasGPUs.Load() {
		limited, l.hold = l.hold.Limit(d, time.UnixMilli(sample.T), l.now(), m)
	}
	if limited == d {
		return &refusal{Decision: d, explain: explain}
	}
	return &refusal{Decision: limited, explain: func() error {
		return fmt.Errorf("%w; retries of over %s would delay the tenant's GPU alerts", explain(), admit.MaxHold)
	}}
}

// gpuOf returns the ID of the GPU that a series names, or "".
func (l *limiter) gpuOf(ls series.LabelBytes) string {
	if l.cfg.GPULabels == nil {
		return ""
	}
	for _, name := range l.cfg.GPULabels(l.tenant) {
		if id := ls.Get(name); len(id) > 0 {
			return string(id)
		}
	}
	return ""
}

// explain returns the error for a sender whose series a limit has refused.
func (l *limiter) explain(cause admit.Cause, newName string) error {
	switch cause {
	case admit.LabelNames:
		return fmt.Errorf("label name %.80q is new, and the tenant has reached the limit of %d label names; "+
			"put IDs into the values of labels instead of their names", newName, admit.MaxLabelNames)
	case admit.ActiveSeries:
		scope := ""
		if _, inCluster := l.slots.Owned(); inCluster {
			scope = " (cluster-wide; an ingester has reached its share)"
		}
		return fmt.Errorf("per-tenant series limit of %d exceeded%s; find runaway labels with varve usage, or raise "+
			"max_series above varve_tenant_series", l.maxSeries(), scope)
	case admit.Start:
		return errors.New("ingester is starting, and needs its memory for the series on disk; retry later")
	case admit.HeadSize:
		return errors.New("tenant has twice as many series in memory as its limit, most of them inactive; " +
			"new series are rejected until those are evicted")
	}
	return fmt.Errorf("memory is full (limit %d bytes); new series are rejected until memory is freed", l.cfg.MemoryLimit)
}

// admitHistogram returns nil if a native histogram may be stored.
func (l *limiter) admitHistogram(sample *head.Sample) *refusal {
	if !l.memory.Full() { // This runs for each sample.
		return nil
	}
	s := admit.Series{IsHistorical: isHistorical(sample.T, l.now().UnixMilli())}
	m := l.memory.State()
	d := admit.DecideHistogram(sample.Size(), s, admit.Tenant{Bytes: l.tenantBytes()}, m)
	if d.Verdict == admit.Accept {
		return nil
	}
	return l.refuse(d, sample, m, func() error {
		return fmt.Errorf("memory is full (limit %d bytes); native histograms of more than about %d buckets are "+
			"rejected until memory is freed", l.cfg.MemoryLimit, admit.MaxHistogramBytes/8)
	})
}

// describe returns what the head holds, without the fields that only a decision on a series needs.
func (l *limiter) describe() admit.Tenant {
	t := l.seriesCounts()
	t.LabelNames = l.head.NumLabelNames()
	t.Bytes = l.tenantBytes()
	return t
}

// seriesCounts is like describe, but has only what the series limit goes by.
func (l *limiter) seriesCounts() admit.Tenant {
	t := admit.Tenant{MaxSeries: float64(l.maxSeries()), Series: int(l.head.NumSeries())}
	t.Active, t.IdleCounted = l.activeSeries()
	if t.MaxSeries > 0 {
		t.MaxSeries *= l.limitFactor()
	}
	return t
}

// atLimit reports whether the tenant has reached its series limit.
func (l *limiter) atLimit() bool { return l.atLimitWith(0) }

// atLimitWith reports whether the tenant would reach its series limit with n more active series.
func (l *limiter) atLimitWith(n int) bool {
	if l.maxSeries() == 0 {
		return false
	}
	t := l.seriesCounts()
	t.Active += n
	return t.AtLimit()
}

// limitFactor returns the multiple of the series limit that applies to the whole head, or 0 if none applies. Series in
// slots that have moved away must not count, and raising the limit by their number treats all kinds of series alike. If
// an ingester owns half of the slots, and those slots have a quarter of the head's series, the factor is 2.
func (l *limiter) limitFactor() float64 {
	owned, inCluster := l.slots.Owned()
	if !inCluster {
		return 1
	}
	fraction := l.fractionIn(owned)
	if fraction == 0 {
		return 0
	}
	return float64(owned.Len()) / slots.Count / fraction
}

// ownedSeries returns the active series that this ingester counts toward the limit. It includes the idle series unless
// a scan has found them, which happens only at the limit.
func (l *limiter) ownedSeries() float64 {
	active, _ := l.activeSeries()
	if owned, inCluster := l.slots.Owned(); inCluster {
		return float64(active) * l.fractionIn(owned)
	}
	return float64(active)
}

// maxSeries returns the tenant's current series limit, or 0 if it has none.
func (l *limiter) maxSeries() int { return l.cfg.Limits.For(l.tenant).MaxSeries }

// tenantBytes returns the approximate memory of the tenant's writes, apart from samples that a head checkpoint would
// free.
func (l *limiter) tenantBytes() int64 { return l.bytes.Load() + l.otherBytes() }

func (l *limiter) classOf(metric string) admit.Class {
	switch {
	case l.cfg.Priority == nil || !l.cfg.Priority(l.tenant, metric):
		return admit.Ordinary
	case series.IsModelMetric(metric):
		return admit.Result
	}
	return admit.Input
}

// newLabelName returns a label name of a series that the head lacks, or "". It looks only if the head has too many
// label names.
func (l *limiter) newLabelName(ls series.LabelBytes) string {
	if l.head.NumLabelNames() < admit.MaxLabelNames {
		return ""
	}
	for name, _, rest, ok := ls.Next(); ok; name, _, rest, ok = rest.Next() {
		if string(name) != model.MetricNameLabel && !l.head.HasLabelName(string(name)) {
			return string(name)
		}
	}
	return ""
}

// ownership returns who decides on a series' slot. Lowering the limit settles all slots, since the operator then wants
// new series to stop.
func (l *limiter) ownership(ls series.LabelBytes, now time.Time) admit.Ownership {
	owned, inCluster := l.slots.Owned()
	if !inCluster {
		return admit.Settled
	}
	slot := l.slots.Of(l.tenant, ls)
	if !owned.Has(slot) {
		return admit.Foreign
	}
	gainedAt := l.slots.GainedAt(slot)
	loweredSince := l.limitLoweredAt.Load() > gainedAt
	graceOver := now.UnixMilli()-gainedAt >= l.cfg.SeriesLimitGracePeriod.Milliseconds()
	if loweredSince || graceOver {
		return admit.Settled
	}
	return admit.Gained
}

// observeLimit records when the tenant's series limit is lowered.
func (l *limiter) observeLimit(now time.Time) {
	limit := cmp.Or(int64(l.maxSeries()), math.MaxInt64) // 0 means no limit.
	if l.lastLimit.Load() == limit {
		return
	}
	if previous := l.lastLimit.Swap(limit); limit < previous {
		l.limitLoweredAt.Store(now.UnixMilli())
	}
}

// count accounts for a series that has entered or left the head; see head.Options.OnSeries.
func (l *limiter) count(s *head.Series, delta, labelBytes int, total head.MetricSize) {
	l.charge(int64(delta * (seriesBytes + labelBytes)))
	if delta > 0 {
		l.created.Add(1)
	} else if size, ok := l.histograms.LoadAndDelete(s.ID()); ok {
		l.charge(-size.(int64))
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	metric := s.Name().Metric
	if delta < 0 && l.priority[metric].Class == admit.Input {
		l.allowances.remove(s)
	}
	if class := l.classOf(metric); class != admit.Ordinary && total.Series > 0 {
		bytes := int64(total.Series*seriesBytes + total.LabelBytes)
		l.priority[metric] = admit.Holding{Class: class, Series: total.Series, Bytes: bytes, LabelNames: total.LabelNames}
		if class == admit.Input && !l.hasGPUs.Load() && l.gpuOf(s.Name().AppendLabelBytes(nil)) != "" {
			l.hasGPUs.Store(true)
		}
	} else {
		delete(l.priority, metric)
	}
	if !l.slots.Tracked() {
		return
	}
	slot := l.slots.OfSeries(l.tenant, s)
	l.bySlot[slot] += int32(delta)
	l.inAll += int32(delta)
	if l.owned.Has(slot) {
		l.inOwned += int32(delta)
	}
	if delta > 0 {
		l.slots.Hold(slot) // A series that is loaded from disk has not claimed its slot.
	}
}

// countHistogram accounts for a native histogram that has been appended to a series. An open chunk keeps the buckets of
// its latest sample decoded, so one series can take as much as a thousand series of floats. After a start, a series
// counts from its next sample.
func (l *limiter) countHistogram(s *head.Series, sample *head.Sample) {
	size := int64(sample.Size())
	const minCounted = 450 // A smaller histogram is not worth a lookup and an entry in the map.
	if size <= minCounted {
		return
	}
	if largest, ok := l.histograms.Load(s.ID()); ok && largest.(int64) >= size {
		return
	}
	previous, _ := l.histograms.Swap(s.ID(), size)
	previousSize, _ := previous.(int64)
	l.charge(size - previousSize)
}

func (l *limiter) charge(bytes int64) {
	l.bytes.Add(bytes)
	l.memory.Charge(bytes)
}

// fractionIn returns the fraction of the head's series that are in the owned slots.
func (l *limiter) fractionIn(owned slots.Set) float64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	if owned != l.owned {
		l.owned = owned
		l.inOwned = 0
		for slot := range owned.Slots() {
			l.inOwned += l.bySlot[slot]
		}
	}
	return float64(l.inOwned) / float64(max(1, l.inAll))
}
