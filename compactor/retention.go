package compactor

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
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
		kept := retainedDownsampled(block.Overlapping(t.downsampled, j.From, j.To), j.ReplicaLabels)
		out.reliesOn = slices.DeleteFunc(kept, func(m *block.Manifest) bool { return m.Resolution <= j.Resolution })
	case j.Resolution == 0 || len(j.SingleReplicaLabels) == 0: // Rewriting aggregates drops these labels.
		out.base = j.Manifest
	}
	return out
}

// planRetention returns a job for each block with data that expired at least retention.GracePeriod ago. If the rules
// have changed, it instead records them in the bucket, and nothing is deleted until another grace period has passed.
func (c *Compactor) planRetention(ctx context.Context, t *tenantView) (jobs []rewriteJob, err error) {
	rules, now := c.opts.Retention.For(t.name), c.opts.Now()
	raw, _ := t.retainedRaw(c.cfg.HAReplicaRetention, now)
	downsampled := t.queryableDownsampled()
	c.reportUnevaluable(t, rules.Unevaluable(slices.Concat(raw, downsampled)))
	since, recorded, err := retention.ActiveSince(ctx, c.opts.Bucket, t.name, rules)
	if err != nil {
		return nil, fmt.Errorf("read recorded retention rules: %w", err)
	}
	if !recorded {
		if !c.opts.Owns(t.name) {
			return nil, nil
		}
		c.opts.Logger.Info("retention rules changed",
			"tenant", t.name, "rules", strings.Join(rules.Strings(), "; "), "grace_period", retention.GracePeriod)
		return nil, retention.Record(ctx, c.opts.Bucket, t.name, rules, now)
	}
	if len(rules) == 0 {
		return nil, nil
	}
	// Raw samples are deleted only once their day is compacted, so that a series never loses just some of them.
	raw = slices.DeleteFunc(raw, func(m *block.Manifest) bool {
		day := c.cfg.blockRanges.Day(m.From)
		return m.TimeRange() != day || !m.SupersedesAll(t.raw.Live)
	})
	for _, m := range slices.Concat(raw, downsampled) {
		if deletable := rules.Deletable(m, downsampled, since, now); m.AffectedBy(deletable) {
			view := m.WithoutTombstones().Without(deletable) // Tombstones are purged separately.
			jobs = append(jobs, rewriteJob{Manifest: view, original: m, forRetention: true})
		}
	}
	return jobs, nil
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
