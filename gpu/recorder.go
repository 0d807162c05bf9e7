package gpu

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/pkg/rules"
)

// lookback is the lookback delta of source rules. It allows for scrape intervals of up to ten minutes. GPUs that are
// scraped more often go missing sooner; see device.reporting.
const lookback = 15 * time.Minute

// recorder implements rules.Recorder. It runs the queries on behalf of a tracker.
type recorder struct {
	cfg     Config
	sources []source
	linger  time.Duration
	tracker *tracker // Nil until it has been restored.
	// origin is the step at which the tracker started from an empty inventory, or 0. adoptedAt is the last step before it
	// whose inventory has been adopted.
	origin, adoptedAt int64
}

func (r *recorder) Record(ctx context.Context, query rules.QueryFunc, steps rules.Steps) (promql.Matrix, error) {
	if r.tracker == nil {
		t, err := r.restore(ctx, query, steps.Start)
		if err != nil {
			return nil, fmt.Errorf("restore GPU inventory: %w", err)
		}
		r.tracker = t
	}
	if len(r.tracker.devices) == 0 {
		if found, err := r.findsGPUs(ctx, query, steps); !found {
			return nil, cmp.Or(err, rules.ErrInactive)
		}
		// Their samples may reach back to steps that were evaluated before they arrived.
		r.tracker.time = r.tracker.restoredAt
		r.tracker.pruned = map[string]bool{}
		r.origin = steps.Start
	}
	err := r.skipTo(ctx, query, steps.Start)
	if err == nil && steps.Len() == 1 { // A backfill, which has many steps, must not adopt the results that it replaces.
		err = r.adoptHistory(ctx, query)
	}
	if err != nil {
		return nil, err
	}
	m, err := r.advance(ctx, query, r.sources, steps)
	switch {
	case len(m) > 0 || err != nil:
		return m, err
	case len(r.tracker.devices) > 0:
		return nil, rules.ErrPaused
	}
	return nil, rules.ErrInactive
}

// advance runs the tracker through the steps.
func (r *recorder) advance(
	ctx context.Context, query rules.QueryFunc, sources []source, steps rules.Steps,
) (promql.Matrix, error) {
	t := r.tracker
	rows, err := readSources(ctx, query, sources, steps, len(t.devices) > 0)
	if err != nil {
		return nil, err
	}
	var actions promql.Matrix
	if len(rows) > 0 || len(t.devices) > 0 {
		// An action can be written a while after its timestamp, and applying it twice is harmless.
		since := time.Duration(max(steps.Interval, steps.Start-cmp.Or(t.time, steps.Start))) * time.Millisecond
		expr := fmt.Sprintf("max_over_time(%s[%s])", ActionMetric, model.Duration(since+lookback))
		actions, err = query(ctx, rules.Query{Expr: expr, Steps: steps, Internal: true})
		if err != nil {
			return nil, fmt.Errorf("read operator actions: %w", err)
		}
	}
	return t.run(rows, actions, steps, r.linger), nil
}

// findsGPUs reports whether any source has GPUs at the steps.
func (r *recorder) findsGPUs(ctx context.Context, query rules.QueryFunc, steps rules.Steps) (bool, error) {
	infoOnly := slices.Clone(r.sources)
	for i := range infoOnly {
		infoOnly[i].signals = nil
	}
	rows, err := readSources(ctx, query, infoOnly, steps, false)
	return len(rows) > 0 && err == nil, err
}

// adoptionPeriod is how long a tracker that started without an inventory waits for a backfill of the steps before it.
const adoptionPeriod = 24 * time.Hour

