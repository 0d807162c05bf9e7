package ruler

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/rules"
)

// A backfill has one of three modes. "adding" computes only the steps that were never recorded. "replacing" overwrites
// results on request. "correcting" does so automatically, as after late samples, where modelSubject.plan allows it.
// A backfill proceeds in parts: time ranges within one day that are computed and published at once.

// Why the GPU model is not corrected. An explicit backfill can overrule only the first three.
const (
	reasonImported = "the model's results were imported"
	reasonSettings = "the model's results were recorded with other sources or settings"
	reasonDeleted  = "some of the model's inputs or results were deleted"
	reasonNoInputs = "the samples from which the GPU model was recorded are gone"
)

// correct computes up to a day of the GPU model again. No other results are ever replaced without a request.
func (w *worker) correct(ctx context.Context, j *job) (err error) {
	var gaps []late.Gap
	for _, g := range j.gaps {
		gaps = append(gaps, g.Gap)
	}
	b := w.ruler.newModelBackfill(w.tenant, correcting, j.model, gaps)
	tr := block.TimeRange{From: j.From, To: min(j.To, w.ruler.cfg.BlockRanges.Day(j.From).To)}
	var p part
	panicked := w.ruler.guard(asModel(ctx), modelID(w.tenant), noVersion, func(ctx context.Context) {
		p, err = b.run(ctx, tr)
	})
	switch {
	case panicked != nil:
		return panicked
	case err != nil:
		return err
	case p.skipped == reasonDeletion:
		return errors.New(p.skipped) // The gap is retried until the deletion is final or canceled.
	case p.skipped != "":
		j.skip(p.To, p.skipped)
	case p.published:
		j.interval = p.model.Group.Interval
		w.ruler.opts.Logger.Info("recomputed the GPU model", "tenant", w.tenant, "series", p.scope,
			"from", cliutil.Time(p.From), "to", cliutil.Time(p.To), "samples", p.samples)
	}
	j.next = p.To
	j.staleUntil = p.staleUntil
	w.reportFailures(j, p.failures)
	return nil
}

// laggingPause is the ratio of idle time to work time for lagging senders.
const laggingPause = 9

// correctThrottled is like correct, but takes at most a tenth of the ruler's time for all tenants together.
func (w *worker) correctThrottled(ctx context.Context, j *job) error {
	slot := w.ruler.lagging.Request(fair.Reader(ctx))
	if err := slot.Wait(ctx); err != nil {
		slot.Release()
		return err
	}
	start := time.Now()
	err := w.correct(ctx, j)
	// Holding the only slot enforces the pause: after 10 s of work, the next correction waits for 90 s.
	time.AfterFunc(laggingPause*time.Since(start), slot.Release)
	return err
}

// modelSubject is the subject of a backfill that computes a tenant's GPU model and the recording rules of its group.
type modelSubject struct {
	tenant string
	mode   mode
	spec   *gpu.Spec  // Without alerts.
	gaps   []late.Gap // They say which clusters to compute, and why.
	flows  []flow

	catalog          *catalog.Catalog
	query            rules.QueryFunc
	queryBehindModel rules.QueryFunc
	maxResultBytes   func() int64
	readVerdicts     func(ctx context.Context, tenant string) (verdictLog, error)
	clearNotes       func(ctx context.Context, tenant string, tr block.TimeRange) error
	recordChanges    func(_ context.Context, tenant string, _ []late.Gap, _ verdictLog, p *part, made *results) error
}

// newModelBackfill returns a backfill of a GPU model.
func (r *Ruler) newModelBackfill(tenant string, m mode, spec *gpu.Spec, gaps []late.Gap) *backfill {
	b := &backfill{env: r.backfillEnv(), tenant: tenant, mode: m, partGate: r.modelBackfills}
	b.addFlow(flow{inputs: spec.Inputs, context: spec.Context, output: spec.Output})
	b.addGroup(spec.Group)
	b.subject = &modelSubject{
		tenant:           tenant,
		mode:             m,
		spec:             spec,
		gaps:             gaps,
		flows:            b.flows,
		catalog:          r.opts.Catalog,
		query:            r.query,
		queryBehindModel: r.queryBehindModel,
		maxResultBytes:   r.maxResultBytes,
		readVerdicts:     r.readVerdicts,
		clearNotes:       r.clearNotes,
		recordChanges:    r.recordChanges,
	}
	return b
}

func (*modelSubject) String() string { return "the GPU model" }

func (b *modelSubject) reasonToSkip(stored []*block.Manifest, tr block.TimeRange) string {
	isImported := func(m *block.Manifest) bool { return m.ImportedModel && m.TimeRange().Overlaps(tr) }
	if b.mode != replacing && slices.ContainsFunc(stored, isImported) {
		return reasonImported
	}
	return ""
}

