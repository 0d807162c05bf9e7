package compactor

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/blocks/scan"
)

// rewriteJob rewrites a block without its expired or tombstoned data.
type rewriteJob struct {
	*block.Manifest // original with the data to drop masked
	original        *block.Manifest
}

func (r *rewriteJob) key() string { return "retention/" + r.original.Name() }

// retentionJobs returns a job for each block with expired data whose grace period has elapsed. since is the time of the
// last rule change.
func retentionJobs(rules retention.Rules, kept, downsampled []*block.Manifest, since, now time.Time) (jobs []rewriteJob) {
	for _, m := range slices.Concat(kept, downsampled) {
		if deletable := rules.Deletable(m, downsampled, since, now); m.AffectedBy(deletable) {
			jobs = append(jobs, rewriteJob{m.WithoutTombstones().Without(deletable), m}) // tombstones are purged separately
		}
	}
	return jobs
}

// planRetention returns the tenant's retention jobs. If the rules have changed, it records them instead, which starts
// the grace period.
func (c *Compactor) planRetention(
	ctx context.Context, tenant string, raw catalog.LiveSet, downsampled []*block.Manifest, replicaLabels []string,
) ([]rewriteJob, error) {
	rules := c.retention.ForTenant(tenant)
	if len(rules) == 0 {
		return nil, nil
	}
	since, recorded, err := retention.ActiveSince(ctx, c.bucket, tenant, rules)
	if err != nil {
		return nil, fmt.Errorf("read retention rule record: %w", err)
	}
	if !recorded {
		if !c.owns(tenant) {
			return nil, nil
		}
		c.log.Info("retention rules changed",
			"tenant", tenant, "rules", rules.Strings(), "grace_period", retention.GracePeriod)
		return nil, retention.Record(ctx, c.bucket, tenant, rules, c.now())
	}
	kept, _ := retainedRaw(raw.Intact, raw.Live, replicaLabels, c.cfg.HAReplicaRetention, c.now())
	return retentionJobs(rules, kept, queryableDownsampled(downsampled, raw.Live, replicaLabels), since, c.now()), nil
}

// rewrite runs r after verifying the coarser blocks that will hold the only copy of the dropped data.
func (c *Compactor) rewrite(ctx context.Context, tenant string, r rewriteJob, downsampled []*block.Manifest) (err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("rewrite block %s: %w", r.original.Name(), err)
		}
	}()
	coarser := slices.DeleteFunc(retainedDownsampled(downsampled, r.ReplicaLabels), func(m *block.Manifest) bool {
		return m.Resolution <= r.Resolution
	})
	if err := c.verifyBlocks(ctx, tenant, coarser, r.From, r.To); err != nil {
		return err
	}
	dir, err := c.createWorkDir("retention-*", 2*r.Bytes())
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	reader := scan.NewReader(scan.Dir(dir), tableCacheBytes, nil)
	inputs, err := c.download(ctx, tenant, dir, []*block.Manifest{r.Manifest}, reader)
	if err != nil {
		return err
	}
	if r.Resolution > 0 {
		_, err = c.buildAndUpload(ctx, tenant, dir, func() (*block.Manifest, error) { return build.RewriteDownsampled(ctx, dir, inputs...) })
		return err
	}
	_, err = c.writeRaw(ctx, tenant, dir, build.Input{
		From: r.From, To: r.To, Blocks: inputs, Sources: r.Sources, KeepReplicaLabels: r.SingleReplicaLabels, Now: c.now().UnixMilli(),
	})
	return err
}
