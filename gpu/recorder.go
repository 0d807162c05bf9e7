package gpu

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/gpu/finding"
	"github.com/varvedb/varve/gpu/inventory"
	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/source"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/rules"
)

// Besides its results, each step stores these series:
//
//   - A checkpoint of the stages' state.
//   - Digests of the state before and after the step, together called a link. If the links of consecutive steps do
//     not fit, the earlier step has been computed again.
//   - A completion marker.

// Options configure a Recorder. The zero value is valid.
type Options struct {
	// MaxBytes limits the memory of what the tenant's own sources read at once, unless it is zero.
	MaxBytes int64
	// Concurrency is how many queries of a step may run at once, if it is above 1.
	Concurrency int
	// Horizon is the last time whose samples can be read for findings about earlier steps. If it is 0, none are applied.
	Horizon int64
	Logger  *slog.Logger
}

// Recorder computes a tenant's model. It does the I/O around the pipeline: it restores a checkpoint, scans the
// sources, and writes the results. It is not safe for concurrent use.
type Recorder struct {
	spec *Spec
	opts Options
	out  *output.Writer

	scout     *scout            // Nil without Options.Horizon.
	onlyFinds bool              // The recorder is a scout's.
	made      []finding.Finding // See TakeFindings.

	// These are nil until a checkpoint has been restored.
	pipeline *pipeline
	scanner  *source.Scanner
	// chainedSince is the first step since which the stored checkpoints lead to the pipeline's state.
	chainedSince int64
}

// NewRecorder returns a recorder that continues from the last checkpoint before its first step.
func NewRecorder(spec *Spec, opts Options) *Recorder {
	opts.Logger = cmp.Or(opts.Logger, slog.New(slog.DiscardHandler))
	r := &Recorder{spec: spec, opts: opts, out: output.New()}
	if opts.Horizon != 0 {
		r.scout = newScout(spec, opts)
	}
	return r
}

// Update applies a changed model from the next step on.
func (r *Recorder) Update(spec *Spec) {
	if spec.settings != r.spec.settings {
		r.pipeline = nil
	}
	r.spec = spec
}

// Record computes and writes the given steps, which must follow the steps of the last call. It reports whether the
// tenant has any GPU at them. If so, an error comes from write.
func (r *Recorder) Record(
	ctx context.Context, query rules.QueryFunc, steps rules.Steps, write output.WriteFunc,
) (active bool, _ error) {
	if r.pipeline == nil || r.pipeline.step.Time == 0 { // Look again if no step was found: one may have been stored since.
		if err := r.restoreLast(ctx, query, steps.Start-1); err != nil {
			return false, fmt.Errorf("restore the model checkpoint: %w", err)
		}
	}
	if r.scout != nil {
		if err := r.scout.pass(ctx, query, steps, r.opts.Horizon); err != nil {
			return false, err
		}
	}
	active, err := r.advance(ctx, query, steps)
	if errors.Is(err, errTooManySteps) {
		return r.recordHalves(ctx, query, steps, write)
	}
	if err != nil {
		return false, err
	}
	if err = r.out.Flush(ctx, write); err != nil {
		// The stored checkpoints may be incomplete. Follow must not mistake them for recomputed ones.
		r.chainedSince = steps.End + 1
	}
	return active, err
}

// errTooManySteps means that several steps have more series together than a read may keep. The pipeline is unchanged.
var errTooManySteps = errors.New("too many series for these steps at once")

// recordHalves keeps the churn of a long time range from counting as a flood, which only a single step can have.
func (r *Recorder) recordHalves(
	ctx context.Context, query rules.QueryFunc, steps rules.Steps, write output.WriteFunc,
) (bool, error) {
	early, late := steps.Halves()
	active, err := r.Record(ctx, query, early, write)
	if err != nil {
		return active, err
	}
	lateActive, err := r.Record(ctx, query, late, write)
	return active || lateActive, err
}

