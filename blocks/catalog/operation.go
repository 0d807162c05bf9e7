package catalog

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/series"
)

// Operation is anything that removes data. It has the states of a tombstone: pending during its undo window, and then
// either canceled, or final and eventually completed. Pending and final operations are "active".
//
// INVARIANT: A pending operation only hides data. No block is rewritten for it, and its own blocks are not merged with
// others. Undoing it is therefore exact, whatever has been written, compacted or deleted since. The exception is an
// operation that was Reopened.
type Operation struct {
	// ID is the commit that began the operation. If it is 0, Catalog.Update sets it.
	ID     int64                `json:"id"`
	Kind   Kind                 `json:"kind"`
	State  block.TombstoneState `json:"state"`
	Reason string               `json:"reason"`

	// The undo window starts with the commit Since. If that is 0, Catalog.Update sets these four fields.
	Since  int64         `json:"since"`
	Window time.Duration `json:"window"`
	Time   time.Time     `json:"time"`
	Writer string        `json:"writer"`
	// WindowEnded is the time of the commit that ended the undo window; see FinalSince.
	WindowEnded time.Time `json:"window_ended,omitzero"`

	// The meaning of these fields depends on Kind; see KindDeletion and the constants that follow it.
	Tombstones []block.StoredTombstone `json:"tombstones,omitempty"`
	Targets    []Target                `json:"targets,omitempty"`
	Objects    []string                `json:"objects,omitempty"`
	Bytes      int64                   `json:"bytes,omitzero"` // The total size of Objects.
}

// Target is a block of an operation. A commit that retires the block takes it off the operation.
type Target struct {
	Ref
	Filter block.Filter `json:"filter,omitempty"`
}

// Kinds of operations, and of the commits that begin them.
const (
	// KindDeletion hides what its tombstone masks.
	KindDeletion Kind = "deletion"
	// KindRuleBackfill adds its targets, whose replacements mask earlier results. Its tombstones are fences: they mask
	// nothing, but make distributors, which read no manifests, reject the samples that the replacements would mask.
	KindRuleBackfill Kind = "backfill"
	// KindRetention hides what the filters of its targets select.
	KindRetention Kind = "retention"
	// KindDeduplication hides its targets, which have the series of each HA replica and a deduplicated copy.
	KindDeduplication Kind = "deduplication"
	// KindOrphans concerns objects that belong to no block, usually after an interrupted upload.
	KindOrphans Kind = "orphans"
)

// FollowsSettings reports whether the compactor begins and withdraws operations of this kind as Settings demand.
func (k Kind) FollowsSettings() bool { return k == KindRetention || k == KindDeduplication }

// With returns a copy of op in another state.
func (op Operation) With(state block.TombstoneState) Operation {
	op.State = state
	return op
}

// reopenedNote ends the Reason of an operation that has been reopened.
const reopenedNote = "; was final, so an undo brings back only what is still stored"

// Reopened returns a final operation with a new undo window, for a repair that cannot tell what else it would now
// remove. Compactors may have carried out part of it, which its Reason says from then on.
func (op Operation) Reopened() Operation {
	op.Reason = strings.TrimSuffix(op.Reason, reopenedNote) + reopenedNote
	return op.With(block.TombstonePending)
}

// UndoableUntil returns the earliest end of the undo window, unless Erase ends it. Time in which no compactor runs
// extends it.
func (op Operation) UndoableUntil() time.Time { return op.Time.Add(op.Window) }

// FinalSince returns when a final operation became irreversible, or its start if that is unknown. The time comes
// from a writer's clock, so use it only for alerts.
func (op Operation) FinalSince() time.Time { return cmp.Or(op.WindowEnded, op.Time) }

// Overlaps reports whether any tombstone of the operation overlaps tr.
func (op Operation) Overlaps(tr block.TimeRange) bool {
	return slices.ContainsFunc(op.Tombstones, func(t block.StoredTombstone) bool { return t.TimeRange().Overlaps(tr) })
}

// String names the operation in messages, such as "deletion 17".
func (op Operation) String() string { return fmt.Sprintf("%s %d", op.Kind, op.ID) }

// finished reports whether a version no longer needs the operation. Deletions and backfills stay even when they have
// ended. The importer, for example, must know of a completed deletion to import its days again.
func (op Operation) finished() bool {
	automatic := op.Kind.FollowsSettings() || op.Kind == KindOrphans
	hasWork := len(op.Targets) > 0 || len(op.Objects) > 0
	return automatic && (!op.State.Active() || !hasWork)
}

// applyOperations returns the operations of the version after c, given those before it. It does not modify ops.
func applyOperations(ops []Operation, c *Commit) []Operation {
	// Of two operations with the same ID, the first survives, which is the commit's.
	ops = slices.Concat(c.Operations, ops)
	slices.SortStableFunc(ops, func(a, b Operation) int { return cmp.Compare(a.ID, b.ID) })
	ops = slices.CompactFunc(ops, func(a, b Operation) bool { return a.ID == b.ID })

	next := Version{Operations: ops}
	if next.Erasing() {
		// The deletion of the whole tenant is final. The other operations can no longer be undone, and must not affect
		// a later tenant of the same name.
		return []Operation{next.TenantDeletion()}
	}

	gone := setOf(slices.Concat(c.Retire, c.Drop))
	for i, op := range ops {
		ops[i].Targets = slices.DeleteFunc(slices.Clone(op.Targets), func(t Target) bool { return gone[t.Ref] })
	}
	return slices.DeleteFunc(ops, Operation.finished)
}

