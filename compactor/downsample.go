package compactor

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/downsample"
)

// downsampleJob builds one resolution of a compacted period.
type downsampleJob struct {
	period     *catalog.Period
	aggregates catalog.Aggregates // The aggregates that the job replaces.
	complete   bool               // Write aggregates. Otherwise the block has at most a projection.
}

func (j downsampleJob) key() string {
	return fmt.Sprintf("downsample/%d/%s", j.period.From, j.aggregates.Name)
}

func (j downsampleJob) describe() string {
	return fmt.Sprintf("downsample block %s to %s", j.period.Compacted().Name(), j.aggregates.Name)
}

func (j downsampleJob) plan(_ *Compactor, _ *tenantView, w *workspace) (out output) {
	raw := w.open(j.period.DownsamplingInput(j.aggregates))[0]
	res := j.aggregates.Resolution
	reusable := j.aggregates.Complete()
	switch {
	case !j.complete:
		out = withoutAggregates(raw, res)
		hasAggregates := func(m *block.Manifest) bool { return !m.OmitsAll() }
		reusable = slices.DeleteFunc(slices.Clone(j.aggregates.Versions), hasAggregates)
	case len(j.aggregates.Complete()) > 0 && !raw.FullyRetained():
		// Series whose raw samples have expired exist only in the old aggregates, so they must be carried over.
		return output{Plan: build.PlanCarryOver(raw, res, w.open(j.aggregates.Complete()...))}
	default:
		out.Plan = build.PlanDownsample(raw, res)
	}

	// After a purge, only the shards that had deleted series need to be written again. An earlier block of the same
	// kind supplies the others.
	if base := j.period.BeforePurge(reusable); base != nil && isReusable(base, raw.Manifest) {
		out.base = base
	}
	return out
}

// withoutAggregates plans a block that has at most a projection. Another compactor may write aggregates for the same
// job, because its clock, its rules or its version differ. The variant keeps their shards apart.
func withoutAggregates(raw build.Block, res downsample.Resolution) output {
	return output{Plan: build.PlanWithoutAggregates(raw, res), variant: "without aggregates"}
}

// isReusable reports whether shards of a downsampled block can be combined with new ones that are built from raw.
func isReusable(m, raw *block.Manifest) bool {
	// If a purge has removed a metric's last native histograms, new shards would store it as float aggregates, and old
	// ones as histograms. build.Plan.Join rejects that mix.
	histograms := raw.HistogramMetrics()
	for _, metric := range m.HistogramMetrics() {
		if !slices.Contains(histograms, metric) {
			return false
		}
	}
	// SingleReplicaLabels are left out of series IDs, so old and new shards must agree on them.
	sameShards := m.NumShards() > 1 && m.NumShards() == raw.NumShards()
	return sameShards && slices.Equal(m.SingleReplicaLabels, raw.SingleReplicaLabels)
}

// planDownsampling returns a job for each fully compacted day that has a resolution to write, newest first. It skips
// days with a corrupt downsampled block whose raw data has expired, because a new block would replace it with less
// data. The jobs are valid even if there is an error.
func (c *Compactor) planDownsampling(ctx context.Context, t *tenantView) (jobs []job, err error) {
	rules := c.opts.Retention.For(t.name)
	reader := c.newReader()
	// The cache is rebuilt from the entries that are still in use, so that it does not grow.
	known := t.state.reclaimable
	t.state.reclaimable = map[string]int64{}
	for _, day := range slices.Backward(t.days) {
		m := day.Compacted()
		if m == nil || len(day.Unrecoverable) > 0 {
			continue
		}
		reclaimableBytes := func(f block.Filter) (_ int64, err error) {
			key := fmt.Sprint(m.Name(), m.From, f)
			bytes, ok := known[key]
			if !ok {
				if bytes, err = reader.ReclaimableBytes(ctx, t.name, m, f); err != nil {
					return 0, fmt.Errorf("estimate expired bytes of block %s: %w", m.Name(), err)
				}
			}
			t.state.reclaimable[key] = bytes
			return bytes, nil
		}
		planned, dayErr := rules.FullDownsampling(day, t.now, reclaimableBytes)
		err = errors.Join(err, dayErr)
		if j, ok := nextDownsampling(day, len(planned) > 0); ok {
			jobs = append(jobs, j)
		}
	}
	return jobs, err
}

// nextDownsampling returns the job for the coarsest resolution of a compacted day that is missing, outdated, or partial
// although it should be complete. replacesRaw is set if raw samples are to expire once all resolutions are complete.
func nextDownsampling(day *catalog.Period, replacesRaw bool) (_ downsampleJob, ok bool) {
	for _, a := range slices.Backward(day.Aggregates) {
		isAligned := day.From%a.Width == 0 && day.To%a.Width == 0
		if !isAligned || day.HasAggregates(a) {
			continue
		}
		complete := replacesRaw || day.NeedsAggregates(a)
		if complete || !day.IsDownsampled(a) {
			return downsampleJob{period: day, aggregates: a, complete: complete}, true
		}
	}
	return downsampleJob{}, false
}

// anyOverlaps reports whether any block overlaps [from, to), in Unix milliseconds.
func anyOverlaps(blocks []*block.Manifest, from, to int64) bool {
	return slices.ContainsFunc(blocks, func(m *block.Manifest) bool { return m.From < to && m.To > from })
}