// advance runs the pipeline, and leaves its results in r.out.
func (r *Recorder) advance(ctx context.Context, query rules.QueryFunc, steps rules.Steps) (active bool, _ error) {
	p := r.pipeline
	r.out.Steps = steps
	in, err := r.scanner.ReadFields(ctx, query, source.AnyTrait, steps, !p.isEmpty())
	if err != nil {
		return false, err
	}
	if p.isEmpty() && !in.HasGPUs {
		return false, in.FirstFailure() // Nothing is recorded, so MetricFailedReads cannot show a failed read.
	}

	decided := decisions{verdicts: r.spec.verdicts}
	if decided.actions, err = readActions(ctx, query, p.step.Time, steps); err != nil {
		return false, fmt.Errorf("read operator actions: %w", err)
	}
	if in.Signals, err = r.scanner.ReadSignals(ctx, query, steps); err != nil {
		return false, err
	}
	if mayLookAgain := steps.Len() > 1 || p.inventory.LacksGPUs(); mayLookAgain {
		if err := r.scanner.ReadSightings(ctx, query, in); err != nil {
			return false, err
		}
	}
	if r.scanner.IsFlooded() && steps.Len() > 1 {
		return false, errTooManySteps
	}
	if r.scout != nil {
		p.findings.Expect(r.scout.TakeFindings())
	}
	for at := steps.Start; at <= steps.End; at += steps.Interval {
		if err := r.readComebacks(ctx, query, r.scanner, p, at); err != nil {
			return false, err
		}
		p.runStep(at, in, decided, r.out)
	}
	if made := p.findings.Take(); r.scout == nil { // Otherwise, they have been applied.
		r.made = append(r.made, made...)
	}
	active = r.out.Time >= steps.Start // The pipeline advances the output's time only at the steps that it records.
	return active, nil
}

// readComebacks finds out what the schedulers that are silent at a past step go on to confirm.
func (r *Recorder) readComebacks(
	ctx context.Context, query rules.QueryFunc, scanner *source.Scanner, p *pipeline, step int64,
) error {
	if r.opts.Horizon == 0 {
		return nil
	}
	if err := scanner.ReadComebacks(ctx, query, p.step, step, r.opts.Horizon); err != nil {
		return fmt.Errorf("look ahead for the end of a scheduler's silence: %w", err)
	}
	return nil
}

// readActions returns the operator's actions since the last step, which may be 0. It looks back further, because an
// action can be written a while after its timestamp, and applying an action twice is harmless.
func readActions(ctx context.Context, query rules.QueryFunc, last int64, steps rules.Steps) (promql.Matrix, error) {
	sinceLast := steps.Interval
	if last != 0 {
		sinceLast = max(sinceLast, steps.Start-last)
	}
	window := sinceLast + source.Lookback.Milliseconds()
	expr := fmt.Sprintf("max_over_time(%s[%dms])", ActionMetric, window)
	return query(ctx, rules.Query{Expr: expr, Steps: steps, Internal: true})
}

// FollowWindow is the age up to which Follow notices a recomputed step. A recomputation that ends with an older step
// must go on if the stored steps after it diverge; see Diverges.
const FollowWindow = 15 * time.Minute

// Follow prepares the step next. If recent steps have been computed again with another outcome, as when a backlog shows
// a fault, the recorder continues from their checkpoint.
func (r *Recorder) Follow(ctx context.Context, query rules.QueryFunc, next int64) error {
	if r.pipeline == nil || r.pipeline.isEmpty() { // Record looks for the last checkpoint.
		r.pipeline = nil
		return nil
	}
	last := r.pipeline.step.Time
	recent := rules.StepsIn(max(r.chainedSince, next-FollowWindow.Milliseconds()), last, r.spec.cfg.Interval)
	if recent.Len() == 0 {
		return nil
	}
	links, err := readLinks(ctx, query, recent)
	if err != nil {
		return err
	}
	replaced := r.pipeline.firstReplaced(links, recent)
	if replaced == 0 {
		return nil
	}

	// Catch up in a separate recorder, so that this one keeps its state if that fails.
	r.opts.Logger.Info("continuing the GPU model from a recomputed step", "step", cliutil.Time(replaced))
	rewound := NewRecorder(r.spec, r.opts)
	if err := rewound.catchUp(ctx, query, replaced, last); err != nil {
		return fmt.Errorf("continue from a recomputed step: %w", err)
	}
	r.pipeline = rewound.pipeline
	r.scanner = rewound.scanner
	r.chainedSince = next
	return nil
}

// catchUp restores the state at the step checkpointed, and computes the later steps up to last without results.
func (r *Recorder) catchUp(ctx context.Context, query rules.QueryFunc, checkpointed, last int64) error {
	r.out.Discards = true
	if err := r.restore(ctx, query, checkpointed); err != nil {
		return err
	}
	interval := r.spec.cfg.Interval
	// One step at a time, because the input of several takes much more memory.
	for at := checkpointed + interval.Milliseconds(); at <= last; at += interval.Milliseconds() {
		if _, err := r.advance(ctx, query, rules.StepsIn(at, at, interval)); err != nil {
			return err
		}
	}
	return nil
}

