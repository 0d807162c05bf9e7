package compactor

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/cliutil"
)

// Retention and the removal of HA replicas destroy data, so each goes through a catalog.Operation that can be undone:
//
//  1. The flags and the clock "demand" that data be removed; see demanded.
//  2. beginOperation records the affected blocks as the targets of an operation, which starts its undo window.
//  3. withdrawOperations takes back the targets that are no longer demanded.
//  4. endUndoWindows makes the operation final. Only then do planRetention and retireBlocks remove the data.

// step returns a change to the catalog that needs no new block, or nil. The commit is valid even if there is an error.
type step func(context.Context, *tenantView) (*catalog.Commit, error)

// steps returns what the owner of a tenant does before any job, in order. Each step sees the result of the earlier
// ones.
func (c *Compactor) steps() []step {
	return []step{
		c.findOrphans,
		c.recordSettings,
		c.withdrawOperations,
		c.beginOperation(catalog.KindDeduplication),
		c.beginOperation(catalog.KindRetention),
		c.endUndoWindows,
		c.retireBlocks,
		c.condemnObjects,
		c.deleteGarbage,
		c.completeDeletions,
		c.saveAges,
	}
}

// recordSettings records a change of flags. It cancels the operations that the old flags began, so that their undo
// windows start over. Otherwise, right after a mistaken change of the replica labels, retention could delete the raw
// samples and leave only wrongly deduplicated aggregates.
func (c *Compactor) recordSettings(_ context.Context, t *tenantView) (*catalog.Commit, error) {
	old := t.version.Settings
	rules := c.opts.Retention.For(t.name)
	s := catalog.Settings{
		Retention: rules.Strings(), ReplicaLabels: c.replicaLabels(t.name),
		// Since is the number that this commit will get. Its age tells when the settings have outlasted the undo window.
		Since: t.version.Number + 1, Window: c.opts.Catalog.UndoWindow,
	}
	if _, recorded := rules.AsRecorded(t.version.Retention()); recorded {
		s.Retention = t.version.Retention() // Another spelling is not a change.
	}
	commit := &catalog.Commit{Kind: catalog.KindSettings, Settings: &s}
	commit.Reason = fmt.Sprintf("retention [%s], replica labels %v", strings.Join(s.Retention, "; "), s.ReplicaLabels)
	switch {
	case old == nil: // The tenant's first settings need no undo window.
		s.FinalReplicaLabels = s.ReplicaLabels
	case !slices.Equal(s.Retention, old.Retention) || !slices.Equal(s.ReplicaLabels, old.ReplicaLabels):
		// Until new labels are final, awaitsFinalLabels holds back the merges that could not be reversed.
		s.FinalReplicaLabels = old.FinalReplicaLabels
		for _, op := range t.version.Operations {
			if op.Kind.FollowsSettings() {
				commit.Operations = append(commit.Operations, op.With(block.TombstoneCanceled))
				commit.Reason += "; undoes " + op.String()
			}
		}
	case !old.ReplicaLabelsFinal() && t.ages[old.Since] >= old.Window:
		s.FinalReplicaLabels = s.ReplicaLabels
		s.Since = old.Since
		commit.Reason = fmt.Sprintf("replica labels %v are final", s.ReplicaLabels)
	default:
		return nil, nil
	}
	return commit, nil
}

// demanded returns what the flags and the clock say that operations of a kind should remove.
func (c *Compactor) demanded(t *tenantView, kind catalog.Kind) map[catalog.Ref]block.Filter {
	targets := map[catalog.Ref]block.Filter{}
	if kind == catalog.KindRetention {
		for m, filter := range c.deletable(t) {
			targets[catalog.RefOf(m)] = filter
		}
		return targets
	}
	for _, day := range t.days {
		if m := c.expiredReplicas(day, t.now); m != nil {
			targets[catalog.RefOf(m)] = nil // Deduplication removes the whole block, so it has no filter.
		}
	}
	return targets
}

