package backup

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"github.com/oklog/ulid/v2"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/series"
)

// A restore has two phases. First, restorer.begin prepares each tenant's catalog: it repairs it if necessary, brings
// back the operations that mask saved samples, and marks the absent days as awaited, so that queries do not take them
// for empty. Then restorer.finish copies and commits one day at a time; combine.go decides which blocks that takes.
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

// errFoundDamage means that a saved block has turned out to be corrupt, so that its day must be planned again.
var errFoundDamage = errors.New("a block of the backup is corrupt")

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
			`that from another backup, or accept the loss with "varve bucket rebuild --tenant=%s --confirm"`,
			ActionLost, r.tenant)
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

// restoreDay plans a day against the newest version, and commits the blocks that it lacks.
func (r *restorer) restoreDay(ctx context.Context, day block.TimeRange) (err error) {
	if !r.DryRun {
		if r.live, err = load(ctx, r.dst, r.tenant, r.live); err != nil {
			return err
		}
	}
	live := liveBlocks(r.live).during(day)
	if err := r.faults.check(ctx, r.dst.Bucket, r.tenant, live, r.Options); err != nil {
		return err
	}
	// The sources that comparisons ignore, because they stand for no samples; see combine.go.
	deletions := map[ulid.ULID]bool{}
	for _, op := range r.live.Version.Deletions() {
		t := op.Tombstones[0]
		then, _ := r.saved.Version.Find(t.ID.String())
		// A deletion that the backup has completed is not ignored. If a rollback has brought back the unpurged block,
		// that block lacks this source, so combine replaces it with the purged one from the backup.
		deletions[t.ID] = then.State != block.TombstoneCompleted
	}

	complete, err := r.checkSaved(ctx, day, live, deletions)
	if err != nil {
		return err
	}
	saved, revived, err := r.prepare(day, r.restorable(day).where(r.savedFaults.intact), live, deletions)
	if err != nil {
		return err
	}

	add, retire, err := combine(live.where(r.faults.intact), live.where(r.faults.damaged), saved, deletions)
	if op, ok := r.replacedSince(saved, live); ok {
		if r.replace {
			err = errDiverged
		} else {
			r.note("warn", op.String()+" has replaced results of rules, and stays; see --replace")
		}
	}
	if err == errDiverged && r.replace && complete {
		// The backup replaces the whole day. That loses nothing as long as the live blocks have a backup too.
		add = saved
		retire = live
		err = r.requireBackedUp(ctx, live)
	}
	if err != nil {
		return err
	}

	r.warnOfSettings(saved, live)
	endsWait := complete && slices.Contains(r.live.Version.Awaited, day)
	unchanged := len(add) == 0 && len(retire) == 0
	if unchanged && !endsWait {
		return r.protectAggregates(ctx, day, complete) // An earlier run may have been interrupted after its commit.
	}
	if !r.DryRun {
		if err := r.commit(ctx, day, add, retire, complete); err != nil {
			return err
		}
	}
	detail := fmt.Sprintf("adds %s and retires %d%s", cliutil.Plural(len(add), "block"), len(retire), revived)
	if unchanged {
		detail = "the bucket already has all data of this day"
	}
	r.changes = append(r.changes, Change{
		Tenant: r.tenant, Day: cliutil.Day(day.From), Action: "restore", Bytes: add.bytes(), Detail: detail,
	})
	return r.protectAggregates(ctx, day, complete)
}

// checkSaved reports the damaged blocks that the backup has for a day. The day is complete if all of their data is in
// other blocks, or can be derived from those.
func (r *restorer) checkSaved(
	ctx context.Context, day block.TimeRange, live blocks, deletions map[ulid.ULID]bool,
) (complete bool, _ error) {
	o := r.Options
	o.Checksums = r.Checksums && r.DryRun // Copying checks them anyway.
	if err := r.savedFaults.check(ctx, r.src, r.tenant, r.restorable(day), o); err != nil {
		return false, err
	}
	saved, _, err := r.prepare(day, r.restorable(day), live, deletions)
	if err != nil {
		return false, err
	}
	intactSaved := saved.where(r.savedFaults.intact)
	intactLive := live.where(r.faults.intact)
	complete = true
	for _, m := range saved.where(r.savedFaults.damaged) {
		fault := r.savedFaults[m.Name()]
		switch {
		case errors.Is(fault, block.ErrUnsupportedVersion):
			return false, fault
		case intactSaved.makeUpFor(m, nil, deletions) || intactLive.makeUpFor(m, intactLive, deletions):
			r.note("warn", fmt.Sprintf("skipped %s; other blocks have the data: %v", describe(m, nil), fault), m)
		default:
			r.note(ActionLost, fmt.Sprintf("%s: %v", describe(m, slices.Concat(intactSaved, intactLive)), fault), m)
			complete = false
		}
	}
	return complete, nil
}

