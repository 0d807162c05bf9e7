package catalog

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/series"
)

// Entry describes a commit to users. Only one that began an operation has a State.
type Entry struct {
	ID            int       `json:"id" column:"ID"`
	Time          time.Time `json:"time" column:"TIME"`
	Kind          Kind      `json:"kind" column:"KIND"`
	State         string    `json:"state,omitempty" column:"STATE"`
	UndoableUntil time.Time `json:"undoableUntil,omitzero" column:"UNTIL"`
	Writer        string    `json:"writer,omitempty" column:"BY"`
	Reason        string    `json:"reason,omitempty" column:"REASON"`
}

// Entry describes the operation.
func (op Operation) Entry() Entry {
	e := Entry{ID: int(op.ID), Time: op.Time, Kind: op.Kind, Writer: op.Writer, Reason: op.Reason}
	switch op.State {
	case block.TombstonePending:
		e.State = stateUndoable
		e.UndoableUntil = op.UndoableUntil()
	case block.TombstoneCanceled:
		e.State = stateUndone
	case block.TombstoneFinal:
		e.State = "final"
	case block.TombstoneCompleted:
		e.State = "completed"
	}
	return e
}

const (
	stateUndoable = "undoable"
	stateUndone   = "undone"
	// stateSuperseded is the state of an operation whose blocks were replaced while it was pending.
	stateSuperseded = "superseded"
)

// DefaultHistoryCommits is the number of commits to pass to History, unless a user asks for another.
const DefaultHistoryCommits = 1000

// History describes a tenant's last n commits, and its active operations of any age, newest first. Unless all is set,
// it leaves out routine commits, and the retention and deduplication that have run their course.
func (c *Catalog) History(ctx context.Context, tenant string, n int64, all bool) ([]Entry, error) {
	if n <= 0 {
		return nil, series.Errorf(series.Invalid, "the number of commits must be a positive integer")
	}
	v, err := c.Read(ctx, tenant)
	if err != nil {
		return nil, err
	}

	h := history{}
	oldest := max(v.firstVisibleCommit(ctx), v.Number-n+1)
	for first := oldest; first <= v.Number; first += checkpointInterval {
		if err := c.readHistory(ctx, tenant, h, first, v.Number, all); err != nil {
			return nil, err
		}
	}
	// v has the current state of the operations that it still lists. This replaces the provisional stateSuperseded (see
	// history.add) of those that are pending.
	for _, op := range v.Operations {
		if _, listed := h[op.ID]; listed || op.State.Active() {
			h[op.ID] = op.Entry()
		}
	}

	if !all {
		maps.DeleteFunc(h, func(_ int64, e Entry) bool {
			return e.Kind.FollowsSettings() && e.State != stateUndoable && e.State != stateUndone
		})
	}
	return slices.SortedFunc(maps.Values(h), func(a, b Entry) int { return b.ID - a.ID }), nil
}

// history holds entries by ID. Operations have the state that applies if the newest version no longer lists them.
type history map[int64]Entry

// readHistory adds up to checkpointInterval commits to h.
func (c *Catalog) readHistory(ctx context.Context, tenant string, h history, first, last int64, all bool) error {
	// The semaphore bounds memory, because a batch may include a checkpoint, which holds the whole catalog.
	if err := c.readingHistory.Acquire(ctx, 1); err != nil {
		return err
	}
	defer c.readingHistory.Release(1)
	commits, errs := ReadCommits(ctx, c.Bucket, tenant, first, min(last, first+checkpointInterval-1))
	for i, commit := range commits {
		if err := errs[i]; err != nil {
			if !errors.Is(err, ErrDamaged) {
				return err
			}
			if all { // A rebuild or a restore leaves such holes in the log.
				number := first + int64(i)
				h[number] = Entry{ID: int(number), Kind: "unreadable"}
			}
			continue
		}
		if commit.endsTenant() && actsAsTenant(ctx) {
			clear(h) // The entries so far belong to an earlier tenant of this name.
			continue
		}
		h.add(commit, all)
	}
	return nil
}

// add records the next commit. No commit says that an operation was superseded: it just disappears from the version
// with its last target. So each operation starts in that state, until a later commit gives it another outcome.
func (h history) add(c *Commit, all bool) {
	e := Entry{ID: int(c.Number), Time: c.Time, Kind: c.Kind, Writer: c.Writer, Reason: c.Reason}
	for _, op := range c.Operations {
		if op.ID == c.Number {
			e.State = stateSuperseded
		}
		// The first outcome counts: withdrawing a final operation does not bring back what it has already removed.
		if h[op.ID].State == stateSuperseded && op.State != block.TombstonePending {
			h[op.ID] = op.Entry()
		}
	}
	beginsOperation := e.State != ""
	if all || beginsOperation || !isRoutine(c) {
		h[c.Number] = e
	}
}

// isRoutine reports whether servers make commits like c every day, without anybody asking.
func isRoutine(c *Commit) bool {
	switch c.Kind {
	case KindUpload, KindCompaction, KindCleanup, KindRules, KindRuleBackfill: // A rule backfill has many commits.
		return true
	case KindErase:
		isNotable := func(op Operation) bool { return !op.Kind.FollowsSettings() }
		return !slices.ContainsFunc(c.Operations, isNotable)
	}
	return false
}

