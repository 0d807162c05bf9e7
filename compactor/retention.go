package compactor

import (
	"fmt"
	"slices"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/retention"
)

// rewriteJob rewrites a block without its expired or tombstoned data.
type rewriteJob struct {
	*block.Manifest // View of original in which the data to drop is masked.
	original        *block.Manifest
	forRetention    bool // False for a purge, which applies tombstones.
}

func (j rewriteJob) key() string      { return fmt.Sprintf("retention/%s/%d", j.original.Name(), j.From) }
func (j rewriteJob) describe() string { return "rewrite block " + j.original.Name() }

func (j rewriteJob) plan(c *Compactor, t *tenantView, w *workspace) (out output) {
	period := t.periods.Of(j.original)
	// A partial block still has projections of the metrics that it omits, so it is rebuilt from the raw samples.
	if raw := period.ProjectedFrom(j.original); raw != nil && j.forRetention {
		retained := raw.WithoutTombstones().Without(j.Expired...)
		res, _ := downsample.ByWidth(j.Resolution)
		return withoutAggregates(w.open(retained)[0], res)
	}

	inputs := w.open(j.Manifest)
	if !j.IsRaw() {
		out.Plan = build.PlanRewrite(inputs...)
	} else {
		out.Plan = build.PlanRaw(build.Input{
			From: j.From, To: j.To, Blocks: inputs,
			KeepReplicaLabels: j.SingleReplicaLabels, TenantReplicaLabels: t.replicaLabels, Now: c.opts.Now().UnixMilli(),
		})
	}

	if j.forRetention {
		if j.IsRaw() { // Only aggregates will remain of the dropped samples, so have them verified.
			out.reliesOn = period.Downsampled()
		}
		return out
	}
	// A purge reuses the shards that it does not affect. But rewriting aggregates drops their SingleReplicaLabels, and
	// reused shards would still have them.
	dropsLabels := !j.IsRaw() && len(j.SingleReplicaLabels) > 0
	if !dropsLabels {
		out.base = j.Manifest
	}
	return out
}

// retained returns the blocks of a day that retention applies to, raw ones first. The others are about to be retired.
func (c *Compactor) retained(t *tenantView, day *catalog.Period) (blocks []*block.Manifest) {
	// The received blocks have the series of each HA replica. Skip them if they are due to be dropped anyway.
	if c.expiredReplicas(day, t.now) == nil {
		blocks = slices.Clone(day.Received)
	}
	if m := day.Compacted(); m != nil && !slices.Contains(blocks, m) {
		blocks = append(blocks, m)
	}
	for _, a := range day.Aggregates {
		blocks = append(blocks, day.Lasting(a)...)
	}
	return blocks
}

// deletable returns the blocks with data that has expired by the rules and the clock, each with the filter for it.
func (c *Compactor) deletable(t *tenantView) map[*block.Manifest]block.Filter {
	if t.deletable != nil {
		return t.deletable
	}
	rules, recorded := c.opts.Retention.For(t.name).AsRecorded(t.version.Retention())
	// A change of the rules restarts the undo windows when it is recorded in the catalog. Until then, delete nothing.
	if len(rules) == 0 || !recorded {
		return nil
	}
	t.deletable = map[*block.Manifest]block.Filter{}
	for _, day := range t.days {
		// Raw samples are deleted only once their day is merged, so that a series never loses just some of them.
		// The results of a rule backfill are kept out of their day for as long as it can be undone.
		isMerged := day.Merged() != nil && !anyOverlaps(t.undoable, day.From, day.To)
		for _, m := range c.retained(t, day) {
			if m.IsRaw() && !isMerged {
				continue
			}
			if filter := rules.Deletable(day, m, t.now); m.AffectedBy(filter) {
				t.deletable[m] = filter
			}
		}
	}
	return t.deletable
}

// planRetention returns a job for each block whose undo window has ended, if the rules and the clock still demand it.
func (c *Compactor) planRetention(t *tenantView) (jobs []rewriteJob) {
	var blocks []*block.Manifest
	for _, day := range t.days {
		blocks = append(blocks, c.retained(t, day)...)
	}
	c.reportUnevaluable(t, c.opts.Retention.For(t.name).Unevaluable(blocks))

	// beginOperation has recorded each block and its filter in the catalog, which hides the data. endUndoWindows later
	// makes that final. A different filter could delete data that has had no undo window, so it must be the same now.
	final := catalog.Targets(t.version.Select(catalog.KindRetention, block.TombstoneFinal))
	for _, m := range blocks {
		if m.IsRaw() && m.SplitBy(t.tombstones) {
			continue // Aggregates cannot be split, so deleting part of a day needs its raw samples.
		}
		if filter, ok := final[catalog.RefOf(m)]; ok && filter.Equal(c.deletable(t)[m]) {
			view := m.WithoutTombstones().Without(filter) // Tombstones are purged separately.
			jobs = append(jobs, rewriteJob{Manifest: view, original: m, forRetention: true})
		}
	}
	return jobs
}

// reportUnevaluable logs the rules that cannot be evaluated, whenever the number of affected blocks changes.
func (c *Compactor) reportUnevaluable(t *tenantView, rules []retention.Unevaluable) {
	blocks := 0
	for _, u := range rules {
		blocks += u.Blocks
	}
	if blocks == t.state.unevaluable {
		return
	}
	for _, rule := range rules {
		c.opts.Logger.Warn("cannot evaluate retention rule, keeping all series that it might match",
			"tenant", t.name, "err", rule)
	}
	t.state.unevaluable = blocks
}
