package gpumodel

import (
	"context"
	"maps"
	"slices"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/finding"
	"github.com/varvedb/varve/ruler/host"
	"github.com/varvedb/varve/ruler/recompute"
)

// A correction applies all findings about its steps, because it looks ahead; see package finding. This file queues the
// steps that have been stored without a finding, or with one that no longer holds.

// gapsOf returns the steps that some findings of one live step cover, by cluster. They include that step, which gets
// the stale markers of the series that the correction adds.
func gapsOf(tenant string, findings []finding.Finding) []late.Gap {
	gaps := map[string]late.Gap{}
	for _, f := range findings {
		if g, ok := gaps[f.Cluster]; !ok || f.From < g.MinTime {
			gaps[f.Cluster] = late.Gap{
				Group: ID(tenant), Cluster: f.Cluster, MinTime: f.From, MaxTime: f.Step,
				Causes: []string{recompute.CauseFinding},
			}
		}
	}
	return slices.Collect(maps.Values(gaps))
}

// queueEarlierSteps queues the steps before p whose findings the recorder has changed, as when a backlog shows that a
// node had not crashed after all. That ends, because it queues only steps that are wrong, and that can be replaced.
func (b *modelSubject) queueEarlierSteps(ctx context.Context, recorder *gpu.Recorder, p *recompute.Part) error {
	before := stepsOf(p).Start - p.Interval.Milliseconds() // A replay begins with this step.
	since, err := recorder.OutdatedSince(ctx, b.host.QueryInTurn, before, p.Scope)
	if err != nil || since == 0 {
		return err
	}
	planned, err := b.recomputer.Preview(ctx, b.tenant, b.past, block.Inclusive(before, before))
	if err != nil || !planned.Skipped.IsZero() {
		return err
	}
	gaps := slices.Clone(b.gaps) // The causes are the same.
	for i := range gaps {
		gaps[i].MinTime, gaps[i].MaxTime = since, before
	}
	ctx, cancel := host.WithBucketTimeout(ctx)
	defer cancel()
	_, err = late.Add(ctx, b.host.Bucket, b.tenant, late.Entries{Gaps: gaps})
	return err
}