func (b *modelSubject) afterPublish(ctx context.Context, p *part) error {
	if b.mode != replacing {
		return nil
	}
	// The notes that tell the tenant about uncorrected steps no longer apply.
	return b.clearNotes(ctx, b.tenant, p.TimeRange)
}

func (p *part) modelSteps() rules.Steps {
	return rules.StepsIn(p.From, p.MaxTime(), p.model.Group.Interval)
}

// plan shortens p to its leading steps that get the same treatment, and decides what to do with them. Steps that have
// not been recorded are computed for all clusters. Recorded ones are replaced only by a correction, and only if the
// same computation would give them again, but for late samples and verdicts. So they keep their interval.
//
// For example, if the steps from 10:00 to 10:04 are recorded and those from 10:05 on are not, p ends with 10:04. The
// caller continues with the rest as another part.
func (b *modelSubject) plan(ctx context.Context, p *part) (compute bool, err error) {
	p.model = b.spec
	if b.mode == replacing {
		return true, nil
	}
	if p.model, err = b.spec.AsRecorded(ctx, b.query, p.From); err != nil {
		return false, err
	}
	steps := p.modelSteps()
	if steps.Len() == 0 { // The part lies between two recorded steps.
		return false, nil
	}
	origins, err := p.model.Origins(ctx, b.query, steps)
	if err != nil {
		return false, err
	}
	scope := clusterSelector(b.gaps)
	damages, err := b.damages(ctx, p.TimeRange)
	if err != nil {
		return false, err
	}

	type treatment struct {
		compute, scoped bool
		oldInterval     bool // Missing steps get a part of their own, because they have today's interval.
		reason          string
	}
	judge := func(t int64) treatment {
		step := block.Inclusive(t, t)
		origin := origins[steps.Index(t)]
		erasedBy := slices.IndexFunc(damages, func(d damage) bool { return d.erased.Overlaps(step) })
		damagedBy := slices.IndexFunc(damages, func(d damage) bool { return d.Overlaps(step) })
		switch {
		case b.mode == correcting && erasedBy >= 0:
			return treatment{reason: damages[erasedBy].reason()}
		case origin == gpu.Unrecorded:
			return treatment{compute: true}
		case b.mode == adding:
			return treatment{}
		case origin == gpu.OtherSettings:
			return treatment{reason: reasonSettings}
		case damagedBy >= 0:
			return treatment{reason: damages[damagedBy].reason()}
		}
		return treatment{compute: true, scoped: scope != nil, oldInterval: p.model != b.spec}
	}

	first := judge(steps.Start)
	for t := steps.Start; t <= steps.End && judge(t) == first; t += steps.Interval {
		p.To = t + 1 // Samples between two steps belong to the later one.
	}
	if first.scoped {
		p.scope = scope
	}
	p.skipped = first.reason
	return first.compute, nil
}

// clusterSelector selects the model's series of the gaps' clusters, and those of no cluster, such as fleet totals.
// It is nil if any name is empty, because samples without a cluster can concern every one.
func clusterSelector(gaps []late.Gap) rules.Selector {
	var clusters []string
	for _, g := range gaps {
		clusters = append(clusters, g.Cluster)
	}
	if len(clusters) == 0 || slices.Contains(clusters, "") {
		return nil
	}
	// The empty alternative at the end of "a|b|" matches the series without a cluster.
	var pattern strings.Builder
	for _, name := range clusters {
		pattern.WriteString(regexp.QuoteMeta(name) + "|")
	}
	return rules.Selector{labels.MustNewMatcher(labels.MatchRegexp, "cluster", pattern.String())}
}

// damage is a deletion that has removed some of the model's inputs or results.
type damage struct {
	block.TimeRange                   // The steps that it affects.
	op              catalog.Operation // Only its ID may be shown to those who are not admins.
	// erased is the range in which it has removed the completion marker, the series that marks a step as recorded, so
	// that recorded steps look unrecorded.
	erased block.TimeRange
}

func (d damage) reason() string {
	return fmt.Sprintf("%s (%s in varve bucket log)", reasonDeleted, d.op)
}

// damages returns the deletions so far that affect the model in tr. One in another cluster counts too, because it would
// change the fleet's totals.
func (b *modelSubject) damages(ctx context.Context, tr block.TimeRange) (found []damage, _ error) {
	v, err := b.catalog.Read(ctx, b.tenant)
	if err != nil {
		return nil, err
	}
	completionMarker := labels.FromStrings(model.MetricNameLabel, output.MetricCompletion)
	inputs := block.TimeRange{From: tr.From - reach(b.spec.Group.Rules, tr.From), To: tr.To}
	for _, op := range v.Deletions() {
		if op.State == block.TombstoneCanceled || !op.Overlaps(inputs) {
			continue
		}
		tombstones, err := v.Compile(op) // One at a time, because no limit bounds the memory of completed ones.
		if err != nil {
			return nil, err
		}
		t := tombstones[0] // The catalog validates that a deletion has exactly one.
		if !slices.ContainsFunc(b.flows, func(f flow) bool { return f.isChangedBy(t) }) {
			continue
		}
		d := damage{TimeRange: block.TimeRange{From: t.From, To: t.To + reach(b.spec.Group.Rules, tr.To)}, op: op}
		if t.Matches(completionMarker.Get) {
			d.erased = t.TimeRange()
		}
		found = append(found, d)
	}
	return found, nil
}

