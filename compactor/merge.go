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
	"github.com/varvedb/varve/pkg/series"
)

// tableCacheBytes limits the memory used to cache the series labels of blocks.
const tableCacheBytes = 64 << 20

// newReader returns a reader for looking into blocks without downloading them.
func (c *Compactor) newReader() *scan.Reader {
	return scan.NewReader(rangecache.Uncached(c.opts.Bucket), min(tableCacheBytes, c.cfg.cacheBytes()), nil)
}

// plan merges the input blocks into one, preserving HA replica labels. If that has been done and has left HA replicas,
// or if any input is deduplicated, it deduplicates instead.
func (j mergeJob) plan(c *Compactor, t *tenantView, w *workspace) output {
	// An HA pair thus takes two jobs.
	isMerged := len(j.inputs) == 1 && j.inputs[0].TimeRange() == j.TimeRange
	hasRemovedReplicas := slices.ContainsFunc(j.inputs, (*block.Manifest).HasRemovedReplicas)
	if hasRemovedReplicas || (isMerged && !j.inputs[0].IsDeduplicatedBy(t.replicaLabels)) {
		// After a purge of deleted samples, base allows reusing the unaffected shards of the earlier deduplicated
		// block.
		return output{Plan: build.PlanRaw(c.deduplicationInput(t, w, j)), base: c.deduplicatedBeforePurge(t, j.period)}
	}
	in := c.mergeInput(t, w, j)
	in.KeepReplicaLabels = t.replicaLabels
	// Even a day with one replica of each series needs deduplication, if another replica takes over at its end.
	if j.TimeRange == j.period.TimeRange {
		in.Next = w.open(j.period.Next...)
	}
	return output{Plan: build.PlanRaw(in)}
}

func (c *Compactor) mergeInput(t *tenantView, w *workspace, j mergeJob) build.Input {
	return build.Input{
		From: j.From, To: j.To, Blocks: w.open(j.inputs...), Now: t.now.UnixMilli(), MinShards: c.cfg.MinShards,
	}
}

// deduplicationInput is like mergeInput, but includes the adjacent blocks that deduplication depends on.
func (c *Compactor) deduplicationInput(t *tenantView, w *workspace, j mergeJob) build.Input {
	in := c.mergeInput(t, w, j)
	in.ReplicaLabels = t.replicaLabels
	// HA replicas are chosen per time window, and a switch just after j.To can drop samples before it. ReadRange widens
	// the range to those windows.
	mint, maxt := dedup.ReadRange(j.From, j.MaxTime(), in.Now)
	for _, m := range t.periods.Received() {
		isAdjacent := m.From <= maxt && m.To > mint && !j.Overlaps(m.TimeRange())
		if isAdjacent {
			in.Blocks = append(in.Blocks, w.open(m)...)
		}
	}
	return in
}

// awaitsUndoWindow reports whether a merge must wait, because it would keep an operation from being undone or applied.
// The operations are a change of the replica labels, and a deletion whose tombstone would mask other samples after the
// merge, for example because deduplication removes a label that it selects by.
func (t *tenantView) awaitsUndoWindow(j mergeJob) bool {
	return t.awaitsFinalLabels(j) || mergeAwaitsPurge(j, t.tombstones, t.replicaLabels)
}

// awaitsFinalLabels reports whether a merge must wait for the undo window of new replica labels. Deduplication can be
// reversed only where the day keeps all of its series as they were received.
func (t *tenantView) awaitsFinalLabels(j mergeJob) bool {
	if t.version.Settings.ReplicaLabelsFinal() {
		return false
	}
	return slices.ContainsFunc(j.inputs, func(m *block.Manifest) bool {
		return m.HasRemovedReplicas() || !m.FullyRetained()
	})
}

// verify checks the hashes of a block's files, and records corruption.
func (c *Compactor) verify(ctx context.Context, tenant string, m *block.Manifest) error {
	err := catalog.Fetch(ctx, c.opts.Bucket, tenant, catalog.VerifyOnly, m)
	if series.KindOf(err) == series.Corrupt {
		c.markCorrupt(m)
	}
	return err
}

// markCorrupt makes planning ignore m, so that any blocks it superseded are used again.
func (c *Compactor) markCorrupt(m *block.Manifest) {
	c.markMu.Lock()
	defer c.markMu.Unlock()
	c.corrupt[m.Name()] = true
	delete(c.verifiedAt, m.Name())
}
