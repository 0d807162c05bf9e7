package ruler

import (
	"cmp"
	"context"
	"errors"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/rules"
)

// Why the GPU model is not corrected. An explicit backfill can overrule only the first three.
const (
	reasonImported = "the model's results were imported"
	reasonSettings = "the model's results were recorded with other sources or settings"
	reasonDeleted  = "some of the model's inputs or results were deleted"
	reasonNoInputs = "the samples from which the GPU model was recorded are gone"
)

// correct computes up to a day of the GPU model again. No other results are ever replaced without a request.
func (w *worker) correct(ctx context.Context, j *job) (err error) {
	b := &backfill{Ruler: w.Ruler, tenant: w.tenant, groups: []*rules.Group{&j.group}, mode: correcting}
	for _, g := range j.gaps {
		b.clusters = append(b.clusters, g.Cluster)
	}
	tr := block.TimeRange{From: j.From, To: min(j.To, w.cfg.BlockRanges.Day(j.From).To)}
	var p part
	panicked := w.guard(asModel(ctx), modelID(w.tenant), "", func(ctx context.Context) { p, err = b.run(ctx, tr) })
	switch err = cmp.Or(panicked, err); {
	case err != nil:
		return err
	case p.skipped == reasonDeletion:
		return errors.New(p.skipped)
	case p.skipped != "":
		j.skip(p.To, p.skipped)
	case p.published:
		w.opts.Logger.Info("recomputed the GPU model", "tenant", w.tenant, "series", p.scope,
			"from", cliutil.Time(p.From), "to", cliutil.Time(p.To), "samples", p.samples)
	}
	j.next, j.diverged = p.To, p.diverged
	w.reportFailures(j, p.failures)
	return nil
}

// laggingPause is the ratio of idle time to work time for lagging senders.
const laggingPause = 9

// correctThrottled is like correct, but takes at most a tenth of the ruler's time for all tenants together.
func (w *worker) correctThrottled(ctx context.Context, j *job) error {
	slot := w.lagging.Request(fair.Reader(ctx))
	if err := slot.Wait(ctx); err != nil {
		slot.Release()
		return err
	}
	start := time.Now()
	err := w.correct(ctx, j)
	time.AfterFunc(laggingPause*time.Since(start), slot.Release)
	return err
}

// planModel shortens p to its first steps that have one origin, and decides what to do with them. Those that have not
// been recorded are computed for all clusters. Recorded ones are replaced only by a correction, and only if the same
// computation would give them again, but for the late samples.
func (b *backfill) planModel(ctx context.Context, p *part) (compute bool, _ error) {
	steps := rules.StepsIn(p.From, p.To-1, b.groups[0].Interval)
	origins, err := gpu.Origins(ctx, b.query, b.groups[0], steps)
	if err != nil {
		return false, err
	}
	scope := clusterSelector(b.clusters)
	deleted, erased, err := b.deletedRanges(ctx)
	if err != nil {
		return false, err
	}
	type verdict struct {
		compute, scoped bool
		reason          string
	}
	judge := func(t int64) verdict {
		switch origin := origins[steps.Index(t)]; {
		case b.mode == correcting && slices.ContainsFunc(erased, block.TimeRange{From: t, To: t + 1}.Overlaps):
			return verdict{reason: reasonDeleted}
		case origin == gpu.Unrecorded:
			return verdict{compute: true}
		case b.mode == adding:
			return verdict{}
		case origin == gpu.OtherSettings:
			return verdict{reason: reasonSettings}
		case slices.ContainsFunc(deleted, block.TimeRange{From: t, To: t + 1}.Overlaps):
			return verdict{reason: reasonDeleted}
		}
		return verdict{compute: true, scoped: scope != nil}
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

// clusterSelector selects the model's series of the given clusters, and those of no cluster, such as fleet totals.
// It is nil if any name is empty, because samples without a cluster can concern every one.
func clusterSelector(clusters []string) rules.Selector {
	if len(clusters) == 0 || slices.Contains(clusters, "") {
		return nil
	}
	var pattern strings.Builder
	for _, name := range clusters {
		pattern.WriteString(regexp.QuoteMeta(name) + "|")
	}
	return rules.Selector{labels.MustNewMatcher(labels.MatchRegexp, "cluster", pattern.String())}
}

// deletedRanges returns the times at which any deletion so far may have affected the model. One in another
// cluster counts too, because it would change the fleet's totals. erased are those at which one has taken the
// heartbeat, so that recorded steps look unrecorded.
func (b *backfill) deletedRanges(ctx context.Context) (ranges, erased []block.TimeRange, _ error) {
	v, err := b.opts.Catalog.Read(ctx, b.tenant)
	if err != nil {
		return nil, nil, err
	}
	heartbeat := labels.FromStrings(model.MetricNameLabel, b.groups[0].Custom().Heartbeat[0].Value)
	for _, t := range v.AllTombstones() {
		if t.State == block.TombstoneCanceled {
			continue
		}
		if t.Matches(heartbeat.Get) {
			erased = append(erased, t.TimeRange())
		}
		affects := func(s rules.Selector) bool { return len(t.SelectorsFor(s)) > 0 }
		for _, r := range b.rules() {
			if affects(r.Output) || slices.ContainsFunc(b.inputsOf(r), affects) {
				ranges = append(ranges, block.TimeRange{From: t.From, To: t.To + reach(b.rules())})
			}
		}
	}
	return ranges, erased, nil
}

// maxLoss is how much of the time in which GPUs reported a new version of the model may lack. Late staleness markers
// take away a little. More means that the inputs are gone, or were never imported with the results.
const maxLoss = 45 * time.Minute

// lacksInputs reports whether new results of the model would destroy what cannot be computed again.
func (b *backfill) lacksInputs(ctx context.Context, p *part, made *results) (bool, error) {
	g := b.groups[0]
	m, err := b.query(ctx, rules.Query{
		Expr: "count(" + made.custom.Observed.String() + ")", Steps: rules.StepsIn(p.From, p.To-1, g.Interval),
		Lookback: g.Interval, Internal: true,
	})
	return time.Duration(m.TotalSamples()-made.observed)*g.Interval > maxLoss, err
}

// diverges reports whether later steps of the model were recorded from another state than the results end with.
func (b *backfill) diverges(ctx context.Context, p *part, made *results) (bool, error) {
	for _, t := range b.opts.Blocks.Tombstones(b.tenant, p.To-1, p.To-1) { // A retry would compare with its own results.
		if t.Replacement != nil && t.Replacement.Diverged && t.To == p.To {
			return true, nil
		}
	}
	last := block.TimeRange{From: made.lastStep, To: made.lastStep + 1}
	state, err := b.stored(ctx, slices.Concat(made.custom.State, p.scope), last)
	if err != nil || hashState(state, nil, made.lastStep) == made.state {
		return false, err
	}
	last.To += b.cfg.GPU.Expiry.Milliseconds()
	later, err := b.stored(ctx, made.custom.Heartbeat, last)
	return len(later) > 0, err
}