// Select returns the operations of a kind that are in one of the states.
func (v *Version) Select(kind Kind, states ...block.TombstoneState) (ops []Operation) {
	for _, op := range v.Operations {
		if op.Kind == kind && slices.Contains(states, op.State) {
			ops = append(ops, op)
		}
	}
	return ops
}

// Active returns the pending and final operations of a kind.
func (v *Version) Active(kind Kind) []Operation {
	return v.Select(kind, block.TombstonePending, block.TombstoneFinal)
}

// Undoable returns the pending operations.
func (v *Version) Undoable() []Operation {
	return slices.DeleteFunc(slices.Clone(v.Operations), func(op Operation) bool {
		return op.State != block.TombstonePending
	})
}

// Find returns the operation with the given ID, which may also be that of its tombstone, or a series.Invalid error.
func (v *Version) Find(id string) (Operation, error) {
	hasID := func(t block.StoredTombstone) bool { return t.ID.String() == id }
	for _, op := range v.Operations {
		if strconv.FormatInt(op.ID, 10) == id || slices.ContainsFunc(op.Tombstones, hasID) {
			return op, nil
		}
	}
	return Operation{}, series.Errorf(series.Invalid, `no operation %q is in progress; see "varve bucket log"`, id)
}

// Targets returns the filter of each target of the operations.
func Targets(ops []Operation) map[Ref]block.Filter {
	targets := map[Ref]block.Filter{}
	for _, op := range ops {
		for _, t := range op.Targets {
			targets[t.Ref] = t.Filter
		}
	}
	return targets
}

// Begin returns the commit that begins an operation.
func Begin(op Operation) *Commit {
	return &Commit{Kind: op.Kind, Reason: op.Reason, Operations: []Operation{op.With(block.TombstonePending)}}
}

// Delete begins the deletion of what t masks. It fails with a series.Invalid error beyond the limits on deletions.
func Delete(t *block.Tombstone) Edit {
	stored := t.Stored()
	reason := fmt.Sprintf("%.500s", stored.Selector()) // The tombstone keeps the full selector.
	if reason != stored.Selector() {
		reason += "..."
	}
	if t.From > 0 {
		reason += " from " + cliutil.Time(t.From)
	}
	reason += " until " + cliutil.Time(t.To)
	return func(v *Version) (*Commit, error) {
		if err := v.checkRoomForDeletion(stored); err != nil {
			return nil, err
		}
		if _, err := stored.ParseSeries(); err != nil { // A tombstone that nobody can read would stop the tenant.
			return nil, series.Errorf(series.Invalid, "delete series: %w", err)
		}
		if !v.hasRoomForMetrics(stored) {
			stored.Metrics = nil
		}
		return Begin(Operation{Kind: KindDeletion, Reason: reason, Tombstones: []block.StoredTombstone{stored}}), nil
	}
}

// Undo reverses an operation (see Version.Find), and withdraws the blocks that it added. It does nothing if that has
// already happened, and fails with a series.Invalid error if it is too late.
func Undo(id string) Edit {
	return func(v *Version) (*Commit, error) {
		op, err := v.Find(id)
		switch {
		case err != nil:
			return nil, err
		case op.State == block.TombstoneCanceled:
			return nil, nil
		case op.State != block.TombstonePending:
			return nil, series.Errorf(series.Invalid, "cannot undo %s: its undo window has ended; restore a backup", op)
		}
		c := &Commit{Kind: KindUndo, Reason: op.String(), Operations: []Operation{op.With(block.TombstoneCanceled)}}
		if op.Kind == KindRuleBackfill {
			for _, t := range op.Targets {
				c.Retire = append(c.Retire, t.Ref)
			}
		}
		return c, nil
	}
}

// Erase ends the undo window of an operation (see Version.Find), so that the compactor removes its data. It does
// nothing if the window has ended, and fails with a series.Invalid error if the operation was undone.
func Erase(id string) Edit {
	return func(v *Version) (*Commit, error) {
		op, err := v.Find(id)
		if err != nil {
			return nil, err
		}
		switch op.State {
		case block.TombstonePending:
			return EndWindows([]Operation{op}, "on request"), nil
		case block.TombstoneCanceled:
			return nil, series.Errorf(series.Invalid, "cannot erase %s: it has been undone", op)
		default:
			return nil, nil
		}
	}
}

// EndWindows returns the commit that makes pending operations irreversible, or nil if there are none.
func EndWindows(ops []Operation, why string) *Commit {
	if len(ops) == 0 {
		return nil
	}
	c := &Commit{Kind: KindErase}
	for _, op := range ops {
		c.Operations = append(c.Operations, op.With(block.TombstoneFinal))
		c.Reason += op.String() + ", "
	}
	c.Reason += why
	return c
}