// maxLoss is how much less time with reporting GPUs the new results may have than the stored ones. Late stale markers
// take away a little. More means that the inputs are gone, or were never imported with the results.
const maxLoss = 45 * time.Minute

// lacksInputs reports whether new results would destroy what cannot be computed again. observed is the number of steps
// at which they have reporting GPUs.
func (b *modelSubject) lacksInputs(ctx context.Context, p *part, observed int) (bool, error) {
	interval := p.model.Group.Interval
	m, err := b.query(ctx, rules.Query{
		Expr: "count(" + allocation.MetricReporting + ")", Steps: p.modelSteps(), Lookback: interval, Internal: true,
	})
	if err != nil {
		return false, err
	}
	lostSteps := m.TotalSamples() - observed
	return time.Duration(lostSteps)*interval > maxLoss, nil
}

func (b *modelSubject) compute(ctx context.Context, p *part, made *results) (replaced []block.Selector, _ error) {
	log, err := b.readVerdicts(ctx, b.tenant)
	if err != nil {
		return nil, causeOr(ctx, err)
	}
	recorder, observed, err := b.replay(ctx, log, p, made)
	if errors.Is(err, errIrreproducible) {
		p.skipped = err.Error()
		return nil, nil
	}
	if err != nil {
		return nil, causeOr(ctx, err)
	}
	if lacks, err := b.lacksInputs(ctx, p, observed); err != nil || lacks {
		p.skipped = reasonNoInputs
		return nil, err
	}
	for _, f := range b.flows {
		replaced = append(replaced, block.Selector(slices.Concat(f.output, p.scope)))
	}
	if made.samples == 0 {
		return replaced, nil
	}
	if err := b.recordChanges(ctx, b.tenant, b.gaps, log, p, made); err != nil {
		return nil, fmt.Errorf("record the changes to a closed month: %w", err)
	}

	// The model carries state from step to step. If it now ends p in another state, the later results are stale too.
	last := p.modelSteps().End
	diverges, err := recorder.Diverges(ctx, b.query, last, p.scope)
	if err != nil || !diverges {
		return replaced, err
	}
	p.staleUntil, err = recorder.RecordedUntil(ctx, b.query, last)
	return replaced, err
}

// replay adds the results that are in the scope of p to made. See lacksInputs for observed.
func (b *modelSubject) replay(
	ctx context.Context, log verdictLog, p *part, made *results,
) (_ *gpu.Recorder, observed int, _ error) {
	replay := rules.Replay{MinTime: p.From, MaxTime: p.MaxTime(), Query: b.query, MaxBytes: b.maxResultBytes()}
	if b.mode == correcting {
		replay.Query = b.queryBehindModel
	}
	replay.Append = func(ctx context.Context, m promql.Matrix) error {
		for _, s := range m {
			if s.Metric.Get(model.MetricNameLabel) == allocation.MetricReporting {
				// A single series counts the whole fleet, so each value is one step. As in lacksInputs, p.scope is
				// ignored.
				observed += countValues(s)
			}
		}
		return made.append(ctx, slices.DeleteFunc(m, func(s promql.Series) bool { return !p.scope.Matches(s.Metric) }))
	}
	replay.OnError = func(r *rules.Rule, steps rules.Steps, err error) error {
		// Publishing hides the old results of all rules, including one that has failed. A failure is thus tolerated
		// only in a tenant's own rule, at steps where it has no results to lose, and never in an explicit replacement.
		if b.mode == replacing || r.BuiltIn {
			return err
		}
		if err := b.checkUnrecorded(ctx, r, steps); err != nil {
			return err
		}
		return p.failures.add(r, steps, err)
	}
	recorder := p.model.WithVerdicts(log.forModel()).AddTo(&replay)
	_, err := replay.Run(ctx)
	return recorder, observed, err
}

var errIrreproducible = errors.New("a rule of the model's group fails at steps that it has recorded")

// checkUnrecorded returns errIrreproducible if a failing rule has results that the model's replacement would hide.
func (b *modelSubject) checkUnrecorded(ctx context.Context, r *rules.Rule, steps rules.Steps) error {
	tr := block.Inclusive(steps.Start-steps.Interval+1, steps.End)
	old, err := lastSamples(ctx, b.query, r.Output, tr)
	if len(old) > 0 {
		return errIrreproducible
	}
	return err
}
