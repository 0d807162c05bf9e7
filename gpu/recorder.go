package gpu

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/rules"
)

// The model is computed in steps, which are identified by their time in Unix ms, or 0 for none. Rulers divide the GPUs
// among them in groups called lanes; see lane.go. Besides its results, each step stores these series:
//
//   - A checkpoint of the tracker's state. It includes the bulletin: what the next step must know about other lanes.
//   - Digests of the state before and after the step, together called a link. If the links of consecutive steps do
//     not fit, the earlier step has been computed again.
//   - A completion marker for each lane.

// Options configure a Recorder. The zero value is valid.
type Options struct {
	Rank Rank
	// MaxBytes limits the memory of what the tenant's own sources read at once, unless it is zero.
	MaxBytes int64
	Logger   *slog.Logger
}

// Recorder computes a tenant's model, or one ruler's part of it. It does the I/O around the tracker: it restores a
// checkpoint, scans the sources, and writes the results. It is not safe for concurrent use.
type Recorder struct {
	spec *Spec
	opts Options
	out  *output

	// These are nil until a checkpoint has been restored.
	tracker *tracker
	scanner *scanner
	// chainedSince is the first step since which the stored checkpoints lead to the tracker's state.
	chainedSince int64
}

// NewRecorder returns a recorder that continues from the last checkpoint before its first step.
func NewRecorder(spec *Spec, opts Options) *Recorder {
	opts.Logger = cmp.Or(opts.Logger, slog.New(slog.DiscardHandler))
	return &Recorder{spec: spec, opts: opts, out: newOutput()}
}

// Update applies a changed model from the next step on.
func (r *Recorder) Update(spec *Spec) {
	if spec.settings != r.spec.settings {
		r.tracker = nil
	}
	r.spec = spec
}

// Record computes and writes the given steps, which must follow those of the last call. It reports whether the tenant
// has any GPU at them. If so, an error is that of write.
func (r *Recorder) Record(
	ctx context.Context, query rules.QueryFunc, steps rules.Steps, write WriteFunc,
) (active bool, _ error) {
	if r.tracker == nil || r.tracker.time == 0 { // Look again if no step was found: one may have been stored since.
		if err := r.restoreLast(ctx, query, steps.Start-1); err != nil {
			return false, fmt.Errorf("restore the model checkpoint: %w", err)
		}
	}
	active, err := r.advance(ctx, query, steps)
	if err != nil {
		return false, err
	}
	if err = r.out.flush(ctx, write); err != nil {
		// The stored checkpoints may be incomplete. Follow must not mistake them for recomputed ones.
		r.chainedSince = steps.End + 1
	}
	return active, err
}

// advance runs the tracker, and leaves its results in r.out.
func (r *Recorder) advance(ctx context.Context, query rules.QueryFunc, steps rules.Steps) (active bool, _ error) {
	t := r.tracker
	r.out.steps = steps
	in, err := r.scanner.readFields(ctx, query, anyTrait, steps, len(t.devices) > 0)
	if err != nil {
		return false, err
	}
	if len(t.devices) == 0 && !in.hasGPUs {
		return false, in.firstFailure() // Nothing is recorded, so metricFailedReads cannot show a failed read.
	}

	if in.actions, err = readActions(ctx, query, t.time, steps); err != nil {
		return false, fmt.Errorf("read operator actions: %w", err)
	}
	if t.lanes.recordsShared() {
		if in.signals, err = r.scanner.readSignals(ctx, query, steps); err != nil {
			return false, err
		}
	}
	// The bulletin in memory covers only this ruler's lanes. The others are in the last step's checkpoint.
	if !t.lanes.isComplete() && t.time != 0 {
		kinds := labels.MustNewMatcher(labels.MatchRegexp, "record", strings.Join(bulletinRecords, "|"))
		records, err := readRecords(ctx, query, t.time, append(versioned(metricCheckpoint), kinds))
		if err != nil {
			return false, fmt.Errorf("read the activity of other lanes: %w", err)
		}
		t.bulletin.load(records)
	}
	t.run(in, r.out)
	active = r.out.time >= steps.Start // The tracker advances the output's time only at the steps that it records.
	return active, nil
}

