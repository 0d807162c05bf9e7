package compactor

import (
	"fmt"
	"slices"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/retention"
)

// rewriteJob rewrites a block without its expired or tombstoned data.
type rewriteJob struct {
	*block.Manifest // View of original in which the data to drop is masked.
	original        *block.Manifest
	forRetention    bool // False for a purge.
}

func (j rewriteJob) key() string      { return fmt.Sprintf("retention/%s/%d", j.original.Name(), j.From) }
func (j rewriteJob) describe() string { return "rewrite block " + j.original.Name() }

func (j rewriteJob) plan(c *Compactor, t *tenantView, w *workspace) (out output) {
	if raw := t.projectedFrom(j.original); raw != nil && j.forRetention {
		return output{Plan: build.PlanLike(w.open(raw.WithoutTombstones().Without(j.Expired...))[0], j.Manifest)}
	}
	inputs := w.open(j.Manifest)
	if j.Resolution > 0 {
		out.Plan = build.PlanRewrite(inputs...)
	} else {
		out.Plan = build.PlanRaw(build.Input{
			From: j.From, To: j.To, Blocks: inputs, Sources: j.Sources,
			KeepReplicaLabels: j.SingleReplicaLabels, TenantReplicaLabels: t.replicaLabels, Now: c.opts.Now().UnixMilli(),
		})
	}
	switch {
	case j.forRetention: // The coarser resolutions will be all that remains of the dropped data.
		kept := retainedDownsampled(block.Overlapping(t.downsampled, j.From, j.To))
		out.reliesOn = slices.DeleteFunc(kept, func(m *block.Manifest) bool { return m.Resolution <= j.Resolution })
	case j.Resolution == 0 || len(j.SingleReplicaLabels) == 0: // Rewriting aggregates drops these labels.
		out.base = j.Manifest
	}
	return out
}

// projectedFrom returns the raw block from which a partial block with projections was derived, or nil. Only that can
// supply the projections of the metrics that the partial block has no aggregates of.
func (t *tenantView) projectedFrom(m *block.Manifest) *block.Manifest {
	if !m.Partial() || len(m.Projections()) == 0 {
		return nil
	}
	for _, raw := range catalog.FullyCompacted(t.raw.Intact, t.raw.Live, t.replicaLabels) {
		if raw.Supersedes(m) && m.Supersedes(raw) {
			return raw
		}
	}
	return nil
}

// deletable returns the blocks with data that has expired by the rules and the clock, each with the filter for it.
func (c *Compactor) deletable(t *tenantView) map[*block.Manifest]block.Filter {
	rules := c.opts.Retention.For(t.name)
	// Rules that have not been recorded yet would escape the restart of undo windows.
	if t.deletable != nil || len(rules) == 0 || !slices.Equal(rules.Strings(), t.version.Retention()) {
		return t.deletable
	}
	raw, _ := t.retainedRaw(c.cfg.HAReplicaRetention, t.now)
	// Raw samples are deleted only once their day is compacted, so that a series never loses just some of them.
	raw = slices.DeleteFunc(raw, func(m *block.Manifest) bool {
		day := c.cfg.blockRanges.Day(m.From)
		return m.TimeRange() != day || !m.SupersedesAll(t.raw.Live) || anyOverlaps(t.held, m.From, m.To)
	})
	downsampled := t.queryableDownsampled()
	t.deletable = map[*block.Manifest]block.Filter{}
	for _, m := range slices.Concat(raw, downsampled) {
		if filter := rules.Deletable(m, downsampled, t.now); m.AffectedBy(filter) {
			t.deletable[m] = filter
		}
	}
	return t.deletable
}

// planRetention returns a job for each block whose undo window has ended, if the rules and the clock still demand it.
func (c *Compactor) planRetention(t *tenantView) (jobs []rewriteJob) {
	raw, _ := t.retainedRaw(c.cfg.HAReplicaRetention, t.now)
	blocks := slices.Concat(raw, t.queryableDownsampled())
	c.reportUnevaluable(t, c.opts.Retention.For(t.name).Unevaluable(blocks))
	final := catalog.Targets(t.version.Select(catalog.KindRetention, block.TombstoneCommitted))
	for _, m := range blocks {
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
	for i := 0; i < len(rules) && blocks != t.state.unevaluable; i++ {
		c.opts.Logger.Warn("cannot evaluate retention rule, keeping all series that it might match",
			"tenant", t.name, "err", rules[i])
	}
	t.state.unevaluable = blocks
}
