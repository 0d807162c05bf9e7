package compactor

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/downsample"
)

// downsampleJob builds the missing resolutions of a daily block.
type downsampleJob struct {
	day         *block.Manifest
	resolutions []downsample.Resolution
}

func (j downsampleJob) key() string      { return fmt.Sprintf("downsample/%d", j.day.From) }
func (j downsampleJob) describe() string { return "downsample block " + j.day.Name() }
func (j downsampleJob) diskBytes() int64 { return 2 * j.day.Bytes() }

func (j downsampleJob) run(ctx context.Context, c *Compactor, t *tenantView, dir string) error {
	inputs, err := c.download(ctx, t.name, dir, []*block.Manifest{j.day}, newDirReader(dir))
	if err != nil {
		return err
	}
	return c.writeResolutions(ctx, dir, inputs[0], j.resolutions, t.downsampled)
}

// alignedResolutions returns the resolutions whose intervals align with both ends of m.
func alignedResolutions(m *block.Manifest) (aligned []downsample.Resolution) {
	for _, res := range downsample.Resolutions {
		if m.From%res.Width == 0 && m.To%res.Width == 0 {
			aligned = append(aligned, res)
		}
	}
	return aligned
}

// planDownsampling returns a job for each fully compacted day that is missing a resolution, newest first. It skips days
// with a corrupt downsampled block whose raw data has expired, because a new block would replace it with less data.
func planDownsampling(t *tenantView, ranges block.Ranges) (jobs []job) {
	compacted := catalog.NewCompacted(t.raw.Intact, t.raw.Live, t.downsampled, t.replicaLabels)
	current := slices.Concat(compacted.Downsampled...)
	for _, m := range slices.Backward(compacted.Raw) {
		if m.TimeRange() != ranges.Day(m.From) || anyOverlaps(t.unrecoverable, m.From, m.To) {
			continue
		}
		acceptable := current
		// If some raw data has expired, the day cannot be rebuilt with the current replica labels, so a block that was
		// deduplicated by other labels also counts.
		if !m.FullyRetained() {
			acceptable = t.downsampled
		}
		exists := func(res downsample.Resolution) bool {
			return slices.ContainsFunc(acceptable, func(o *block.Manifest) bool {
				return o.Resolution == res.Width && o.Supersedes(m)
			})
		}
		if missing := slices.DeleteFunc(alignedResolutions(m), exists); len(missing) > 0 {
			jobs = append(jobs, downsampleJob{m, missing})
		}
	}
	return jobs
}

// anyOverlaps reports whether any block overlaps [from, to), in Unix milliseconds.
func anyOverlaps(blocks []*block.Manifest, from, to int64) bool {
	return slices.ContainsFunc(blocks, func(m *block.Manifest) bool { return m.From < to && m.To > from })
}

// downsampleNew downsamples a daily block that was just built in dir. Partially expired blocks are left to
// planDownsampling, because their output must be merged with the existing downsampled blocks.
func (c *Compactor) downsampleNew(ctx context.Context, dir string, b build.Block) error {
	if !b.FullyRetained() {
		return nil
	}
	return c.writeResolutions(ctx, dir, b, alignedResolutions(b.Manifest), nil)
}

// writeResolutions downsamples b, whose files are in dir, and uploads one block per resolution. existing is the
// tenant's downsampled blocks.
func (c *Compactor) writeResolutions(
	ctx context.Context, dir string, b build.Block, resolutions []downsample.Resolution, existing []*block.Manifest,
) error {
	for _, res := range resolutions {
		m, err := c.buildAndUpload(ctx, b.Tenant, dir, func() (*block.Manifest, error) {
			old := downsampledForDay(existing, b.Manifest, res.Width)
			m, err := build.Downsample(ctx, dir, b, res, c.cfg.ValidRanges, old...)
			if err != nil || b.FullyRetained() {
				return m, err
			}
			// Carry over the aggregates whose raw data has expired. They survive only in the old blocks.
			inputs, err := c.download(ctx, b.Tenant, dir, old, b.Reader)
			if err != nil || len(inputs) == 0 {
				return m, err
			}
			inputs = slices.Insert(inputs, 0, build.Block{Manifest: m, Reader: b.Reader, Tenant: b.Tenant})
			return build.RewriteDownsampled(ctx, dir, inputs...)
		})
		if err != nil {
			return fmt.Errorf("write resolution %s: %w", res.Name, err)
		}
		for _, metric := range m.UnboundedMetrics {
			c.log.Warn("ignoring valid range, more than 0.1% of samples are out of range",
				"tenant", b.Tenant, "metric", metric, "day", time.UnixMilli(b.From).UTC().Format(time.DateOnly),
				"flag", "--compactor.valid-ranges")
		}
	}
	return nil
}

