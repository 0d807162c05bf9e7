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
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/series"
)

// downsampleJob builds the missing resolutions of a daily block.
type downsampleJob struct {
	day         *block.Manifest
	resolutions []downsample.Resolution
}

func (j *downsampleJob) key() string { return fmt.Sprintf("downsample/%d", j.day.From) }

// alignedResolutions returns the resolutions whose intervals align with both ends of s.
func alignedResolutions(s block.TimeRange) (aligned []downsample.Resolution) {
	for _, res := range downsample.Resolutions {
		if s.From%res.Width == 0 && s.To%res.Width == 0 {
			aligned = append(aligned, res)
		}
	}
	return aligned
}

// planDownsampling returns a job for each fully compacted day that is missing a resolution, newest first. It skips days
// with an unreadable downsampled block, which a block built from the remaining raw data would wrongly supersede.
func planDownsampling(raw catalog.LiveSet, downsampled, unreadable []*block.Manifest, replicaLabels []string, ranges block.Ranges) (jobs []downsampleJob) {
	compacted := catalog.NewCompacted(raw.Intact, raw.Live, downsampled, replicaLabels)
	current := slices.Concat(compacted.Downsampled...)
	for _, m := range slices.Backward(compacted.Raw) {
		tr := block.TimeRange{From: m.From, To: m.To}
		if tr != ranges.Day(m.From) || anyOverlaps(unreadable, tr.From, tr.To) {
			continue
		}
		acceptable := current
		if !m.FullyRetained() { // expired data cannot be deduplicated by new labels
			acceptable = downsampled
		}
		exists := func(res downsample.Resolution) bool {
			return slices.ContainsFunc(acceptable, func(o *block.Manifest) bool { return o.Resolution == res.Width && o.Supersedes(m) })
		}
		if j := (downsampleJob{m, slices.DeleteFunc(alignedResolutions(tr), exists)}); len(j.resolutions) > 0 {
			jobs = append(jobs, j)
		}
	}
	return jobs
}

// anyOverlaps reports whether any block overlaps [from, to), in Unix milliseconds.
func anyOverlaps(blocks []*block.Manifest, from, to int64) bool {
	return slices.ContainsFunc(blocks, func(m *block.Manifest) bool { return m.From < to && m.To > from })
}

func (c *Compactor) runDownsample(ctx context.Context, tenant string, j downsampleJob, downsampled []*block.Manifest) (err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("downsample block starting at %s: %w", time.UnixMilli(j.day.From).UTC().Format(time.RFC3339), err)
		}
	}()
	dir, err := c.createWorkDir("downsample-*", 2*j.day.Bytes())
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	reader := scan.NewReader(scan.Dir(dir), tableCacheBytes, nil)
	inputs, err := c.download(ctx, tenant, dir, []*block.Manifest{j.day}, reader)
	if err != nil {
		return err
	}
	return c.writeResolutions(ctx, dir, inputs[0], j.resolutions, downsampled)
}

// downsampleNew downsamples a daily block that was just built in dir. Partially expired blocks are left to
// planDownsampling, because their output must be merged with the existing downsampled blocks.
func (c *Compactor) downsampleNew(ctx context.Context, dir string, d build.Block) error {
	if !d.FullyRetained() {
		return nil
	}
	return c.writeResolutions(ctx, dir, d, alignedResolutions(block.TimeRange{From: d.From, To: d.To}), nil)
}

