package compactor

import (
	"context"
	"fmt"
	"slices"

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

func (j rewriteJob) key() string      { return "retention/" + j.original.Name() }
func (j rewriteJob) describe() string { return "rewrite block " + j.original.Name() }
func (j rewriteJob) diskBytes() int64 { return 2 * j.Bytes() }

func (j rewriteJob) run(ctx context.Context, c *Compactor, t *tenantView, dir string) error {
	if j.forRetention { // Verify the coarser resolutions first, since they will be all that remains of the dropped data.
		coarser := slices.DeleteFunc(retainedDownsampled(t.downsampled, j.ReplicaLabels), func(m *block.Manifest) bool {
			return m.Resolution <= j.Resolution
		})
		if err := c.verifyBlocks(ctx, t.name, coarser, j.From, j.To); err != nil {
			return err
		}
	}
	inputs, err := c.download(ctx, t.name, dir, []*block.Manifest{j.Manifest}, newDirReader(dir))
	if err != nil {
		return err
	}
	_, err = c.buildAndUpload(ctx, t.name, dir, func() (*block.Manifest, error) {
		if j.Resolution > 0 {
			return build.RewriteDownsampled(ctx, dir, inputs...)
		}
		return build.Write(ctx, dir, build.Input{
			From: j.From, To: j.To, Blocks: inputs, Sources: j.Sources,
			KeepReplicaLabels: j.SingleReplicaLabels, Now: c.now().UnixMilli(),
		})
	})
	return err
}

// planRetention returns a job for each block with data that expired at least retention.GracePeriod ago. If the rules
// have changed, it instead records them in the bucket, and nothing is deleted until another grace period has passed.
func (c *Compactor) planRetention(ctx context.Context, t *tenantView) (jobs []rewriteJob, err error) {
	rules, now := c.retention.ForTenant(t.name), c.now()
	if len(rules) == 0 {
		return nil, nil
	}
	since, recorded, err := retention.ActiveSince(ctx, c.bucket, t.name, rules)
	if err != nil {
		return nil, fmt.Errorf("read recorded retention rules: %w", err)
	}
	if !recorded {
		if !c.owns(t.name) {
			return nil, nil
		}
		c.log.Info("retention rules changed",
			"tenant", t.name, "rules", rules.Strings(), "grace_period", retention.GracePeriod)
		return nil, retention.Record(ctx, c.bucket, t.name, rules, now)
	}
	raw, _ := t.retainedRaw(c.cfg.HAReplicaRetention, now)
	downsampled := t.queryableDownsampled()
	for _, m := range slices.Concat(raw, downsampled) {
		if deletable := rules.Deletable(m, downsampled, since, now); m.AffectedBy(deletable) {
			view := m.WithoutTombstones().Without(deletable) // Tombstones are purged separately.
			jobs = append(jobs, rewriteJob{Manifest: view, original: m, forRetention: true})
		}
	}
	return jobs, nil
}
