package compactor

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/oklog/ulid/v2"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/downsample"
)

// downsampleJob builds one resolution of a daily block.
type downsampleJob struct {
	day      *block.Manifest
	res      downsample.Resolution
	complete bool // Omit no metrics, so that the raw samples can expire.
}

func (j downsampleJob) key() string { return fmt.Sprintf("downsample/%d/%s", j.day.From, j.res.Name) }

func (j downsampleJob) describe() string {
	return fmt.Sprintf("downsample block %s to %s", j.day.Name(), j.res.Name)
}

func (j downsampleJob) plan(c *Compactor, t *tenantView, w *workspace) output {
	raw, complete := w.open(j.day)[0], j.complete || c.cfg.DownsampleAll
	old := downsampledForDay(t.downsampled, j.day, j.res.Width)
	if base := t.beforePurge(j.day, old); base != nil && isReusable(base, j.day) && (!complete || !base.Partial()) {
		return output{Plan: build.PlanLike(raw, base), base: base}
	}
	old = slices.DeleteFunc(old, (*block.Manifest).Partial)
	switch {
	case !raw.FullyRetained() && len(old) > 0:
		return output{Plan: build.PlanCarryOver(raw, j.res, w.open(old...))}
	case complete:
		return output{Plan: build.PlanDownsample(raw, j.res)}
	}
	// The resolutions share a size budget, on which the coarsest has the first claim.
	spent := int64(0)
	for _, res := range downsample.Resolutions {
		for _, m := range downsampledForDay(t.downsampled, j.day, res.Width) {
			if res.Width > j.res.Width {
				whole := m.WholeBlock()
				spent += build.StoredBytes(whole) / int64(max(1, len(whole.Days)))
			}
		}
	}
	return output{Plan: build.PlanWithinBudget(raw, j.res, spent), variant: fmt.Sprint("spent ", spent)}
}

// isReusable reports whether shards of a downsampled block can be combined with new ones that are built from raw.
func isReusable(m, raw *block.Manifest) bool {
	histograms := raw.HistogramMetrics()
	hasOnlyFloats := func(metric string) bool { return !slices.Contains(histograms, metric) }
	return m.NumShards() > 1 && m.NumShards() == raw.NumShards() &&
		slices.Equal(m.SingleReplicaLabels, raw.SingleReplicaLabels) &&
		!slices.ContainsFunc(m.HistogramMetrics(), hasOnlyFloats)
}

