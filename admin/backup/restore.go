package backup

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math"
	"path"
	"slices"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/series"
)

// A restore has two phases. First, restorer.begin prepares each tenant's catalog: it repairs it if necessary, brings
// back the operations that mask saved samples, and marks the absent days as awaited, so that queries do not take them
// for empty. Then restorer.finish copies and commits one day at a time, in restore_day.go; combine.go decides which
// blocks that takes.
//
// Throughout, "saved" refers to the backup, and "live" to the bucket that is being restored. For an operation, "then"
// is its saved state, which is the zero value if the backup lacks it. A deletion is first pending (it masks samples,
// and can be canceled), then final (compactors purge the samples), and then completed (it masks nothing anymore).

// Selection says what to restore. The zero value selects everything.
type Selection struct {
	Tenants []string
	// Days, if set, selects the days that overlap it, and neither rules nor the repair of a catalog.
	Days *block.TimeRange
	// Replace prefers the backup of a day that cannot be merged with it, provided that another backup has that day.
	Replace bool
	// Salvage uses all complete blocks of a tenant whose catalog in the backup is damaged.
	Salvage bool
}

// Restore adds to dst what it lacks of a backup in src, and keeps all that it has. Each day is one commit, so an
// interrupted restore continues where it stopped. The changes are valid even if some days or tenants have failed.
func Restore(
	ctx context.Context, src objstore.Bucket, rec Record, dst *catalog.Catalog, sel Selection, o Options,
) (changes []Change, err error) {
	ctx = bucket.WithoutCache(ctx)
	if d := sel.Days; d != nil {
		sel.Days = &block.TimeRange{From: block.UTCDays.Day(d.From).From, To: block.UTCDays.Day(d.MaxTime()).To}
	}

	tenants := slices.AppendSeq(slices.Clone(rec.Failed), maps.Keys(rec.Tenants))
	for name := range rec.Rules {
		tenants = append(tenants, tenantOf(name))
	}
	for _, tenant := range sel.Tenants {
		if !slices.Contains(tenants, tenant) {
			return nil, series.Errorf(series.Invalid, "the backup has no tenant %s", tenant)
		}
	}
	if len(sel.Tenants) > 0 {
		tenants = sel.Tenants
	}

	// Mark the absent days of all tenants as awaited before the copying begins, which can take hours.
	var restorers []*restorer
	for _, tenant := range slices.Compact(slices.Sorted(slices.Values(tenants))) {
		r := &restorer{
			report: report{tenant: tenant}, Options: o, src: src, dst: dst, replace: sel.Replace,
			faults: faults{}, savedFaults: faults{}, copies: map[string]*block.Manifest{},
			selected: *cmp.Or(sel.Days, &block.TimeRange{From: math.MinInt64, To: math.MaxInt64}),
		}
		r.err = r.begin(ctx, rec, sel)
		restorers = append(restorers, r)
	}

	for _, r := range restorers {
		if r.err == nil {
			r.err = r.finish(ctx, rec, sel)
		}
		if r.err != nil && r.err != errSkipped {
			err = errors.Join(err, fmt.Errorf("restore tenant %s: %w", r.tenant, r.err))
		}
		changes = append(changes, r.changes...)
	}
	return changes, err
}

var errSkipped = errors.New("skipped, because the tenant has been deleted; name it with --tenant to bring it back, " +
	"but only if no other tenant has taken its name")

// restorer restores one tenant.
type restorer struct {
	report
	Options
	src         objstore.Bucket
	dst         *catalog.Catalog
	replace     bool // See Selection.
	selected    block.TimeRange
	saved, live catalog.Listing
	faults      faults                     // Of the blocks in dst.
	savedFaults faults                     // Of the blocks in src.
	copies      map[string]*block.Manifest // The uploaded blocks; see upload.
	refused     int                        // The number of days that could not be restored.
	err         error                      // The result of begin, and then of finish.
}

// begin prepares the tenant's catalog for the blocks.
func (r *restorer) begin(ctx context.Context, rec Record, sel Selection) (err error) {
	if slices.Contains(rec.Failed, r.tenant) {
		r.note("warn", "this backup failed for the tenant, so it has only what the one before had")
	}
	if r.saved, err = r.loadSaved(ctx, rec, sel.Salvage); err != nil {
		return fmt.Errorf("read the backup: %w", err)
	}
	if err := r.openCatalog(ctx, rec.Tenants[r.tenant], sel.Days == nil); err != nil {
		return err
	}

	if len(sel.Tenants) == 0 && isDeleted(r.saved.Version, r.live.Version) {
		r.note("warn", errSkipped.Error())
		return errSkipped
	}
	if r.live.Version.Erasing() {
		// The tenant's deletion is in progress, so this returns an error.
		return r.live.Version.CheckOpen(r.tenant)
	}
	if r.saved.Version.Erasing() { // The saved catalog no longer has the masks of earlier deletions.
		return errors.New("it was being erased during this backup; restore an earlier one")
	}

	if err := r.checkMasks(); err != nil {
		return err
	}
	if err := r.restoreOperations(ctx, r.selected); err != nil {
		return err
	}
	return r.awaitAbsentDays(ctx)
}