// protectAggregates marks a day's raw samples as expired if only their aggregates could be restored. Otherwise a late
// sample would pass for all of the day's data, and queries would ignore the aggregates.
func (r *restorer) protectAggregates(ctx context.Context, day block.TimeRange, complete bool) error {
	if complete || r.DryRun {
		return nil
	}
	l, err := load(ctx, r.dst, r.tenant, r.live)
	if err != nil || !lacksRawSamples(l, day) {
		return err
	}
	return markExpired(ctx, r.dst, r.tenant, day)
}

// replacedSince returns a rule backfill that can no longer be undone, and that masks saved samples but is not in the
// backup.
func (r *restorer) replacedSince(saved, live blocks) (catalog.Operation, bool) {
	for _, replacement := range block.Replacements(live...) {
		op, _ := r.live.Version.Find(replacement.ID.String())
		inBackup := saved.haveSource(replacement.ID)
		if op.State == block.TombstoneFinal && len(saved) > 0 && !inBackup {
			return op, true
		}
	}
	return catalog.Operation{}, false
}

// requireBackedUp returns errDiverged unless the newest backup has intact copies of the live blocks.
func (r *restorer) requireBackedUp(ctx context.Context, live blocks) error {
	newest, err := catalog.New(r.src).Read(ctx, r.tenant)
	if err != nil {
		return err
	}
	for _, m := range live {
		if !slices.Contains(newest.Blocks, catalog.RefOf(m)) {
			return errDiverged
		}
		if err := catalog.Fetch(ctx, r.src, r.tenant, catalog.VerifyOnly, m); err != nil {
			return err
		}
	}
	return nil
}

// prepare returns the saved blocks of a day as they are to be added, with the tombstones attached that must be applied
// on the way. revived describes the deletions whose samples they bring back.
func (r *restorer) prepare(
	day block.TimeRange, saved, live blocks, deletions map[ulid.ULID]bool,
) (_ blocks, revived string, _ error) {
	v := r.live.Version
	var apply []*block.Tombstone
	var sources []ulid.ULID
	for _, now := range v.Deletions() {
		then, _ := counterpart(r.saved.Version, now)
		hasNoEffect := now.State == block.TombstoneCanceled || then.State == block.TombstoneCompleted
		if now.Kind != catalog.KindDeletion || hasNoEffect || !now.Overlaps(day) {
			continue
		}
		tombstones, err := v.Compile(now)
		if err != nil {
			return nil, "", err
		}
		t := tombstones[0]
		selector := now.Tombstones[0].Selector()
		masked := func(m *block.Manifest) bool { return len(m.MaskingTombstones(nil)) > 0 }
		if !slices.ContainsFunc(block.AttachTombstones(saved, []*block.Tombstone{t}), masked) {
			continue
		}
		switch {
		case t.State == block.TombstonePending:
			r.note("warn", fmt.Sprintf("%s hides %s, except for what an import or restore has added since; you can undo it",
				now, selector))
		case then.State.Active():
			r.note("warn", fmt.Sprintf("%s began before this backup, so only an earlier one has %s", now, selector))
			if t.State == block.TombstoneCompleted {
				// A completed deletion no longer masks anything, so the copy itself must omit its samples.
				apply = append(apply, t)
			}
		default:
			// The deletion began after the backup, so its samples come back. Its ID as a source exempts a block from it.
			revived += ", with the samples of " + now.String()
			// No source is needed if the deletion is completed and no live block lists it.
			if t.State.Active() || live.haveSource(t.ID) {
				sources = append(sources, t.ID, revivalID(t, saved))
			}
		}
	}

	if len(apply) > 0 { // Aggregates are exact only if they are computed from the purged samples.
		saved = saved.essential(deletions)
	}
	for _, t := range apply {
		sources = append(sources, t.ID)
	}
	saved = block.AttachTombstones(saved, apply)
	for i, m := range saved {
		saved[i] = new(*m)
		saved[i].Sources = slices.Concat(m.Sources, sources)
		slices.SortFunc(saved[i].Sources, ulid.ULID.Compare)
		saved[i].Sources = slices.Compact(saved[i].Sources)
		if len(sources) > 0 {
			saved[i].OpeningSources = block.AllSources() // Any hour may have changed.
		}
	}
	return saved, revived, nil
}