func (in *input) firstFailure() error {
	for r := range in.rows {
		if r.field == fieldFailure {
			return fmt.Errorf("source %s: %s", r.Name, r.get("error"))
		}
	}
	return nil
}

// readActions returns the operator's actions since the last step, which may be 0. It looks back further, because an
// action can be written a while after its timestamp, and applying it twice is harmless.
func readActions(ctx context.Context, query rules.QueryFunc, last int64, steps rules.Steps) (promql.Matrix, error) {
	sinceLast := steps.Interval
	if last != 0 {
		sinceLast = max(sinceLast, steps.Start-last)
	}
	window := sinceLast + lookback.Milliseconds()
	expr := fmt.Sprintf("max_over_time(%s[%dms])", ActionMetric, window)
	return query(ctx, rules.Query{Expr: expr, Steps: steps, Internal: true})
}

// FollowWindow is the age up to which Follow notices a recomputed step. A recomputation that ends with an older one
// must go on if it diverges.
const FollowWindow = 15 * time.Minute

// Follow prepares the step next. If recent steps have been computed again with another outcome, as when a backlog shows
// a fault, the recorder continues from their checkpoint.
func (r *Recorder) Follow(ctx context.Context, query rules.QueryFunc, next int64) error {
	if r.tracker == nil || len(r.tracker.devices) == 0 { // Record looks for the last checkpoint.
		r.tracker = nil
		return nil
	}
	last := r.tracker.time
	recent := rules.StepsIn(max(r.chainedSince, next-FollowWindow.Milliseconds()), last, r.spec.cfg.Interval)
	if recent.Len() == 0 {
		return nil
	}
	links, err := readLinks(ctx, query, recent)
	if err != nil {
		return err
	}
	replaced := r.tracker.firstReplaced(links, recent)
	if replaced == 0 {
		return nil
	}

	// Catch up in a separate recorder, so that this one keeps its state if that fails.
	r.opts.Logger.Info("continuing the GPU model from a recomputed step", "step", cliutil.Time(replaced))
	rewound := NewRecorder(r.spec, r.opts)
	if err := rewound.catchUp(ctx, query, replaced, last); err != nil {
		return fmt.Errorf("continue from a recomputed step: %w", err)
	}
	r.tracker = rewound.tracker
	r.scanner = rewound.scanner
	r.chainedSince = next
	return nil
}

// catchUp restores the checkpoint of the step from, and computes the later ones up to the step to without results.
func (r *Recorder) catchUp(ctx context.Context, query rules.QueryFunc, from, to int64) error {
	r.out.discards = true
	if err := r.restore(ctx, query, from); err != nil {
		return err
	}
	interval := r.spec.cfg.Interval
	// One step at a time, because each needs the bulletins of the other lanes.
	for at := from + interval.Milliseconds(); at <= to; at += interval.Milliseconds() {
		if _, err := r.advance(ctx, query, rules.StepsIn(at, at, interval)); err != nil {
			return err
		}
	}
	return nil
}

// Diverges reports whether the stored steps after last, which is the recorder's last one, were computed from another
// state than the recorder has. It compares the clusters that scope selects.
// Record must have succeeded before.
func (r *Recorder) Diverges(
	ctx context.Context, query rules.QueryFunc, last int64, scope rules.Selector,
) (bool, error) {
	expiry := r.spec.cfg.Expiry.Milliseconds()
	// A marker's value is its own time. Evaluated at last+expiry, this gives the first stored step after last.
	expr := fmt.Sprintf("min(min_over_time(%s[%dms]))", metricCompletion, expiry)
	next, err := readStep(ctx, query, expr, last+expiry)
	if err != nil {
		return false, err
	}
	step := max(last, next) // Without a later step, live evaluation is about to continue from the last one.
	links, err := readLinks(ctx, query, rules.At(step))
	stored, isComplete := links[step]
	assumed := stored.before
	if step == last {
		assumed = stored.after
	}
	inScope := func(p section) bool { return scope.Matches(labels.FromStrings("cluster", p.cluster)) }
	// readLinks omits a step that some lane has not stored, which leaves assumed empty. A later step then counts as
	// diverged, since its starting state is unknown. If last itself is incomplete, there is nothing to compare with.
	return (isComplete || step > last) && differ(r.tracker.digests, assumed, inScope), err
}

