package gpu

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"strconv"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/pkg/rules"
)

// lookback is the lookback delta of sources. It allows for scrape intervals of up to ten minutes. GPUs that are
// scraped more often go missing sooner; see device.reporting.
const lookback = 15 * time.Minute

// recorder implements rules.Recorder. It runs the queries on behalf of a tracker.
type recorder struct {
	cfg      Config
	readers  []reader
	shards   shardSet
	until    int64    // See rules.Custom.New.
	settings float64  // See rules.Custom.
	tracker  *tracker // Nil until it has been restored.

	hasSignals map[int]bool // The readers that had any in the last run.
}

func (r *recorder) newTracker() *tracker {
	return &tracker{
		cfg: r.cfg, shards: r.shards, devices: map[string]*device{}, jobHosts: map[hostKey]int64{}, bulletin: newBulletin(),
		signals: signals{fallen: map[signalKey]float64{}}, settings: r.settings,
	}
}

func (r *recorder) Record(ctx context.Context, query rules.QueryFunc, steps rules.Steps) (promql.Matrix, error) {
	if r.tracker == nil || r.tracker.time == 0 { // Without any step so far, history may yet be computed.
		t, err := r.restore(ctx, query, min(cmp.Or(r.until, steps.Start), steps.Start-1))
		if err != nil {
			return nil, fmt.Errorf("restore GPU inventory: %w", err)
		}
		r.tracker = t
	} else if slices.Contains(r.shards[:], false) {
		err := readRecorded(ctx, query, r.tracker.time, r.tracker.bulletin.read, metricActivity, metricIdlePower)
		if err != nil {
			return nil, fmt.Errorf("read the activity of other shards: %w", err)
		}
	}
	t := r.tracker
	rows, err := r.readSources(ctx, query, anyTrait, steps, len(t.devices) > 0)
	if err != nil {
		return nil, err
	}
	if len(t.devices) == 0 && !slices.ContainsFunc(rows, isIdentified) {
		if i := slices.IndexFunc(rows, func(r *row) bool { return r.field == fieldFailure }); i >= 0 {
			return nil, fmt.Errorf("source %s: %s", rows[i].Name, rows[i].get("error")) // No series is there to show it.
		}
		return nil, rules.ErrInactive
	}
	// An action can be written a while after its timestamp, and applying it twice is harmless.
	since := time.Duration(max(steps.Interval, steps.Start-cmp.Or(t.time, steps.Start))) * time.Millisecond
	expr := fmt.Sprintf("max_over_time(%s[%s])", ActionMetric, model.Duration(since+lookback))
	actions, err := query(ctx, rules.Query{Expr: expr, Steps: steps, Internal: true})
	if err != nil {
		return nil, fmt.Errorf("read operator actions: %w", err)
	}
	if r.shards[0] {
		if t.signals.rows, err = r.readSignals(ctx, query, steps); err != nil {
			return nil, err
		}
	}
	if m := t.run(rows, actions, steps); len(m) > 0 || len(t.devices) > 0 {
		return m, nil
	}
	return nil, rules.ErrInactive
}

// restore returns a tracker with the state of the last step that was recorded up to the given time. The model's own
// series hold that state, so a new ruler and a recomputation start in the same way, at any step.
func (r *recorder) restore(ctx context.Context, query rules.QueryFunc, until int64) (*tracker, error) {
	t := r.newTracker()
	var err error
	if t.time, err = r.lastStep(ctx, query, until); err != nil || t.time == 0 {
		return t, err
	}
	wanted := ofHealth
	restore := func(metric string, get func(label string) string, v float64) {
		if t.restore(metric, get, v); get("activity") == activitySuspect || get("activity") == activitySpinning {
			wanted |= ofSpinning
		}
	}
	err = readRecorded(ctx, query, t.time, restore, metricInfo, metricFault, metricXID, metricEnergy, metricAllocated,
		metricJobHost, ledgerOfWorkloads, metricActivity, metricIdlePower, metricPortDown, metricPortExpectedRate)
	if err != nil || len(t.devices) == 0 {
		return t, err
	}
	t.restoreMissing()
	return t, r.restoreHistory(ctx, query, t, wanted)
}

const ledgerOfWorkloads = LedgerGPUSeconds + `{workload!=""}`

// readRecorded calls f with each sample that the selectors have at a step.
func readRecorded(
	ctx context.Context, query rules.QueryFunc, step int64,
	f func(selector string, get func(label string) string, v float64), selectors ...string,
) error {
	for _, selector := range selectors {
		// The short lookback leaves out series that have ended without a staleness marker, as they do when a ruler restarts.
		m, err := query(ctx, rules.Query{Expr: selector, Steps: rules.At(step), Lookback: time.Millisecond, Internal: true})
		if err != nil {
			return err
		}
		for _, s := range m {
			if len(s.Floats) > 0 {
				f(selector, s.Metric.Get, s.Floats[0].F)
			}
		}
	}
	return nil
}