// Diverges reports whether the stored steps after last, which is the recorder's last step, were computed from another
// state than the recorder has. It compares the clusters that scope selects.
// Record must have succeeded before.
func (r *Recorder) Diverges(
	ctx context.Context, query rules.QueryFunc, last int64, scope rules.Selector,
) (bool, error) {
	expiry := r.spec.cfg.Expiry.Milliseconds()
	// A marker's value is its own time. Evaluated at last+expiry, this gives the first stored step after last.
	expr := fmt.Sprintf("min(min_over_time(%s[%dms]))", output.MetricCompletion, expiry)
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
	inScope := func(cluster string) bool { return scope.Matches(labels.FromStrings("cluster", cluster)) }
	// readLinks omits a step that is incomplete, which leaves assumed empty. A later step then counts as
	// diverged, since its starting state is unknown. If last itself is incomplete, there is nothing to compare with.
	return (isComplete || step > last) && differ(r.pipeline.digests, assumed, inScope), err
}

// RecordedUntil returns the last stored step that can depend on the state at the given step. If there is none, it
// returns the given step.
func (r *Recorder) RecordedUntil(ctx context.Context, query rules.QueryFunc, step int64) (int64, error) {
	expiry := r.spec.cfg.Expiry.Milliseconds()
	expr := fmt.Sprintf("max(max_over_time(%s[%dms]))", output.MetricCompletion, expiry)
	last, err := readStep(ctx, query, expr, step+expiry)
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
	scanner := source.NewScanner(r.spec.cfg, r.spec.readers, r.opts.MaxBytes)
	scanner.Concurrency = r.opts.Concurrency
	p := newPipeline(r.spec)
	p.onlyFinds = r.onlyFinds
	p.load(c)
	if !c.isEmpty() {
		if len(c.digests) == 0 {
			r.opts.Logger.Warn("the GPU model has no checkpoint of this version, so it keeps the GPU inventory but "+
				"may forget earlier faults", "step", cliutil.Time(step), "version", output.CheckpointVersion)
		}
		if err := r.restoreHistory(ctx, query, p); err != nil {
			return err
		}
		if err := r.restoreSilences(ctx, query, p, c.records[recordSilence]); err != nil {
			return err
		}
		if err := r.readComebacks(ctx, query, scanner, p, step); err != nil {
			return err
		}
		steps := rules.Steps{Start: step, End: step, Interval: r.spec.cfg.Interval.Milliseconds()}
		in, err := scanner.ReadFields(ctx, query, source.AnyTrait, steps, true)
		if err != nil {
			return err
		}
		// Recover what the checkpoint omits, such as who works on each GPU, from the input of its step.
		p.restore(c, in)
	}
	r.pipeline = p
	r.scanner = scanner
	r.chainedSince = step
	return nil
}

// historyWindow holds three samples at the longest scrape interval, which is what it takes to find a GPU frozen.
const historyWindow = 30 * time.Minute

// restoreHistory recomputes the history of the GPUs from the samples up to the pipeline's last step.
func (r *Recorder) restoreHistory(ctx context.Context, query rules.QueryFunc, p *pipeline) error {
	steps := rules.StepsIn(max(0, p.step.Time-historyWindow.Milliseconds()), p.step.Time, r.spec.cfg.Interval)
	if steps.Len() == 0 {
		return nil
	}
	scanner := source.NewScanner(r.spec.cfg, r.spec.readers, r.opts.MaxBytes)
	in, err := scanner.ReadFields(ctx, query, source.OfHistory, steps, true)
	if err != nil {
		return err
	}
	p.loadHistory(in)
	return nil
}

// restoreSilences reads again what each silent source has last said.
func (r *Recorder) restoreSilences(
	ctx context.Context, query rules.QueryFunc, p *pipeline, silences []output.Record,
) error {
	idsAt := map[int64]map[string]bool{}
	for _, s := range silences {
		if idsAt[s.Time()] == nil {
			idsAt[s.Time()] = map[string]bool{}
		}
		idsAt[s.Time()][s.Get("id")] = true
	}
	for heard, ids := range idsAt {
		scanner := source.NewScanner(r.spec.cfg, r.spec.readers, r.opts.MaxBytes)
		steps := rules.Steps{Start: heard, End: heard, Interval: r.spec.cfg.Interval.Milliseconds()}
		in, err := scanner.ReadFields(ctx, query, source.AnyOfSchedulers, steps, true)
		if err != nil {
			return err
		}
		p.step.Recall(in, ids)
	}
	return nil
}

