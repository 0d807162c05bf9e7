package compactor

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/dedup"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/series"
)

// tableCacheBytes limits the memory that a job uses to cache the series labels of its input blocks.
const tableCacheBytes = 64 << 20

func newDirReader(dir string) *scan.Reader {
	return scan.NewReader(scan.Dir(dir), tableCacheBytes, nil)
}

// run merges the input blocks into one, preserving HA replica labels. It skips this step if a single input covers the
// range or any input is deduplicated. For a daily block, it then writes a deduplicated version and downsamples.
func (j mergeJob) run(ctx context.Context, c *Compactor, t *tenantView, dir string) (err error) {
	tenant, replicaLabels, reader := t.name, t.replicaLabels, newDirReader(dir)
	in := build.Input{From: j.From, To: j.To, Now: c.now().UnixMilli()}
	for _, m := range j.inputs {
		in.Sources = append(in.Sources, m.Sources...)
	}
	if in.Blocks, err = c.download(ctx, tenant, dir, j.inputs, reader); err != nil {
		return err
	}
	alreadyMerged := len(j.inputs) == 1 && j.inputs[0].TimeRange() == j.TimeRange
	deduplicated := slices.ContainsFunc(j.inputs, func(m *block.Manifest) bool { return len(m.ReplicaLabels) > 0 })
	if !alreadyMerged && !deduplicated {
		in.KeepReplicaLabels = replicaLabels
		m, err := c.writeRaw(ctx, tenant, dir, in)
		if err != nil || j.TimeRange != c.cfg.blockRanges.Day(j.From) {
			return err
		}
		in.Blocks, in.Sources = []build.Block{{Manifest: m, Reader: reader, Tenant: tenant}}, m.Sources
		if m.Deduplicated(replicaLabels) {
			return c.downsampleNew(ctx, dir, in.Blocks[0])
		}
	}
	// Deduplication near the day's boundaries depends on samples in the adjacent blocks.
	in.ReplicaLabels, in.KeepReplicaLabels = replicaLabels, nil
	from, to := dedup.ReadRange(j.From, j.To-1, in.Now)
	adjacent := slices.DeleteFunc(slices.Clone(t.raw.Live), func(m *block.Manifest) bool {
		return m.From > to || m.To <= from || j.Overlaps(m.TimeRange())
	})
	extra, err := c.download(ctx, tenant, dir, adjacent, reader)
	if err != nil {
		return err
	}
	in.Blocks = append(in.Blocks, extra...)
	m, err := c.writeRaw(ctx, tenant, dir, in)
	if err != nil {
		return err
	}
	return c.downsampleNew(ctx, dir, build.Block{Manifest: m, Reader: reader, Tenant: tenant})
}

// download copies blocks into dir and returns them as build inputs.
func (c *Compactor) download(
	ctx context.Context, tenant, dir string, blocks []*block.Manifest, reader *scan.Reader,
) (inputs []build.Block, err error) {
	for _, m := range blocks {
		// A monthly block appears in blocks as one manifest per day. Download the whole block only once.
		if !slices.ContainsFunc(inputs, func(b build.Block) bool { return b.Name() == m.Name() }) {
			// The check before the job may have counted only one day of a monthly block.
			if err := c.checkDiskSpace(m.WholeBlock().Bytes()); err != nil {
				return nil, err
			}
			if err := c.fetch(ctx, tenant, dir, m.WholeBlock()); err != nil {
				return nil, fmt.Errorf("fetch %s: %w", m.Name(), err)
			}
		}
		inputs = append(inputs, build.Block{Manifest: m, Reader: reader, Tenant: tenant})
	}
	return inputs, nil
}

// fetch calls catalog.Fetch with a timeout and records corruption. If dir is "", it only verifies the block.
func (c *Compactor) fetch(ctx context.Context, tenant, dir string, m *block.Manifest) error {
	ctx, cancel := context.WithTimeout(ctx, bucket.TransferTimeout(m.Bytes()))
	defer cancel()
	err := catalog.Fetch(ctx, c.bucket, tenant, dir, m)
	if series.KindOf(err) == series.Corrupt {
		c.markCorrupt(m)
	}
	return err
}

// markCorrupt makes planning ignore m, so that any blocks it superseded are used again.
func (c *Compactor) markCorrupt(m *block.Manifest) {
	c.corrupt[m.Name()] = true
	delete(c.verifiedAt, m.Name())
}

func (c *Compactor) writeRaw(ctx context.Context, tenant, dir string, in build.Input) (*block.Manifest, error) {
	return c.buildAndUpload(ctx, tenant, dir, func() (*block.Manifest, error) { return build.Write(ctx, dir, in) })
}

// buildAndUpload calls write to build a block in dir, then uploads the block.
func (c *Compactor) buildAndUpload(
	ctx context.Context, tenant, dir string, write func() (*block.Manifest, error),
) (*block.Manifest, error) {
	start := time.Now()
	m, err := write()
	if err != nil {
		return nil, err
	}
	uploadCtx, cancel := context.WithTimeout(ctx, min(bucket.TransferTimeout(m.Bytes()), c.cfg.DeletionDelay/2))
	defer cancel()
	if err := catalog.Upload(uploadCtx, c.bucket, tenant, dir, m); err != nil {
		return nil, err
	}
	delete(c.corrupt, m.Name()) // A rebuilt block can have the same name.
	c.metrics.blocksWritten.Inc()
	c.metrics.samplesWritten.Add(float64(m.Samples))
	c.log.Info("uploaded block", "tenant", tenant,
		"from", time.UnixMilli(m.From).UTC(), "to", time.UnixMilli(m.To).UTC(),
		"series", m.Series, "samples", m.Samples, "bytes", m.Bytes(),
		"resolution", time.Duration(m.Resolution)*time.Millisecond,
		"replica_labels", strings.Join(m.ReplicaLabels, ","), "duration", time.Since(start).Round(time.Millisecond))
	return m, nil
}

// checkDiskSpace returns an error unless need bytes can be written to the work directory. Its disk may be shared with
// an ingester's WAL and must not fill up.
func (c *Compactor) checkDiskSpace(need int64) error {
	need += c.cfg.MinFreeDisk
	free, err := disk.Free(c.cfg.Dir)
	if err == nil && free < need {
		err = series.Errorf(series.Unavailable, "insufficient disk space in %s: %d MiB free, %d MiB required",
			c.cfg.Dir, free>>20, need>>20)
	}
	return err
}