// Undo reverses an operation for a user, and describes the outcome. Unlike the function Undo, it refuses what the
// compactor would repeat.
func (c *Catalog) Undo(ctx context.Context, tenant, id string) (outcome string, _ error) {
	_, err := c.Update(ctx, tenant, func(v *Version) (*Commit, error) {
		op, err := v.Find(id)
		if err != nil {
			outcome, err = c.confirmWithdrawn(ctx, tenant, v, id)
			return nil, err
		}
		// The compactor begins retention and deduplication as its settings demand, so it would begin them again. The
		// exception is an operation dated in the future, which a wrong clock may have caused.
		clockWasAhead := op.Time.After(c.Now().Add(time.Hour))
		switch {
		case op.State == block.TombstoneCanceled:
			outcome = fmt.Sprintf("%s has already been undone", op)
		case op.State == block.TombstonePending && op.Kind.FollowsSettings() && !clockWasAhead:
			return nil, errWouldRepeat(op)
		default:
			outcome = fmt.Sprintf("undid %s (%s)", op, op.Reason)
		}
		return Undo(id)(v)
	})
	return outcome, err
}

func errWouldRepeat(op Operation) error {
	advice := "change --retention or the tenant's rules in --limits.file"
	if op.Kind == KindDeduplication {
		advice = "revert --deduplication.replica-label or raise --compactor.ha-replica-retention"
	}
	return series.Errorf(series.Invalid, "cannot undo %s (%s), because the compactor would repeat it: %s on all "+
		"processes, or correct their clocks; the compactor then undoes it on its next pass", op, op.Reason, advice)
}

// confirmWithdrawn looks in the log for an operation that v does not list. It fails unless the operation was undone.
func (c *Catalog) confirmWithdrawn(ctx context.Context, tenant string, v *Version, id string) (string, error) {
	n, _ := strconv.ParseInt(id, 10, 64) // An id that is not a number gives 0, which no commit has.
	h := history{}
	for first := max(v.firstVisibleCommit(ctx), n); first <= v.Number; first += checkpointInterval {
		if err := c.readHistory(ctx, tenant, h, first, v.Number, false); err != nil {
			return "", err
		}
		if h[n].State != stateSuperseded {
			break // The outcome is known, or commit n began no operation.
		}
	}

	e := h[n]
	others := ""
	if active := v.Active(e.Kind); len(active) > 0 {
		others = fmt.Sprintf("; %s still hides data", active[len(active)-1])
	}
	reason := "its undo window has ended; restore a backup"
	switch e.State {
	case stateUndone:
		return fmt.Sprintf("%s %d has already been undone%s", e.Kind, n, others), nil
	case stateSuperseded:
		reason = "its blocks have been replaced, so it no longer hides anything" + others
	case "":
		reason = `it is no operation that removes data; see "varve bucket log"`
	}
	return "", series.Errorf(series.Invalid, "cannot undo %s %s: %s", cmp.Or(e.Kind, "commit"), id, reason)
}

// Erase ends the undo window of an operation for a user, and says what remains of the data.
func (c *Catalog) Erase(ctx context.Context, tenant, id string) (outcome string, _ error) {
	v, err := c.Update(ctx, tenant, Erase(id))
	if err == nil && v.Erasing() {
		return "tenant " + tenant + ` can no longer be brought back. Its data remains:
- in the bucket, until the deletion is older than --compactor.deletion-delay
- on ingesters that are down; the log shows the deletion as completed once all have dropped it
- in backups, exports, older versions of objects and --rules.dir, which Varve does not change`, nil
	}
	return "operation " + id + ` can no longer be undone. Its data remains:
- in the bucket, until a compactor has rewritten the blocks and --compactor.deletion-delay has passed
- on ingesters, until their local copies expire; only then does the log show a deletion as completed
- in the files of interrupted uploads, until you also erase the operations of the kind "orphans"
- in the caches of queriers, until they are overwritten
- in backups, exports and older versions of objects, which Varve does not change`, err
}

// HiddenBytes estimates the size of the data in the bucket that an operation hides. It assumes that the metrics of a
// file are equally large, and that the operation hides all series of those that it affects.
func (l Listing) HiddenBytes(op Operation) int64 {
	// An operation hides whole objects (op.Bytes), what the filters of its targets select, or what its tombstones mask.
	sum := op.Bytes
	targets := Targets([]Operation{op})
	var masks []*block.Tombstone
	if op.Kind.isDeletion() {
		masks, _ = l.Version.Compile(op) // Loading the listing has compiled them.
	}
	if op.Kind == KindRuleBackfill {
		// The targets of a rule backfill are its results. It hides what they replace.
		results := where(l.Raw, func(m *block.Manifest) bool {
			_, isTarget := targets[RefOf(m)]
			return isTarget
		})
		for _, r := range block.Replacements(results...) {
			masks = append(masks, r.Tombstone())
		}
		targets = nil
	}

	for _, m := range slices.Concat(l.Raw, l.Downsampled) {
		var selectors []block.Selector
		for _, t := range masks {
			if t.Masks(m) {
				selectors = append(selectors, t.Series...)
			}
		}
		filter, isTarget := targets[RefOf(m)]
		if !isTarget && len(selectors) == 0 {
			continue
		}
		sum += bytesOf(m, func(metric block.Selector) bool {
			if isTarget {
				// A target without a filter is hidden as a whole.
				return len(filter) == 0 || len(filter.Restrict(metric)) > 0
			}
			return slices.ContainsFunc(selectors, func(s block.Selector) bool { return !series.Disjoint(s, metric) })
		})
	}
	return sum
}

// bytesOf estimates the size of some metrics in a block, or in one day of a monthly block.
func bytesOf(m *block.Manifest, selects func(metric block.Selector) bool) (sum int64) {
	for _, f := range m.Data {
		names := f.Metrics.Names()
		for _, name := range names {
			if selects(block.MetricSelector(name)) {
				sum += f.Bytes / int64(len(names))
			}
		}
	}
	days := max(1, len(m.WholeBlock().Days))
	return sum / int64(days)
}
