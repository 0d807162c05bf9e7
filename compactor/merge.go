package compactor

import (
	"context"
	"slices"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/blocks/rangecache"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
)

// tableCacheBytes limits the memory used to cache the series labels of blocks.
const tableCacheBytes = 64 << 20

// openReader returns a reader for looking into blocks without downloading them, and a function that closes it.
func (c *Compactor) openReader() (_ *scan.Reader, closeReader func(), _ error) {
	objects, err := rangecache.New(rangecache.Config{}, c.bucket, nil, nil)
	if err != nil {
		return nil, nil, err
	}
	return scan.NewReader(objects, tableCacheBytes, nil), func() { _ = objects.Close() }, nil
}

// run merges the input blocks into one, preserving HA replica labels. It skips this step if a single input covers the
// range or any input is deduplicated. For a daily block, it then writes a deduplicated version and downsamples.
func (j mergeJob) run(ctx context.Context, c *Compactor, t *tenantView, w *workspace) error {
	replicaLabels := t.replicaLabels
	in := build.Input{From: j.From, To: j.To, Blocks: w.open(j.inputs...), Now: c.now().UnixMilli()}
	for _, m := range j.inputs {
		in.Sources = append(in.Sources, m.Sources...)
	}
	alreadyMerged := len(j.inputs) == 1 && j.inputs[0].TimeRange() == j.TimeRange
	deduplicated := slices.ContainsFunc(j.inputs, func(m *block.Manifest) bool { return len(m.ReplicaLabels) > 0 })
	if !alreadyMerged && !deduplicated {
		in.KeepReplicaLabels = replicaLabels
		m, err := w.writeRaw(ctx, in)
		if err != nil || j.TimeRange != c.cfg.blockRanges.Day(j.From) {
			return err
		}
		in.Blocks, in.Sources = w.open(m), m.Sources
		if m.Deduplicated(replicaLabels) {
			return c.downsampleNew(ctx, w, in.Blocks[0])
		}
	}
	// Deduplication near the day's boundaries depends on samples in the adjacent blocks.
	in.ReplicaLabels, in.KeepReplicaLabels = replicaLabels, nil
	from, to := dedup.ReadRange(j.From, j.To-1, in.Now)
	adjacent := slices.DeleteFunc(slices.Clone(t.raw.Live), func(m *block.Manifest) bool {
		return m.From > to || m.To <= from || j.Overlaps(m.TimeRange())
	})
	in.Blocks = append(in.Blocks, w.open(adjacent...)...)
	m, err := w.writeRaw(ctx, in)
	if err != nil {
		return err
	}
	return c.downsampleNew(ctx, w, w.open(m)[0])
}

// verify checks the hashes of a block's files, with a timeout, and records corruption.
func (c *Compactor) verify(ctx context.Context, tenant string, m *block.Manifest) error {
	ctx, cancel := context.WithTimeout(ctx, bucket.TransferTimeout(m.Bytes()))
	defer cancel()
	err := catalog.Fetch(ctx, c.bucket, tenant, "", m)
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

func (w *workspace) writeRaw(ctx context.Context, in build.Input) (*block.Manifest, error) {
	return w.upload(ctx, func(out build.Output) (*block.Manifest, error) { return build.Write(ctx, out, in) })
}