// adoptHistory adds the GPUs that such a backfill has found and the tracker has never seen, because they had gone
// missing before it started.
func (r *recorder) adoptHistory(ctx context.Context, query rules.QueryFunc) error {
	t := r.tracker
	if r.origin == 0 || t.time-r.origin > adoptionPeriod.Milliseconds() {
		r.origin, t.pruned = 0, nil
		return nil
	}
	at, err := r.lastStep(ctx, query, r.origin-1)
	if err != nil || at <= max(r.adoptedAt, t.restoredAt) {
		return err
	}
	past, err := r.restore(ctx, query, at)
	if err != nil {
		return err
	}
	for id, d := range past.devices {
		if t.devices[id] == nil && !t.pruned[id] {
			t.devices[id] = d
		}
	}
	r.adoptedAt = at
	return nil
}

// skipTo runs the tracker through the last steps before start that it has missed, and discards the result. Otherwise a
// failure that began in them would count at start, and again when a backfill records them.
func (r *recorder) skipTo(ctx context.Context, query rules.QueryFunc, start int64) error {
	steps := rules.StepsIn(max(r.tracker.time+1, start-historyWindow.Milliseconds()), start-1, r.cfg.Interval)
	if steps.Len() == 0 {
		return nil
	}
	_, err := r.advance(ctx, query, r.healthSources(), steps)
	return err
}

// healthSources returns the source rules on which the identity and health of a GPU depend.
func (r *recorder) healthSources() []source {
	needed := []string{
		signalPower, signalTemperature, signalEnergy, signalXID, signalUnhealthy, signalRemapFailed, signalNodeInfo,
		signalNodeAlias,
	}
	sources := slices.Clone(r.sources)
	for i, s := range sources {
		sources[i].signals = slices.DeleteFunc(slices.Clone(s.signals), func(rule *rules.Rule) bool {
			return !slices.Contains(needed, signalOf(rule))
		})
	}
	return sources
}

// readSources evaluates the source rules. It returns no rows if no GPU is reporting or in the inventory.
func readSources(
	ctx context.Context, query rules.QueryFunc, sources []source, steps rules.Steps, hasInventory bool,
) (rows []*row, err error) {
	read := func(source int, list []*rules.Rule) (found bool) {
		for _, rule := range list {
			if err != nil {
				break
			}
			var m promql.Matrix
			q := rules.Query{Expr: rule.Text(), Steps: steps, Lookback: lookback, Limited: !rule.BuiltIn}
			if m, err = query(ctx, q); err != nil {
				err = fmt.Errorf("evaluate %s: %w", rule.Name, err)
			}
			rows, found = appendRows(rows, rule, m), found || len(m) > 0
			for _, r := range rows[len(rows)-len(m):] {
				r.source = source
			}
		}
		return found
	}
	for i, s := range sources {
		if read(i, s.info) {
			read(i, s.signals)
		}
	}
	for i, s := range sources {
		if len(s.info) == 0 && (len(rows) > 0 || hasInventory) {
			read(i, s.signals)
		}
	}
	return rows, err
}

// restore returns a tracker with the state of the last step that was recorded up to the given time. The model's own
// series hold that state, so a new ruler, a catch-up and a backfill all start in the same way.
func (r *recorder) restore(ctx context.Context, query rules.QueryFunc, until int64) (*tracker, error) {
	t := &tracker{cfg: r.cfg, devices: map[string]*device{}}
	at, err := r.lastStep(ctx, query, until)
	if err != nil || at == 0 {
		return t, err
	}
	t.time, t.restoredAt = at, at
	for _, metric := range []string{metricInfo, metricFault, metricXID, metricEnergy, metricAllocated} {
		// The short lookback leaves out series that have ended without a staleness marker, as they do when a ruler restarts.
		m, err := query(ctx, rules.Query{Expr: metric, Steps: rules.At(t.time), Lookback: time.Millisecond, Internal: true})
		if err != nil {
			return nil, err
		}
		for _, s := range m {
			if len(s.Floats) > 0 {
				t.restore(metric, s.Metric.Get, s.Floats[0].F)
			}
		}
	}
	if len(t.devices) == 0 {
		return t, nil
	}
	t.restoreMissing()
	return t, r.restoreHistory(ctx, query, t)
}