// revivalID returns the source that stands for the samples that t has removed from the blocks. With it, no purged block
// supersedes them. It is deterministic, so that a repeated restore finds nothing to do.
func revivalID(t *block.Tombstone, saved blocks) (id ulid.ULID) {
	hash := sha256.Sum256(fmt.Append(nil, t.ID, catalog.Refs(saved...)))
	copy(id[6:], hash[:]) // The first 6 bytes are the ULID's time. A recent one would make the compactor delay merges.
	return id
}

// warnOfSettings reports the flags by which servers hide data of the saved blocks.
func (r *restorer) warnOfSettings(saved, live blocks) {
	settings := cmp.Or(r.live.Version.Settings, &catalog.Settings{})
	rules, _ := retention.Parse(settings.Retention) // A compactor has parsed them.
	all := slices.Concat(saved, live)
	// Raw blocks have the resolution 0.
	restored := catalog.Listing{Raw: all.at(0), Downsampled: all.without(all.at(0)...)}
	periods := restored.Periods(catalog.PeriodOptions{ReplicaLabels: settings.ReplicaLabels})
	for _, m := range saved {
		if m.AffectedBy(rules.Deletable(periods.Of(m), m, r.dst.Now())) {
			r.note("warn", fmt.Sprintf("retention %q hides some of this data, and will delete it", rules.Strings()))
		}
		lostReplicas := func(o *block.Manifest) bool { return m.HasHAReplicas(o.RemovedReplicaLabels) }
		if m.HasHAReplicas(settings.ReplicaLabels) && slices.ContainsFunc(catalog.Live(live.at(0)), lostReplicas) {
			r.note("warn", fmt.Sprintf("series that differ only in %v will be deduplicated again", settings.ReplicaLabels))
		}
	}
}

// commit copies the blocks to add, and commits them unless the day has changed since r.live. Unless it is
// complete, an awaited day stays awaited, so that queries do not take a part for the whole.
func (r *restorer) commit(ctx context.Context, day block.TimeRange, add, retire blocks, complete bool) error {
	var copies blocks
	for _, m := range add {
		c, err := r.upload(ctx, m)
		if isCorrupt(err) { // Read the block again, in case it was corrupted in transit.
			if fault := catalog.Fetch(ctx, r.src, r.tenant, catalog.VerifyOnly, m); isCorrupt(fault) {
				r.savedFaults[m.Name()] = fault
				return errFoundDamage
			}
		}
		if err != nil {
			return fmt.Errorf("copy from the backup: %w", err)
		}
		copies = append(copies, blocks(c.SplitDays()).during(day)...)
	}

	_, err := r.dst.Add(ctx, r.tenant, copies, func(v *catalog.Version) (*catalog.Commit, error) {
		if !slices.Equal(factsOf(v, day), factsOf(r.live.Version, day)) {
			return nil, catalog.ErrConflict
		}
		c := &catalog.Commit{Kind: catalog.KindRestore, Reason: cliutil.Day(day.From), Retire: catalog.Refs(retire...)}
		if complete {
			c.Restored = []block.TimeRange{day}
		}
		c.Operations = extendRuleBackfills(v, copies)
		// The compactor's recordSettings makes a tenant's first replica labels final at once. With the saved settings
		// in place, different flags count as a change instead, which can be undone.
		if v.Settings == nil && r.saved.Version.Settings != nil {
			c.Settings = new(*r.saved.Version.Settings)
			c.Settings.Since = v.Number + 1
		}
		return c, nil
	})
	if errors.Is(err, catalog.ErrAbandoned) {
		// Some uploaded files were deleted as orphans before this commit, so the next attempt must upload them again.
		clear(r.copies)
	}
	return err
}