// RecordedUntil returns the last stored step that can depend on the state at the given one, or else that step.
func (r *Recorder) RecordedUntil(ctx context.Context, query rules.QueryFunc, step int64) (int64, error) {
	expiry := r.spec.cfg.Expiry.Milliseconds()
	last, err := readStep(ctx, query, fmt.Sprintf("max(max_over_time(%s[%dms]))", metricCompletion, expiry), step+expiry)
	return max(step, last), err
}

// restoreLast restores the last checkpoint up to the given time, unless its inventory would have expired.
func (r *Recorder) restoreLast(ctx context.Context, query rules.QueryFunc, until int64) error {
	step, err := lastStep(ctx, query, r.spec.cfg, until)
	if err != nil {
		return err
	}
	return r.restore(ctx, query, step)
}

// restore gives the recorder the state after a step, or an empty one if that is 0.
func (r *Recorder) restore(ctx context.Context, query rules.QueryFunc, step int64) error {
	c, err := readCheckpoint(ctx, query, step)
	if err != nil {
		return err
	}
	scanner := newScanner(r.spec, r.opts)
	t := newTracker(r.spec, scanner.lanes)
	t.load(c)
	if len(t.devices) > 0 {
		if len(c.digests) == 0 {
			r.opts.Logger.Warn("the GPU model has no checkpoint of this version, so it keeps its inventory but forgets "+
				"earlier faults", "step", cliutil.Time(step), "version", checkpointVersion)
		}
		if err := r.restoreHistory(ctx, query, t); err != nil {
			return err
		}
		steps := rules.Steps{Start: step, End: step, Interval: r.spec.cfg.Interval.Milliseconds()}
		in, err := scanner.readFields(ctx, query, anyTrait, steps, true)
		if err != nil {
			return err
		}
		// Recover what the checkpoint omits, such as who works on each GPU, from the input of its step.
		t.repeat(c, in)
	}
	r.tracker = t
	r.scanner = scanner
	r.chainedSince = step
	return nil
}

// historyWindow holds three samples at the longest scrape interval, which is what it takes to find a GPU frozen.
const historyWindow = 30 * time.Minute

// restoreHistory recomputes the history of the GPUs from the samples up to the tracker's last step.
func (r *Recorder) restoreHistory(ctx context.Context, query rules.QueryFunc, t *tracker) error {
	steps := rules.StepsIn(max(0, t.time-historyWindow.Milliseconds()), t.time, t.cfg.Interval)
	if steps.Len() == 0 {
		return nil
	}
	in, err := newScanner(r.spec, r.opts).readFields(ctx, query, ofHistory, steps, true)
	if err != nil {
		return err
	}
	past := newTracker(r.spec, t.lanes)
	for at := steps.Start; at <= steps.End; at += steps.Interval {
		past.updateDevices(at, in)
	}
	t.loadHistory(past, steps.Start)
	return nil
}