// lastStep returns the last step that all shards have recorded up to the given time, or 0 if its inventory would have
// expired.
//
// The value of a heartbeat is its own timestamp. An import can hold others, and restoring from a step that was never
// recorded would lose the inventory.
func (r *recorder) lastStep(ctx context.Context, query rules.QueryFunc, until int64) (int64, error) {
	window := model.Duration(r.cfg.Expiry + lookback)
	recent := fmt.Sprintf("last_over_time(%s[%s])", metricHeartbeat, window)
	last := fmt.Sprintf("min(%s) == max(%[1]s) and count(%[1]s) == %d or -count(%[1]s)", recent, MaxShards)
	lastValid := fmt.Sprintf("max_over_time((vector(time()) and count(%s == time()) == %d)[%s:%s])", // It is slower.
		metricHeartbeat, MaxShards, window, model.Duration(r.cfg.Interval))
	for _, expr := range []string{last, lastValid} {
		m, err := query(ctx, rules.Query{Expr: expr, Steps: rules.At(until), Internal: true})
		if err != nil || len(m) == 0 || len(m[0].Floats) == 0 {
			return 0, err
		}
		if age := seconds(until) - m[0].Floats[0].F; age >= 0 && age <= time.Duration(window).Seconds() {
			return millis(m[0].Floats[0].F), nil
		}
	}
	return 0, nil
}

// restoreMissing marks the missing GPUs that have been counted as failures: those that stopped reporting before the
// rest of their node.
func (t *tracker) restoreMissing() {
	newest := map[nodeKey]int64{}
	for _, d := range t.devices {
		key := nodeKey{d.cluster, d.node}
		newest[key] = max(newest[key], d.sampleTime)
	}
	for _, d := range t.devices {
		d.failed = d.failed || d.sampleTime < newest[nodeKey{d.cluster, d.node}]
	}
}

// historyWindow holds three samples at the longest scrape interval, which is what it takes to find a GPU frozen.
const historyWindow = 30 * time.Minute

// restoreHistory recomputes the history of the GPUs from the samples that precede the tracker's last step.
func (r *recorder) restoreHistory(ctx context.Context, query rules.QueryFunc, t *tracker, wanted trait) error {
	steps := rules.StepsIn(max(0, t.time-historyWindow.Milliseconds()), t.time, r.cfg.Interval)
	if steps.Len() == 0 {
		return nil
	}
	rows, err := r.readSources(ctx, query, wanted, steps, false)
	if err != nil {
		return err
	}
	past := r.newTracker()
	for past.time = steps.Start; past.time <= steps.End; past.time += steps.Interval {
		past.observe(rows)
		for _, d := range past.order {
			d.update()
		}
	}
	for id, p := range past.devices {
		d := t.devices[id]
		if d == nil {
			continue
		}
		if math.IsNaN(p.last.energy) {
			p.last.energy = d.last.energy
		}
		if d.unchangedSince != 0 && d.unchangedSince < p.unchangedSince && p.unchangedSince <= p.added {
			p.unchangedSince, p.repeats = d.unchangedSince, d.repeats // It froze before the window.
		}
		if d.history = p.history; p.added > steps.Start {
			d.added = p.added
		}
	}
	return nil
}

// restore applies one recorded sample. Those of metricInfo must come first.
func (t *tracker) restore(metric string, get func(label string) string, v float64) {
	d := t.devices[get("uuid")]
	code, _ := strconv.Atoi(get("xid"))
	if d != nil && metric == metricFault && get("reason") != reasonMissing {
		d.failed = true
	}
	if metric == metricActivity || metric == metricIdlePower {
		t.bulletin.read(metric, get, v)
	}
	switch {
	case metric == metricInfo && get("uuid") != "" && d == nil:
		d = t.add(get("uuid"))
		d.identity = identity{
			cluster: get("cluster"), rack: get("rack"), node: get("node"), index: get("gpu"),
			model: get("model"), vendor: get("vendor"), slot: get("pci_bus_id"), scheduler: get("scheduler"),
		}
		d.sampleTime, d.added = t.time, 0
		d.listedIn = d.cluster
	case metric == metricJobHost:
		t.jobHosts[hostKey{get("cluster"), workloadOf(get)}] = millis(v)
	case metric == metricPortDown || metric == metricPortExpectedRate:
		t.signals.restore(metric, get, v)
	case d == nil:
	case metric == ledgerOfWorkloads || metric == metricActivity:
		d.restoreTask(get, v, t.time)
	case metric == metricXID:
		d.xid = event{code, millis(v)}
	case metric == metricEnergy:
		d.last.energy = v
	case metric == metricAllocated:
		d.ownershipKnown = true
	case get("reason") == reasonMissing:
		d.sampleTime, d.ownershipKnown = millis(v), get("ownership") != ""
	case get("reason") == reasonFrozen:
		d.unchangedSince, d.repeats = millis(v), minFrozenRepeats
	case get("reason") == reasonXID:
		d.fault = event{code, millis(v)}
	case get("reason") == reasonReported:
		d.reportedSince = millis(v)
	}
}