// planDownsampling returns a job for each fully compacted day that is missing a resolution, newest first, to write the
// coarsest such resolution. It skips days with a corrupt downsampled block whose raw data has expired, because a new
// block would replace it with less data.
func planDownsampling(t *tenantView, ranges block.Ranges) (jobs []job) {
	compacted := catalog.NewCompacted(t.raw.Intact, t.raw.Live, t.downsampled, t.replicaLabels)
	current := slices.Concat(compacted.Downsampled...)
	// These days cannot be compacted any further, but their aggregates must still follow deletions and late samples.
	final := slices.DeleteFunc(slices.Clone(t.raw.Live), func(m *block.Manifest) bool {
		return !t.lacksFormerLabel(m) || !m.SupersedesAll(t.raw.Live)
	})
	for _, m := range slices.Backward(sorted(compacted.Raw, final)) {
		if m.TimeRange() != ranges.Day(m.From) || anyOverlaps(t.unrecoverable, m.From, m.To) {
			continue
		}
		acceptable := current
		// If the day cannot be rebuilt with the current replica labels, a block that was deduplicated by others counts.
		if !m.FullyRetained() || t.lacksFormerLabel(m) {
			acceptable = t.downsampled
		}
		for _, res := range slices.Backward(downsample.Resolutions) {
			covers := func(o *block.Manifest) bool { return o.Resolution == res.Width && o.Supersedes(m) }
			if aligned := m.From%res.Width == 0 && m.To%res.Width == 0; aligned && !slices.ContainsFunc(acceptable, covers) {
				jobs = append(jobs, downsampleJob{day: m, res: res})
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
	downsampled := t.queryableDownsampled()
	known := t.state.reclaimable
	t.state.reclaimable = map[string]int64{}
	for _, m := range catalog.FullyCompacted(t.raw.Intact, t.raw.Live, t.replicaLabels) {
		complete, dayErr := rules.FullDownsampling(m, downsampled, c.opts.Now(), func(f block.Filter) (_ int64, err error) {
			key := fmt.Sprint(m.Name(), m.From, f)
			bytes, ok := known[key]
			if !ok {
				if bytes, err = reader.ReclaimableBytes(ctx, t.name, m, f); err != nil {
					return 0, fmt.Errorf("estimate expired bytes of block %s: %w", m.Name(), err)
				}
			}
			t.state.reclaimable[key] = bytes
			return bytes, nil
		})
		err = errors.Join(err, dayErr)
		if len(complete) == 0 || anyOverlaps(t.unrecoverable, m.From, m.To) {
			continue
		}
		// A partial block may list more tombstones as sources than the raw block. Its replacement needs them all.
		day := *m
		j := downsampleJob{day: &day, complete: true}
		for _, o := range complete {
			if res, _ := downsample.ByWidth(o.Resolution); res.Width > j.res.Width {
				j.res = res
			}
			day.Sources = slices.Concat(day.Sources, o.Sources)
		}
		slices.SortFunc(day.Sources, ulid.ULID.Compare)
		day.Sources = slices.Compact(day.Sources)
		jobs = append(jobs, j)
	}
	return jobs, err
}

// downsampledForDay returns the retained downsampled blocks for one day and resolution.
func downsampledForDay(blocks []*block.Manifest, day *block.Manifest, resolution int64) []*block.Manifest {
	return retainedDownsampled(slices.DeleteFunc(slices.Clone(blocks), func(m *block.Manifest) bool {
		return m.Resolution != resolution || m.TimeRange() != day.TimeRange()
	}))

}

// unrecoverable returns the downsampled blocks that are in blocks but not in readable, and that cannot be rebuilt from
// the intact raw blocks because their raw data has expired. They are preserved so that an operator can restore them.
func unrecoverable(blocks, readable, intact []*block.Manifest) (unreadable []*block.Manifest) {
	for _, m := range blocks {
		if m.Partial() || slices.Contains(readable, m) { // A partial block has no data of its own.
			continue
		}
		canRebuild := func(o *block.Manifest) bool {
			return o.FullyRetained() && o.From <= m.From && o.To >= m.To && (m.Err() != nil || o.Supersedes(m))
		}
		// A corrupt manifest has no source list, so canRebuild could mistake a block of backfilled samples for the
		// day's full data. Assume that such a day cannot be rebuilt if any of its raw data has expired.
		expired := func(o *block.Manifest) bool {
			return m.Err() != nil && !o.FullyRetained() && o.From < m.To && o.To > m.From
		}
		if !slices.ContainsFunc(intact, canRebuild) || slices.ContainsFunc(intact, expired) {
			unreadable = append(unreadable, m)
		}
	}
	return unreadable
}

// retainedDownsampled returns the downsampled blocks that no earlier one in the list supersedes; see catalog.Listing.
func retainedDownsampled(blocks []*block.Manifest) (kept []*block.Manifest) {
	for _, m := range blocks {
		supersedes := func(o *block.Manifest) bool { return o.Resolution == m.Resolution && o.Supersedes(m) }
		if !slices.ContainsFunc(kept, supersedes) {
			kept = append(kept, m)
		}
	}
	return kept
}

// queryableDownsampled returns the retained downsampled blocks that queriers use: those deduplicated by replicaLabels,
// and those that cannot be rebuilt because their raw data has expired.
func (t *tenantView) queryableDownsampled() []*block.Manifest {
	return slices.DeleteFunc(retainedDownsampled(t.downsampled), func(m *block.Manifest) bool { return !t.isQueryable(m) })
}

func (t *tenantView) isQueryable(m *block.Manifest) bool {
	return m.Deduplicated(t.replicaLabels) || t.rawExpired(m)
}

// lacksFormerLabel reports whether m was deduplicated by a label that is no longer a replica label. If m is live, that
// is final.
func (t *tenantView) lacksFormerLabel(m *block.Manifest) bool {
	return !m.Deduplicated(t.replicaLabels) && !m.NeedsDeduplication(t.replicaLabels)
}

// rawExpired reports whether some or all of the raw data of the downsampled block m has expired.
func (t *tenantView) rawExpired(m *block.Manifest) bool {
	compacted := catalog.Compacted{Live: t.raw.Live}
	_, expired := compacted.Expired(m.TimeRange(), nil)
	return expired
}