// withdrawOperations removes the targets that are no longer demanded, as after the correction of a clock, so that their
// data is visible again. An operation that loses all its targets is canceled.
func (c *Compactor) withdrawOperations(_ context.Context, t *tenantView) (*catalog.Commit, error) {
	commit := &catalog.Commit{Kind: catalog.KindUndo}
	for _, kind := range []catalog.Kind{catalog.KindDeduplication, catalog.KindRetention} {
		demanded := c.demanded(t, kind)
		for _, op := range t.version.Active(kind) {
			before := len(op.Targets)
			op.Targets = slices.DeleteFunc(slices.Clone(op.Targets), func(target catalog.Target) bool {
				filter, ok := demanded[target.Ref]
				return !ok || !filter.Equal(target.Filter)
			})
			if len(op.Targets) == 0 {
				op.State = block.TombstoneCanceled
			}
			if n := before - len(op.Targets); n > 0 {
				commit.Operations = append(commit.Operations, op)
				commit.Reason += fmt.Sprintf("%s of %s, ", cliutil.Plural(n, "block"), op)
			}
		}
	}
	if len(commit.Operations) == 0 {
		return nil, nil
	}
	commit.Reason += "to which it no longer applies"
	return commit, nil
}

// beginOperation returns the step that hides what is newly demanded, and so starts its undo window.
func (c *Compactor) beginOperation(kind catalog.Kind) step {
	return func(_ context.Context, t *tenantView) (*catalog.Commit, error) {
		op := catalog.Operation{Kind: kind}
		begun := catalog.Targets(t.version.Active(kind))
		for ref, filter := range c.demanded(t, kind) {
			if _, ok := begun[ref]; !ok {
				op.Targets = append(op.Targets, catalog.Target{Ref: ref, Filter: filter})
			}
		}
		if len(op.Targets) == 0 {
			return nil, nil
		}
		slices.SortFunc(op.Targets, func(a, b catalog.Target) int { return cmp.Compare(a.From, b.From) })
		first, last := op.Targets[0], op.Targets[len(op.Targets)-1]
		op.Reason = fmt.Sprintf("%s to %s, ", cliutil.Day(first.From), cliutil.Day(last.From))
		if kind == catalog.KindRetention {
			op.Reason += "by " + strings.Join(c.opts.Retention.For(t.name).Strings(), "; ")
		} else {
			op.Reason += fmt.Sprintf("series that differ only in %v", t.replicaLabels)
		}
		return catalog.Begin(op), nil
	}
}

// endUndoWindows makes final the operations that are at least as old as their undo window.
func (c *Compactor) endUndoWindows(_ context.Context, t *tenantView) (*catalog.Commit, error) {
	ended := slices.DeleteFunc(t.version.Undoable(), func(op catalog.Operation) bool {
		return t.ages[op.Since] < op.Window
	})
	return catalog.EndWindows(ended, "at the end of the undo window"), nil
}

// stopwatch measures the ages of a tenant's commits without a wall clock, as the time for which compactors have run
// since they first saw them. Compactors that run at once do not add up, because the catalog keeps the maximum.
//
// For example, if the catalog gives a commit the age of 5h when the uptime is 1h, its start is -4h, and at an uptime of
// 3h its age is 7h. The maps are keyed by commit number.
type stopwatch struct {
	epoch   int64                   // Of the catalog. A new epoch has a new history, to which started does not apply.
	started map[int64]time.Duration // The uptime at which each commit had the age of zero.
}

// ages returns the ages of the commits in v whose undo window or deletion delay is running. v must have been read
// before uptime, or a new commit would seem older than it is.
func (w *stopwatch) ages(v *catalog.Version, uptime time.Duration) map[int64]time.Duration {
	ages := map[int64]time.Duration{}
	started := map[int64]time.Duration{}
	for _, n := range v.Waiting() {
		ages[n] = v.Ages[n]
		if start, ok := w.started[n]; ok && w.epoch == v.Epoch {
			ages[n] = max(ages[n], uptime-start)
		}
		started[n] = uptime - ages[n]
	}
	w.epoch = v.Epoch
	w.started = started
	return ages
}

// maxUnsavedAge is how much a restart can delay a deletion, beyond the downtime.
const maxUnsavedAge = 6 * time.Hour

// saveAges lets ages survive a restart. It saves more often after a start, in case the process is short-lived.
func (c *Compactor) saveAges(_ context.Context, t *tenantView) (*catalog.Commit, error) {
	limit := min(maxUnsavedAge, max(c.cfg.Interval, c.opts.Uptime()/4))
	for n, age := range t.ages {
		if age-t.version.Ages[n] >= limit {
			return &catalog.Commit{Kind: catalog.KindCleanup, Reason: "time has passed", Ages: maps.Clone(t.ages)}, nil
		}
	}
	return nil, nil
}