// lastStep returns the last step that has been recorded up to the given time, or 0 if its inventory would have
// expired.
//
// The value of a completion marker is its own timestamp. An import can hold markers with other values, and restoring
// from a step that was never recorded would lose the inventory.
func lastStep(ctx context.Context, query rules.QueryFunc, cfg Config, until int64) (int64, error) {
	window := cfg.Expiry + source.Lookback
	oldest := until - window.Milliseconds()

	// Usually, the highest value is that of the last step. Without any markers, step is 0.
	highest := fmt.Sprintf("max(max_over_time(%s[%s]))", output.MetricCompletion, model.Duration(window))
	step, err := readStep(ctx, query, highest, until)
	if err != nil || step == 0 {
		return 0, err
	}
	if step >= oldest {
		valid, err := readExactly(ctx, query, output.MetricCompletion+" == time()", rules.At(step))
		if err != nil {
			return 0, err
		}
		if len(valid) > 0 {
			return step, nil
		}
	}

	// Search the window for the last step that has a valid completion marker, which is slower.
	lastValid := fmt.Sprintf("max_over_time((vector(time()) and count(%s == time()))[%s:%s])",
		output.MetricCompletion, model.Duration(window), model.Duration(cfg.Interval))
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
// invalidStep unless the result is a time no later than the time of the query.
func readStep(ctx context.Context, query rules.QueryFunc, expr string, at int64) (int64, error) {
	m, err := query(ctx, rules.Query{Expr: expr, Steps: rules.At(at), Internal: true})
	if err != nil || len(m) == 0 || len(m[0].Floats) == 0 {
		return 0, err
	}
	if v := m[0].Floats[0].F; v >= 1 && v <= source.Seconds(at) {
		return source.Millis(v), nil
	}
	return invalidStep, nil
}

// versioned selects the series of a metric that have the given checkpoint version.
func versioned(metric, version string) rules.Selector {
	return append(rules.Named(metric), labels.MustNewMatcher(labels.MatchEqual, "version", version))
}

// previousCheckpointVersion is that of the steps that commit 085100e6 has recorded. Its records still have the same
// meaning, but those of failures may be absent.
const previousCheckpointVersion = "3"

func readCheckpoint(ctx context.Context, query rules.QueryFunc, step int64) (c *checkpoint, err error) {
	c = &checkpoint{time: step, records: output.Records{}}
	if step == 0 {
		return c, nil
	}
	if c.inventory, err = readRecords(ctx, query, step, rules.Named(inventory.MetricInfo)); err != nil {
		return nil, err
	}
	links, err := readLinks(ctx, query, rules.At(step))
	if err != nil {
		return nil, err
	}
	c.digests = links[step].after
	version := output.CheckpointVersion
	if len(c.digests) == 0 {
		version = previousCheckpointVersion
	}
	records, err := readRecords(ctx, query, step, versioned(output.MetricCheckpoint, version))
	if err != nil {
		return nil, err
	}
	for _, r := range records {
		c.records[r.Get("record")] = append(c.records[r.Get("record")], r)
	}
	return c, nil
}

// readExactly reads only the samples that are exactly at the steps. The usual lookback would also find
// series that have ended without a stale marker, as they do when a ruler restarts.
func readExactly(ctx context.Context, query rules.QueryFunc, expr string, steps rules.Steps) (promql.Matrix, error) {
	return query(ctx, rules.Query{Expr: expr, Steps: steps, Lookback: time.Millisecond, Internal: true})
}

func readRecords(ctx context.Context, query rules.QueryFunc, step int64, s rules.Selector) ([]output.Record, error) {
	var list []output.Record
	m, err := readExactly(ctx, query, s.String(), rules.At(step))
	for _, found := range m {
		for _, p := range found.Floats {
			list = append(list, output.Record{Labels: found.Metric, Value: p.F})
		}
	}
	return list, err
}

// readLinks returns the digests of those steps that are complete.
func readLinks(ctx context.Context, query rules.QueryFunc, steps rules.Steps) (map[int64]link, error) {
	expr := fmt.Sprintf("%s and on () %s", versioned(metricDigest, output.CheckpointVersion), output.MetricCompletion)
	m, err := readExactly(ctx, query, expr, steps)
	if err != nil {
		return nil, fmt.Errorf("read the hashes of model checkpoints: %w", err)
	}
	links := map[int64]link{}
	for _, s := range m {
		of := s.Metric.Get("of")
		key := s.Metric.Get("cluster")
		for _, p := range s.Floats {
			if _, ok := links[p.T]; !ok {
				links[p.T] = link{before: output.Digests{}, after: output.Digests{}}
			}
			if of == digestBefore {
				links[p.T].before[key] += uint32(p.F)
			} else {
				links[p.T].after[key] += uint32(p.F)
			}
		}
	}
	return links, nil
}