// downsampledForDay returns the retained downsampled blocks for one day and resolution.
func downsampledForDay(blocks []*block.Manifest, day *block.Manifest, resolution int64) []*block.Manifest {
	return retainedDownsampled(slices.DeleteFunc(slices.Clone(blocks), func(m *block.Manifest) bool {
		return m.Resolution != resolution || m.TimeRange() != day.TimeRange()
	}), day.ReplicaLabels)
}

// hasCorruptManifest reports whether m stands in for a downsampled block whose manifest could not be parsed.
func hasCorruptManifest(m *block.Manifest) bool { return m.Resolution < 0 }

// unrecoverable returns the downsampled blocks that are in blocks but not in readable, and that cannot be rebuilt from
// the intact raw blocks because their raw data has expired. They are preserved so that an operator can restore them.
func unrecoverable(blocks, readable, intact []*block.Manifest) (unreadable []*block.Manifest) {
	for _, m := range blocks {
		if slices.Contains(readable, m) || hasCorruptManifest(m) && m.IsPartOfMonth() && !anyOverlaps(intact, m.From, m.To) {
			continue // A corrupt monthly manifest is listed for every day of its month, even those that never had data.
		}
		canRebuild := func(o *block.Manifest) bool {
			return o.FullyRetained() && o.From <= m.From && o.To >= m.To && (hasCorruptManifest(m) || o.Supersedes(m))
		}
		// A corrupt manifest has no source list, so canRebuild could mistake a block of backfilled samples for the
		// day's full data. Assume that such a day cannot be rebuilt if any of its raw data has expired.
		expired := func(o *block.Manifest) bool {
			return hasCorruptManifest(m) && !o.FullyRetained() && o.From < m.To && o.To > m.From
		}
		if !slices.ContainsFunc(intact, canRebuild) || slices.ContainsFunc(intact, expired) {
			unreadable = append(unreadable, m)
		}
	}
	return unreadable
}

// retainedDownsampled returns the downsampled blocks that are not superseded. Among blocks with the same sources, it
// prefers the one deduplicated by replicaLabels, then the newest.
func retainedDownsampled(blocks []*block.Manifest, replicaLabels []string) (kept []*block.Manifest) {
	better := func(m, other *block.Manifest) bool {
		switch {
		case m == other || m.Resolution != other.Resolution || !m.Supersedes(other):
			return false
		case !other.Supersedes(m):
			return true
		case m.Deduplicated(replicaLabels) != other.Deduplicated(replicaLabels):
			return m.Deduplicated(replicaLabels)
		}
		return block.CompareVersions(m, other) < 0
	}
	for _, m := range blocks {
		if !slices.ContainsFunc(blocks, func(o *block.Manifest) bool { return better(o, m) }) {
			kept = append(kept, m)
		}
	}
	return kept
}

// queryableDownsampled returns the retained downsampled blocks that queriers use: those deduplicated by replicaLabels,
// and those that cannot be rebuilt because their raw data has expired.
func (t *tenantView) queryableDownsampled() []*block.Manifest {
	return slices.DeleteFunc(retainedDownsampled(t.downsampled, t.replicaLabels), func(m *block.Manifest) bool {
		return !m.Deduplicated(t.replicaLabels) && !t.rawExpired(m)
	})
}

// rawExpired reports whether some or all of the raw data of the downsampled block m has expired.
func (t *tenantView) rawExpired(m *block.Manifest) bool {
	compacted := catalog.Compacted{Live: t.raw.Live}
	_, expired := compacted.Expired(m.TimeRange(), nil)
	return expired
}
