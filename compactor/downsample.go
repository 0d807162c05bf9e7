package compactor

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
)

// downsampleJob builds one resolution of a compacted period.
type downsampleJob struct {
	period     *catalog.Period
	aggregates catalog.Aggregates // The aggregates that the job replaces.
	complete   bool               // Omit no metrics, so that the raw samples can expire.
}

func (j downsampleJob) key() string {
	return fmt.Sprintf("downsample/%d/%s", j.period.From, j.aggregates.Name)
}

func (j downsampleJob) describe() string {
	return fmt.Sprintf("downsample block %s to %s", j.period.Compacted().Name(), j.aggregates.Name)
}

func (j downsampleJob) plan(c *Compactor, _ *tenantView, w *workspace) output {
	raw := w.open(j.period.DownsamplingInput(j.aggregates))[0]
	res := j.aggregates.Resolution
	// Retention may rely on aggregates that have every sample of the period, so their replacement omits no metrics.
	complete := j.complete || c.cfg.DownsampleAll || j.period.MustStayComplete(j.aggregates)

	// After a purge, only the shards that had deleted series need to be written again.
	reusable := j.aggregates.Versions
	if complete {
		reusable = j.aggregates.Complete()
	}
	// base is the earlier downsampled block, which supplies the other shards.
	if base := j.period.BeforePurge(reusable); base != nil && isReusable(base, raw.Manifest) {
		return output{Plan: build.PlanLike(raw, base), base: base}
	}
	// Series whose raw samples have expired exist only in the old aggregates, so they must be carried over.
	if old := j.aggregates.Complete(); len(old) > 0 && !raw.FullyRetained() {
		return output{Plan: build.PlanCarryOver(raw, res, w.open(old...))}
	}
	if complete {
		return output{Plan: build.PlanDownsample(raw, res)}
	}

	// The resolutions share a size budget, on which the coarsest has the first claim.
	var spent int64
	for _, m := range j.period.Downsampled() {
		if m.Resolution > res.Width {
			whole := m.WholeBlock()
			days := max(1, len(whole.Days)) // A monthly block counts with its average per day.
			spent += build.StoredBytes(whole) / int64(days)
		}
	}
	// The result may be a partial block, which omits metrics. spent affects it but is no input, so it goes into variant.
	return output{Plan: build.PlanWithinBudget(raw, res, spent), variant: fmt.Sprint("spent ", spent)}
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

// planDownsampling returns a job for each fully compacted day that is missing a resolution, newest first, to write the
// coarsest such resolution. It skips days with a corrupt downsampled block whose raw data has expired, because a new
// block would replace it with less data.
func planDownsampling(days []*catalog.Period) (jobs []job) {
	for _, day := range slices.Backward(days) {
		if day.Compacted() == nil || len(day.Unrecoverable) > 0 {
			continue
		}
		for _, a := range slices.Backward(day.Aggregates) { // One per resolution, coarsest first.
			isAligned := day.From%a.Width == 0 && day.To%a.Width == 0
			if isAligned && !day.IsDownsampled(a) {
				jobs = append(jobs, downsampleJob{period: day, aggregates: a})
				break
			}
		}
	}
	return jobs
}

// anyOverlaps reports whether any block overlaps [from, to), in Unix milliseconds.
func anyOverlaps(blocks []*block.Manifest, from, to int64) bool {
	return slices.ContainsFunc(blocks, func(m *block.Manifest) bool { return m.From < to && m.To > from })
}

// planFullDownsampling returns a job for each day whose partial blocks should be rebuilt with all metrics, so that its
// raw samples can expire; see retention.Rules.FullDownsampling.
func (c *Compactor) planFullDownsampling(ctx context.Context, t *tenantView) (jobs []job, err error) {
	rules := c.opts.Retention.For(t.name)
	if len(rules) == 0 {
		return nil, nil
	}
	reader := c.newReader()
	// The cache is rebuilt from the entries that are still in use, so that it does not grow.
	known := t.state.reclaimable
	t.state.reclaimable = map[string]int64{}
	for _, day := range t.days {
		reclaimableBytes := func(f block.Filter) (_ int64, err error) {
			m := day.Compacted()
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
		if len(planned) == 0 || len(day.Unrecoverable) > 0 {
			continue
		}
		for _, a := range day.Aggregates {
			if a.Width == planned[0].Resolution { // The coarsest. Any other is planned again after this job.
				jobs = append(jobs, downsampleJob{period: day, aggregates: a, complete: true})
			}
		}
	}
	return jobs, err
}