// lastStep returns the last step that all lanes have recorded up to the given time, or 0 if its inventory would have
// expired.
//
// The value of a completion marker is its own timestamp. An import can hold others, and restoring from a step that was
// never recorded would lose the inventory.
func lastStep(ctx context.Context, query rules.QueryFunc, cfg Config, until int64) (int64, error) {
	window := cfg.Expiry + lookback
	recent := fmt.Sprintf("last_over_time(%s[%s])", metricCompletion, model.Duration(window))
	oldest := until - window.Milliseconds()

	// Usually, the last completion markers of all lanes agree. Otherwise this query is negative, so that readStep
	// returns invalidStep and the search below runs. Without any markers, the query is empty and step is 0.
	agreed := fmt.Sprintf("min(%s) == max(%[1]s) and count(%[1]s) == %d or -count(%[1]s)", recent, NumLanes)
	step, err := readStep(ctx, query, agreed, until)
	if err != nil {
		return 0, err
	}
	if step == 0 || step >= oldest {
		return step, nil
	}

	// Search the window for the last step at which every lane has a valid completion marker, which is slower.
	lastValid := fmt.Sprintf("max_over_time((vector(time()) and count(%s == time()) == %d)[%s:%s])",
		metricCompletion, NumLanes, model.Duration(window), model.Duration(cfg.Interval))
	step, err = readStep(ctx, query, lastValid, until)
	if err != nil {
		return 0, err
	}
	if step < oldest {
		return 0, nil
	}
	return step, nil
}

// invalidStep precedes every real step.
const invalidStep = -1

// readStep converts the result of an expression from Unix seconds to milliseconds. It returns 0 if there is none, and
// invalidStep unless it is a time up to that of the query.
func readStep(ctx context.Context, query rules.QueryFunc, expr string, at int64) (int64, error) {
	m, err := query(ctx, rules.Query{Expr: expr, Steps: rules.At(at), Internal: true})
	if err != nil || len(m) == 0 || len(m[0].Floats) == 0 {
		return 0, err
	}
	if v := m[0].Floats[0].F; v >= 1 && v <= seconds(at) {
		return millis(v), nil
	}
	return invalidStep, nil
}

// versioned selects the series of a metric that this version of Varve understands.
func versioned(metric string) rules.Selector {
	return append(rules.Named(metric), labels.MustNewMatcher(labels.MatchEqual, "version", checkpointVersion))
}

func readCheckpoint(ctx context.Context, query rules.QueryFunc, step int64) (c *checkpoint, err error) {
	c = &checkpoint{time: step}
	if step == 0 {
		return c, nil
	}
	if c.inventory, err = readRecords(ctx, query, step, rules.Named(metricInfo)); err != nil {
		return nil, err
	}
	if c.records, err = readRecords(ctx, query, step, versioned(metricCheckpoint)); err != nil {
		return nil, err
	}
	links, err := readLinks(ctx, query, rules.At(step))
	c.digests = links[step].after
	return c, err
}

// readExactly reads only the samples that are exactly at the steps. The usual lookback would also find
// series that have ended without a stale marker, as they do when a ruler restarts.
func readExactly(ctx context.Context, query rules.QueryFunc, expr string, steps rules.Steps) (promql.Matrix, error) {
	return query(ctx, rules.Query{Expr: expr, Steps: steps, Lookback: time.Millisecond, Internal: true})
}

func readRecords(ctx context.Context, query rules.QueryFunc, step int64, s rules.Selector) (list []record, _ error) {
	m, err := readExactly(ctx, query, s.String(), rules.At(step))
	for _, found := range m {
		for _, p := range found.Floats {
			list = append(list, record{Labels: found.Metric, value: p.F})
		}
	}
	return list, err
}

// readLinks returns the digests of those steps that all lanes have stored.
func readLinks(ctx context.Context, query rules.QueryFunc, steps rules.Steps) (map[int64]link, error) {
	expr := fmt.Sprintf("%s and on () count(%s) >= %d", versioned(metricDigest), metricCompletion, NumLanes)
	m, err := readExactly(ctx, query, expr, steps)
	if err != nil {
		return nil, fmt.Errorf("read the hashes of model checkpoints: %w", err)
	}
	links := map[int64]link{}
	for _, s := range m {
		of := s.Metric.Get("of")
		key := section{s.Metric.Get("cluster"), s.Metric.Get("lane")}
		for _, p := range s.Floats {
			if _, ok := links[p.T]; !ok {
				links[p.T] = link{before: digests{}, after: digests{}}
			}
			if of == digestBefore {
				links[p.T].before[key] = uint32(p.F)
			} else {
				links[p.T].after[key] = uint32(p.F)
			}
		}
	}
	return links, nil
}
