package recompute

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/oklog/ulid/v2"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/rules"
)

// inspect lists the tenant's blocks again. It returns the IDs of the tombstones and replacements that would mask the
// results, and the reason why tr cannot be computed, if there is one.
func (b *Backfill) inspect(ctx context.Context, tr block.TimeRange) (masks []ulid.ULID, reason Reason, err error) {
	if err := b.opts.Blocks.Sync(ctx, b.tenant); err != nil {
		return nil, reason, err
	}
	reaches := make([]time.Duration, len(b.flows)) // How far before tr each flow reads.
	var longest time.Duration
	for i, f := range b.flows {
		if f.rule != nil {
			reaches[i] = f.rule.Reach(tr.From)
			longest = max(longest, reaches[i])
		}
	}
	view, err := b.opts.Blocks.View(ctx, b.tenant, tr.From-longest.Milliseconds(), tr.MaxTime())
	if err != nil {
		return nil, reason, err
	}
	stored, visible := view.Stored()
	reason = b.checkRetention(visible, tr, reaches)
	isImported := func(m *block.Manifest) bool { return m.ImportedModel && m.TimeRange().Overlaps(tr) }
	if b.model != nil && b.mode != Replacing && slices.ContainsFunc(stored, isImported) {
		reason = cmp.Or(reason, Reason{Kind: Imported})
	}

	for _, t := range view.Tombstones(tr.From, tr.MaxTime()) {
		for _, f := range b.flows {
			switch {
			case t.State == block.TombstonePending && f.isChangedBy(t):
				reason = cmp.Or(reason, Reason{Kind: PendingDeletion})
			case len(t.SelectorsFor(f.output)) > 0:
				masks = append(masks, t.ID)
			}
		}
	}
	return block.SortSources(masks), reason, nil
}

// checkRetention returns the reason why retention rules out computing a range, if it does. visible are the tenant's raw
// and downsampled blocks as queries see them. For reaches, see neededFrom.
func (b *Backfill) checkRetention(visible []*block.Manifest, tr block.TimeRange, reaches []time.Duration) Reason {
	var raw, downsampled bool
	for _, m := range visible {
		within := m.TimeRange().Overlaps(tr)
		if !m.IsRaw() {
			downsampled = downsampled || within
			continue
		}
		raw = raw || within
		if m.FullyRetained() || m.From >= tr.To {
			continue
		}
		for _, selector := range b.neededFrom(m, tr, reaches) {
			for _, s := range selector.ByMetric() {
				hasEstimates := func(o *block.Manifest) bool { return o.TimeRange() == m.TimeRange() && o.HasEstimates(s) }
				switch {
				case len(m.Missing(s)) == 0:
				case slices.ContainsFunc(visible, hasEstimates):
					return Reason{Detail: "some series of those days were imported without raw samples"}
				default:
					return Reason{Kind: Expired, Detail: " for " + s.String()}
				}
			}
		}
	}
	if downsampled && !raw {
		return Reason{Kind: Expired}
	}
	return Reason{}
}

// neededFrom returns the series that a raw block, within tr or before it, must still have for tr to be computed.
// reaches says how far before tr each flow reads.
func (b *Backfill) neededFrom(m *block.Manifest, tr block.TimeRange, reaches []time.Duration) []rules.Selector {
	var needed []rules.Selector
	within := m.TimeRange().Overlaps(tr)
	for i, f := range b.flows {
		// A reach of up to an hour is ignored, or even rate(x[5m]) would rule out the oldest day that has raw samples.
		// The first steps of that day then lack the raw samples from before midnight.
		reachesBlock := reaches[i] > time.Hour && m.To > tr.From-reaches[i].Milliseconds()
		if within || reachesBlock {
			needed = append(append(needed, f.inputs...), f.context...)
		}
		// No series of the result's metric may have expired, whatever its labels: the compactor then keeps the old
		// aggregates of the whole metric.
		if within {
			name := f.output[:1]
			needed = append(needed, name)
		}
	}
	return needed
}

// flow says which stored series a result is computed from.
type flow struct {
	inputs []rules.Selector // Under any of their names.
	output rules.Selector   // It starts with the matcher for the metric name.
	rule   *rules.Rule      // It is nil for the GPU model.

	context []rules.Selector // See Model.Context.
}

// isChangedBy reports whether a deletion may have removed some of the flow's results, or what they were computed from.
func (f flow) isChangedBy(t *block.Tombstone) bool {
	removed := func(s rules.Selector) bool { return t.MayHaveRemoved(s) }
	if removed(f.output) || slices.ContainsFunc(f.inputs, removed) {
		return true
	}
	// A target's context, such as up, matters only if the target has inputs. A deletion that does not go by metric
	// names, such as {job="web"}, would have removed those too.
	isSpared := func(s rules.Selector) bool { return len(t.SelectorsFor(s[:1])) == 0 }
	removedContext := slices.ContainsFunc(f.context, removed)
	sparedInputs := slices.ContainsFunc(f.inputs, isSpared)
	return removedContext && sparedInputs
}
