package build

import (
	"context"
	"errors"
	"io"
	"maps"
	"slices"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/mapped"
)

// labelSetRef says where a label set was first seen, so that its labels can be read again instead of being held.
type labelSetRef struct {
	ref       uint64 // From inputReader.keep.
	input     int32
	haReplica int32
}

// seenSets holds the distinct label sets of the inputs.
type seenSets = mapped.Map[encoding.ID, labelSetRef]

// labelSets collects the inputs' label sets and label names, and reports whether any series has several HA replicas.
func (w *writer) labelSets(
	ctx context.Context, s *spill,
) (seen *seenSets, names map[string]bool, hasHAReplicas bool, err error) {
	seen = mapped.NewMap[encoding.ID, labelSetRef](w.space)
	names = map[string]bool{}
	for i, r := range w.inputs {
		err := r.eachLabelSet(ctx, w.in.From, w.in.To, func(ref uint64, ls []labels.Label) seriesKey {
			k := w.key(ls)
			if !w.out.shard.Contains(k.id) {
				return k
			}
			prev, ok := seen.Get(k.id)
			switch {
			case !ok:
				seen.Set(k.id, labelSetRef{ref: r.keep(s, ref, ls), input: int32(i), haReplica: k.haReplica})
			case prev.haReplica != k.haReplica:
				hasHAReplicas = true
			default:
				return k // Another occurrence of the same labels.
			}
			// Collect the label names of every HA replica, because one of them may lack the replica label.
			for _, l := range ls {
				if !names[l.Name] {
					names[strings.Clone(l.Name)] = true
				}
			}
			return k
		})
		if err != nil {
			return nil, nil, false, err
		}
	}
	return seen, names, hasHAReplicas, nil
}

// writeTable writes the series table, and decides what becomes of the replica labels:
//
//   - Input.ReplicaLabels are removed, so {gpu="0",replica="a"} and {gpu="0",replica="b"} share a row.
//   - Input.KeepReplicaLabels are stored. They are left out of the IDs, unless a series has several HA replicas. That
//     shows only once all label sets have been read, which must then be read again to compute the full IDs.
func (w *writer) writeTable(ctx context.Context) (err error) {
	s, err := newSpill(w.out.Dir)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, s.close()) }()

	// If the HA replicas of any shard are kept, the IDs of all shards must include the replica labels. This handles the
	// later shards. Plan.DropOutdated has the earlier ones written again.
	if haReplicaLabels(w.out.otherParts, w.in.KeepReplicaLabels) != nil {
		w.hasher.Without = nil
	}
	seen, names, hasHAReplicas, err := w.labelSets(ctx, s)
	if err != nil {
		return err
	}
	onlyReplica := w.onlyReplica() // Before changesReplica adds the HA replicas of the next hour.
	if !hasHAReplicas && len(w.hasher.Without) > 0 {
		if hasHAReplicas, err = w.changesReplica(ctx, seen); err != nil {
			return err
		}
	}
	if hasHAReplicas && len(w.in.KeepReplicaLabels) > 0 {
		w.hasher.Without = nil
		seen.Clear()
		if seen, names, _, err = w.labelSets(ctx, s); err != nil {
			return err
		}
	}

	// Manifest.FileDir picks a directory by whether the shard's labels show HA replicas, and all shards must agree.
	for _, name := range haReplicaLabels(w.out.otherParts, w.in.replicaLabels()) {
		names[name] = true // Even if no series of this shard has it.
	}
	for _, name := range w.hasher.Without {
		if !names[name] {
			continue
		}
		if slices.Contains(w.in.KeepReplicaLabels, name) {
			w.manifest.SingleReplicaLabels = append(w.manifest.SingleReplicaLabels, name)
		} else {
			delete(names, name)
			w.manifest.RemovedReplicaLabels = append(w.manifest.RemovedReplicaLabels, name)
		}
	}
	if len(w.manifest.SingleReplicaLabels) > 0 {
		w.manifest.SingleReplica = onlyReplica
	}
	for _, b := range w.in.Blocks {
		if b.TimeRange().Overlaps(w.manifest.TimeRange()) {
			w.manifest.RemovedReplicaLabels = source.Union(w.manifest.RemovedReplicaLabels, b.RemovedReplicaLabels)
		}
	}

	defer seen.Clear()
	w.tableIDs = slices.AppendSeq(mapped.Make[encoding.ID](w.space, seen.Len())[:0], seen.Keys())
	slices.SortFunc(w.tableIDs, encoding.ID.Compare)
	return w.encodeTable(w.tableIDs, names, func(row int) ([]labels.Label, error) {
		if err := ctx.Err(); err != nil {
			return nil, err
		}
		loc, _ := seen.Get(w.tableIDs[row])
		return w.inputs[loc.input].kept(s, loc.ref)
	})
}

// onlyReplica returns block.Manifest.SingleReplica for the series that have been seen.
func (w *writer) onlyReplica() string {
	labeled := slices.DeleteFunc(slices.Clone(w.haReplicas), isUnlabeled)
	if len(labeled) != 1 {
		return ""
	}
	return strings.ToValidUTF8(labeled[0], ",") // Replaces the separator "\xff", which is not valid UTF-8.
}

// isUnlabeled reports whether a series has none of the replica labels, so that writer.key has joined only empty values.
func isUnlabeled(haReplica string) bool { return strings.Count(haReplica, "\xff") == len(haReplica) }

// changesReplica reports whether Input.Next has one of the label sets under another HA replica.
func (w *writer) changesReplica(ctx context.Context, seen *seenSets) (found bool, _ error) {
	compare := func(_ uint64, ls []labels.Label) seriesKey {
		k := w.key(ls)
		own, ok := seen.Get(k.id)
		hadReplicaLabel := ok && !isUnlabeled(w.haReplicas[own.haReplica])
		if hadReplicaLabel && own.haReplica != k.haReplica {
			found = true
		}
		return k
	}
	for _, whole := range w.in.Next {
		for _, b := range whole.shards(w.out.shard) {
			// Include deleted and expired series, because finding their rows would require reading the data files.
			b.Manifest = b.WithoutTombstones()
			b.Expired = nil
			r := &parquetReader{Block: b, shard: w.out.shard, space: w.space}
			if err := r.eachLabelSet(ctx, b.From, b.To, compare); err != nil {
				return false, err
			}
			mapped.Free(w.space, r.keys)
			b.Reader.Release(b.Tenant, b.SeriesTable)
		}
	}
	return found, nil
}

// encodeTable writes a series table with the given sorted IDs and the named labels, except __name__.
func (w *writer) encodeTable(ids []encoding.ID, names map[string]bool, row func(int) ([]labels.Label, error)) error {
	delete(names, model.MetricNameLabel)
	w.manifest.Labels = slices.Sorted(maps.Keys(names))
	w.manifest.LabelSets = len(ids)
	write := func(dst io.Writer) error { return encoding.WriteTable(dst, w.space, ids, w.manifest.Labels, row) }
	return w.writeTableFile(write, func(r io.ReaderAt, size int64) error {
		table, err := encoding.OpenTable(r, size)
		if err != nil {
			return err
		}
		return table.Verify(r, ids)
	})
}