// factsOf returns all that the restore of a day depends on.
func factsOf(v *catalog.Version, day block.TimeRange) (facts []any) {
	for _, ref := range v.Blocks {
		if day.Overlaps(ref.TimeRange()) && !isDisposable(ref) {
			facts = append(facts, ref)
		}
	}
	for _, op := range v.Operations {
		if len(op.Tombstones) > 0 {
			facts = append(facts, op.ID, op.State)
		}
	}
	return facts
}

// upload writes a block that prepare has returned to dst, once. For a day of a monthly block, it may return the month.
func (r *restorer) upload(ctx context.Context, m *block.Manifest) (*block.Manifest, error) {
	// The files can be copied as they are, unless prepare has attached tombstones or added sources.
	write := r.copyFiles
	unchanged := func(d *block.Manifest) bool { return d.From == m.From && slices.Equal(d.Sources, m.Sources) }
	if len(m.MaskingTombstones(nil)) > 0 || !slices.ContainsFunc(m.WholeBlock().SplitDays(), unchanged) {
		write = r.rewrite
	} else {
		m = m.WholeBlock()
	}
	key := fmt.Sprint(m.Name(), m.TimeRange(), m.Sources)
	if c := r.copies[key]; c != nil {
		return c, nil
	}
	c, err := write(ctx, m)
	if err != nil {
		return c, err
	}
	if err := r.dst.UploadManifest(ctx, r.tenant, c); err != nil {
		return c, err
	}
	r.copies[key] = c
	return c, nil
}

// copyFiles gives the files new names, because a paused compactor may yet delete the old ones.
func (r *restorer) copyFiles(ctx context.Context, m *block.Manifest) (*block.Manifest, error) {
	c := *m
	id := block.NewUploadID()
	c.Shards = slices.Clone(m.Shards)
	c.Data = slices.Clone(m.Data)
	var files []*block.File
	if len(c.Shards) == 0 {
		files = append(files, &c.SeriesTable, &c.Projection)
	}
	for i := range c.Shards {
		files = append(files, &c.Shards[i].SeriesTable, &c.Shards[i].Projection)
	}
	for i := range c.Data {
		files = append(files, &c.Data[i])
	}
	files = slices.DeleteFunc(files, func(f *block.File) bool { return f.Name == "" })

	return &c, each(ctx, r.Options, files, func(ctx context.Context, f *block.File) error {
		from := *f
		// A file is named <hash>.<upload ID>.<extension>. Only the upload ID changes.
		hash, _, _ := strings.Cut(path.Base(f.Name), ".")
		f.Name = path.Join(path.Dir(f.Name), hash+"."+id+path.Ext(f.Name))
		err := copyFile(ctx, r.src, r.dst.Bucket, r.tenant, from, *f)
		if isLostProjection(from, err) { // A projection only speeds up queries, so the copy can do without it.
			*f = block.File{}
			return nil
		}
		return err
	})
}

// rewrite writes a block, or a day of a monthly one, without what its tombstones mask.
func (r *restorer) rewrite(ctx context.Context, m *block.Manifest) (*block.Manifest, error) {
	dir, err := os.MkdirTemp("", "varve-copy-")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(dir)
	out := build.Output{Dir: dir, OnFile: func(f block.File) error {
		defer os.Remove(filepath.Join(dir, path.Base(f.Name)))
		return catalog.UploadFile(ctx, r.dst.Bucket, r.tenant, dir, f)
	}}
	inputs := filepath.Join(dir, "inputs")
	if err := os.Mkdir(inputs, 0o777); err != nil {
		return nil, err
	}
	if err := catalog.Fetch(ctx, r.src, r.tenant, inputs, m); err != nil {
		return nil, err
	}

	in := build.Block{Manifest: m, Reader: scan.NewReader(scan.Dir(inputs), math.MaxInt64, nil), Tenant: r.tenant}
	if !m.IsRaw() {
		return build.PlanRewrite(in).Write(ctx, out)
	}
	return build.Write(ctx, out, build.Input{
		From: m.From, To: m.To, Blocks: []build.Block{in}, Now: r.dst.Now().UnixMilli(),
		KeepReplicaLabels:   m.SingleReplicaLabels,
		TenantReplicaLabels: cmp.Or(r.live.Version.Settings, &catalog.Settings{}).ReplicaLabels,
	})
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