// lastStep returns the last step that was recorded up to the given time, or 0 if its inventory would have expired.
//
// The value of a heartbeat is its own timestamp. An import can hold others, and restoring from a step that was never
// recorded would lose the inventory or, if it lies ahead, stop the ledger until then.
func (r *recorder) lastStep(ctx context.Context, query rules.QueryFunc, until int64) (int64, error) {
	window := model.Duration(r.cfg.Expiry + lookback)
	last := fmt.Sprintf("max(last_over_time(%s[%s]))", metricHeartbeat, window)
	lastValid := fmt.Sprintf("max(max_over_time((%s == timestamp(%[1]s))[%s:%s]))", // It is much slower.
		metricHeartbeat, window, model.Duration(r.cfg.Interval))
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
func (r *recorder) restoreHistory(ctx context.Context, query rules.QueryFunc, t *tracker) error {
	steps := rules.StepsIn(max(0, t.time-historyWindow.Milliseconds()), t.time, r.cfg.Interval)
	if steps.Len() == 0 {
		return nil
	}
	rows, err := readSources(ctx, query, r.healthSources(), steps, false)
	if err != nil {
		return err
	}
	past := &tracker{cfg: r.cfg, devices: map[string]*device{}}
	for past.time = steps.Start; past.time <= steps.End; past.time += steps.Interval {
		past.observe(rows)
		for _, d := range past.devices {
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
	switch {
	case metric == metricInfo:
		d = t.add(get("uuid"))
		d.identity = identity{
			cluster: get("cluster"), rack: get("rack"), node: get("node"), index: get("gpu"),
			model: get("model"), vendor: get("vendor"), slot: get("pci_bus_id"), scheduler: get("scheduler"),
		}
		d.sampleTime, d.added = t.time, 0
	case d == nil:
	case metric == metricXID:
		d.xid = event{code, millis(v)}
	case metric == metricEnergy:
		d.last.energy = v
	case metric == metricAllocated:
		d.ownershipKnown = true
	case get("reason") == reasonMissing:
		d.sampleTime = millis(v)
	case get("reason") == reasonFrozen:
		d.unchangedSince, d.repeats = millis(v), minFrozenRepeats
	case get("reason") == reasonXID:
		d.fault = event{code, millis(v)}
	case get("reason") == reasonReported:
		d.reportedSince = millis(v)
	}
}

// row is one series of a source rule.
type row struct {
	promql.Series
	rule   *rules.Rule
	source int // Identifies the group of the rule.
	signal string
	metric string // The name under which a reading is recorded.
	id     string // Of the GPU. Empty for a signal about a node or a workload.

	value float64 // At the current step.

	// These cache what is derived from the labels.
	device    *device
	info      *row // From the same scrape target and labels; see scrapeTime.
	identity  *identity
	owner     *owner
	ownerKey  workloadKey
	ownerInfo []*row
}

// get returns a label as the rule would record it.
func (r *row) get(name string) string {
	if v := r.rule.Labels.Get(name); v != "" {
		return v
	}
	return r.Metric.Get(name)
}

// first returns the first of the labels that the row has.
func (r *row) first(names []string) string {
	for _, name := range names {
		if v := r.get(name); v != "" {
			return v
		}
	}
	return ""
}

func appendRows(rows []*row, rule *rules.Rule, m promql.Matrix) []*row {
	idLabels := append(strings.Fields(rule.Labels.Get("id_labels")), "uuid", "UUID")
	added, signal := make([]row, len(m)), signalOf(rule)
	metric := modelPrefix + signal
	for i, s := range m {
		r := &added[i]
		r.Series = s
		r.rule = rule
		r.signal = signal
		r.metric = metric
		r.id = NormalizeID(r.first(idLabels))
		rows = append(rows, r)
	}
	return rows
}

// NormalizeID returns the value of a GPU's "uuid" label. Exporters disagree on whether NVIDIA's prefix is part of it.
func NormalizeID(id string) string { return strings.TrimPrefix(id, "GPU-") }