// writeResolutions downsamples d, whose files are in dir, and uploads one block per resolution. existing is the
// tenant's downsampled blocks.
func (c *Compactor) writeResolutions(
	ctx context.Context, dir string, d build.Block, resolutions []downsample.Resolution, existing []*block.Manifest,
) error {
	for _, res := range resolutions {
		m, err := c.buildAndUpload(ctx, d.Tenant, dir, func() (*block.Manifest, error) {
			old := downsampledForDay(existing, d.Manifest, res.Width)
			m, err := build.Downsample(ctx, dir, d, res, c.cfg.ValidRanges, old...)
			if err != nil || d.FullyRetained() {
				return m, err
			}
			return c.mergeExpired(ctx, dir, build.Block{Manifest: m, Reader: d.Reader, Tenant: d.Tenant}, old)
		})
		if err != nil {
			return fmt.Errorf("write resolution %s: %w", res.Name, err)
		}
		for _, metric := range m.UnboundedMetrics {
			c.log.Warn("ignoring valid range, more than 0.1% of samples are out of range",
				"tenant", d.Tenant, "metric", metric, "day", time.UnixMilli(d.From).UTC().Format(time.DateOnly))
		}
	}
	return nil
}

// mergeExpired copies into d the aggregates whose raw data has expired and which survive only in existing.
func (c *Compactor) mergeExpired(
	ctx context.Context, dir string, d build.Block, existing []*block.Manifest,
) (*block.Manifest, error) {
	old, err := c.download(ctx, d.Tenant, dir, existing, d.Reader)
	if err != nil || len(old) == 0 {
		return d.Manifest, err
	}
	return build.RewriteDownsampled(ctx, dir, append([]build.Block{d}, old...)...)
}

// downsampledForDay returns the retained downsampled blocks for one day and resolution.
func downsampledForDay(blocks []*block.Manifest, day *block.Manifest, resolution int64) []*block.Manifest {
	return retainedDownsampled(slices.DeleteFunc(slices.Clone(blocks), func(m *block.Manifest) bool {
		return m.Resolution != resolution || m.From != day.From || m.To != day.To
	}), day.ReplicaLabels)
}

// syncDownsampled lists the tenant's downsampled blocks and returns the readable ones. The others are later rebuilt if
// their raw data still exists.
func (c *Compactor) syncDownsampled(ctx context.Context, tenant string, state *tenantState) ([]*block.Manifest, error) {
	blocks, err := catalog.ListDownsampled(ctx, c.bucket, tenant, state.downsampled)
	state.downsampled = blocks
	if err != nil && series.KindOf(err) != series.Corrupt {
		return nil, err
	}
	if err != nil {
		c.log.Error("failed to read downsampled block manifests", "tenant", tenant, "err", err)
	}
	unreadable := func(m *block.Manifest) bool { return m.Resolution < 0 || c.corrupt[m.Name()] }
	return slices.DeleteFunc(slices.Clone(blocks), unreadable), nil
}

// unrecoverable returns the downsampled blocks that are unreadable and cannot be rebuilt because their raw data has
// expired. They are preserved so that an operator can restore them.
func unrecoverable(blocks, readable, intact []*block.Manifest) (unreadable []*block.Manifest) {
	for _, m := range blocks {
		canRebuild := func(o *block.Manifest) bool {
			return o.FullyRetained() && o.From <= m.From && o.To >= m.To && (m.Resolution < 0 || o.Supersedes(m))
		}
		if m.Resolution < 0 && m.InMonth() && !anyOverlaps(intact, m.From, m.To) {
			continue // a corrupt monthly manifest also expands to days that never had data
		}
		// The sources of a corrupt manifest are unknown, so a backfilled block could be mistaken for the complete day.
		expired := func(o *block.Manifest) bool {
			return m.Resolution < 0 && !o.FullyRetained() && o.From < m.To && o.To > m.From
		}
		if !slices.Contains(readable, m) && (!slices.ContainsFunc(intact, canRebuild) || slices.ContainsFunc(intact, expired)) {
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
func queryableDownsampled(blocks, live []*block.Manifest, replicaLabels []string) []*block.Manifest {
	compacted := catalog.Compacted{Live: live}
	return slices.DeleteFunc(retainedDownsampled(blocks, replicaLabels), func(m *block.Manifest) bool {
		if m.Deduplicated(replicaLabels) {
			return false
		}
		_, expired := compacted.Expired(block.TimeRange{From: m.From, To: m.To}, nil)
		return !expired
	})
}