// loadSaved returns the tenant's listing in the backup. A lost commit takes its deletions with it, and a restore cannot
// be undone, so only an operator can decide to do without one.
func (r *restorer) loadSaved(ctx context.Context, rec Record, salvage bool) (catalog.Listing, error) {
	saved, err := rec.load(ctx, r.src, r.tenant, catalog.Listing{})
	if !errors.Is(err, catalog.ErrDamaged) {
		return saved, err
	}
	if !salvage {
		return saved, series.Errorf(series.Corrupt, "%s; choose another --backup, or add --salvage to restore all "+
			"complete blocks, which may bring back deleted data", withoutAdvice(err))
	}
	preview := r.Options
	preview.DryRun = true // The backup must not change.
	v, changes, err := rebuild(ctx, catalog.New(r.src), report{tenant: r.tenant}, preview, nil)
	if err != nil {
		return saved, err
	}
	r.note("warn", "the backup's catalog is damaged, so deleted data may be back, and lost blocks may go unnoticed")
	r.changes = append(r.changes, slices.DeleteFunc(changes, func(c Change) bool { return c.Action != ActionLost })...)
	return catalog.LoadVersion(ctx, r.src, v, catalog.Listing{})
}

// checkMasks fails if an operation that the selected days need would also remove live data from other days.
func (r *restorer) checkMasks() error {
	others := liveBlocks(r.live).where(func(m *block.Manifest) bool { return !r.selected.Overlaps(m.TimeRange()) })
	for _, op := range r.saved.Version.Operations {
		if _, known := counterpart(r.live.Version, op); known || !op.State.Active() {
			continue
		}
		for _, t := range op.Tombstones {
			if masked := others.during(t.TimeRange()); len(masked) > 0 && r.selected.Overlaps(t.TimeRange()) {
				return fmt.Errorf("the backup's %s (%s) is unknown here, and would also apply to %s; "+
					"choose another backup, or accept that by restoring all days", op, op.Reason, cliutil.Day(masked[0].From))
			}
		}
	}
	return nil
}

// awaitAbsentDays records the selected days that only the backup has.
func (r *restorer) awaitAbsentDays(ctx context.Context) error {
	present := slices.Concat(liveBlocks(r.live).days(), r.live.Version.Awaited)
	absent := slices.DeleteFunc(r.restorable(r.selected).days(), func(day block.TimeRange) bool {
		return slices.Contains(present, day)
	})
	if len(absent) == 0 || r.DryRun {
		return nil
	}
	reason := "begin to copy " + cliutil.Plural(len(absent), "day")
	_, err := r.dst.Update(ctx, r.tenant, func(*catalog.Version) (*catalog.Commit, error) {
		return &catalog.Commit{Kind: catalog.KindRestore, Reason: reason, Await: absent}, nil
	})
	return err
}

// restorable returns the saved blocks in tr, except those of rule backfills that have been undone since.
func (r *restorer) restorable(tr block.TimeRange) blocks {
	return liveBlocks(r.saved).during(tr).where(func(m *block.Manifest) bool {
		return ruleBackfillOf(r.live.Version, m).State != block.TombstoneCanceled
	})
}

// finish copies the blocks and rules.
func (r *restorer) finish(ctx context.Context, rec Record, sel Selection) error {
	if err := r.restoreBlocks(ctx, r.selected); err != nil {
		return err
	}
	if sel.Days == nil {
		if err := r.restoreRules(ctx, rec.Rules); err != nil {
			return err
		}
	}

	switch {
	case r.refused > 0:
		return fmt.Errorf("%s could not be restored", cliutil.Plural(r.refused, "day"))
	case slices.ContainsFunc(r.changes, func(c Change) bool { return c.Action == ActionLost }):
		return series.Errorf(series.Corrupt, `the backup is damaged, and lacks the data that is listed as %q; restore `+
			`that from another backup, or accept the loss with "%s"`,
			ActionLost, cliutil.Command("varve", "bucket", "rebuild", "--tenant="+r.tenant, "--confirm"))
	case r.DryRun:
		return nil
	}
	// Fail if a selected day is still awaited: an interrupted restore of another backup may have had more days.
	return r.dst.LastSeen(r.tenant).CheckRestored(r.selected.From, r.selected.MaxTime())
}

// isDeleted reports whether the tenant of a backup was deleted for good then, or has been since.
func isDeleted(saved, live *catalog.Version) bool {
	if saved.Erasing() || live.Erasing() {
		return true
	}
	for _, op := range live.Select(catalog.KindTenantDeletion, block.TombstoneCompleted) {
		then, _ := counterpart(saved, op)
		if then.State != block.TombstoneCompleted {
			return true
		}
	}
	return false
}

func (r *restorer) restoreBlocks(ctx context.Context, tr block.TimeRange) error {
	saved := liveBlocks(r.saved).during(tr)
	if len(saved) == 0 {
		r.note("warn", "the backup has no blocks for the selected days")
	}
	selected := slices.Concat(saved, liveBlocks(r.live).during(tr)).days()
	done := int64(0)
	for _, day := range slices.Backward(selected) { // Most queries are for recent days.
		r.progress(r.tenant, done, saved.bytes())
		err := r.restoreDay(ctx, day)
		for needsNewPlan(err) {
			err = r.restoreDay(ctx, day)
		}
		if affectsOnlyItsDay(err) {
			r.refused++
			r.note("refuse", err.Error(), &block.Manifest{From: day.From})
		} else if err != nil {
			return err
		}
		done += saved.during(day).bytes()
	}
	return nil
}

// needsNewPlan reports whether restoreDay has failed because its plan was out of date.
func needsNewPlan(err error) bool {
	return errors.Is(err, catalog.ErrConflict) || errors.Is(err, catalog.ErrAbandoned) || err == errFoundDamage
}

// affectsOnlyItsDay reports whether the other days are worth trying after an error from restoreDay.
func affectsOnlyItsDay(err error) bool {
	hasCorruptBlock := isCorrupt(err) && !errors.Is(err, catalog.ErrDamaged)
	return hasCorruptBlock || err == errDiverged || err == errBeyondBackup
}

// openCatalog loads r.live. It first rebuilds a catalog that is damaged, empty or lacks saved commits, because
// servers that have seen more accept only a new epoch.
func (r *restorer) openCatalog(ctx context.Context, saved Saved, mayRepair bool) error {
	v, err := readChecked(ctx, r.dst, r.tenant)
	empty := err == nil && v.Number == 0
	if err == nil && mayRepair {
		err = saved.checkAncestorOf(ctx, r.dst.Bucket, r.tenant, v)
	}
	damaged := errors.Is(err, catalog.ErrDamaged)
	if damaged && !mayRepair {
		return series.Errorf(series.Corrupt, "%s; to repair it, omit --start and --end", withoutAdvice(err))
	}
	if empty || damaged {
		v, r.changes, err = rebuild(ctx, r.dst, r.report, r.Options, &r.saved)
	}
	if err != nil {
		return err
	}
	r.live, err = catalog.LoadVersion(ctx, r.dst.Bucket, v, r.live)
	return err
}

// restoreOperations brings back the masks that the saved blocks need, before any of these is visible. Finished
// operations matter to a later restore of an earlier backup.
func (r *restorer) restoreOperations(ctx context.Context, tr block.TimeRange) error {
	for _, op := range r.saved.Version.Operations {
		// An operation without tombstones overlaps nothing. It is not restored, because the compactor begins it again.
		if !op.Overlaps(tr) || (op.Kind == catalog.KindTenantDeletion && op.State == block.TombstoneCompleted) {
			continue
		}
		edit := func(v *catalog.Version) (*catalog.Commit, error) {
			switch live, known := counterpart(v, op); {
			case known && op.State == block.TombstoneCanceled && live.State == block.TombstonePending:
				return catalog.Undo(fmt.Sprint(live.ID))(v) // A rollback has lost the undo.
			case known:
				return nil, nil
			}
			// Commit numbers of the backup mean nothing here, so Catalog.Update must assign ID and Since again. Blocks
			// get new names too, and extendRuleBackfills adds them to the targets as they are copied.
			restored := op
			restored.ID = 0
			restored.Since = 0
			restored.Targets = nil
			isFinalDeletion := op.Kind == catalog.KindDeletion && op.State == block.TombstoneFinal
			// The deletion would also purge matching samples that only this bucket has, so it gets a new undo window.
			if isFinalDeletion && len(v.Blocks) > 0 {
				restored = restored.Reopened()
			}
			return &catalog.Commit{Kind: op.Kind, Reason: op.Reason, Operations: []catalog.Operation{restored}}, nil
		}

		commit, err := edit(r.live.Version)
		if commit == nil {
			continue
		}
		if !r.DryRun {
			_, err = r.dst.Update(ctx, r.tenant, edit)
		}
		if err != nil {
			return err
		}
		restored := commit.Operations[0].Entry()
		r.note("restore", fmt.Sprintf("%s (%s): %s", op.Kind, restored.State, restored.Reason))
	}
	return nil
}

// restoreRules creates the objects of Record.Rules that are missing. In sorted order, the checkpoints in ruler/ precede
// the groups in rules/, so a running ruler does not start a restored group without its saved state.
func (r *restorer) restoreRules(ctx context.Context, objects map[string][]byte) error {
	for _, name := range slices.Sorted(maps.Keys(objects)) {
		if tenantOf(name) != r.tenant {
			continue
		}
		exists, err := r.dst.Bucket.Exists(ctx, name)
		if err == nil && !exists && !r.DryRun {
			err = bucket.CreateObject(ctx, r.dst.Bucket, name, objects[name])
		}
		if err != nil && !errors.Is(err, bucket.ErrExists) {
			return err
		}
		if exists {
			continue
		}

		if isStatement(name) {
			r.note("restore", "statement "+path.Base(name))
		}
		var group struct{ Namespace, Name string }
		if json.Unmarshal(objects[name], &group) == nil && group.Namespace != "" {
			r.note("restore", fmt.Sprintf("rule group %s of namespace %s", group.Name, group.Namespace))
		}
	}
	return nil
}
