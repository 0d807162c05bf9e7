package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"

	"github.com/oklog/ulid/v2"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/cliutil"
)

// Rebuild makes a tenant's catalog agree with the objects in the bucket, and starts a new epoch. It deletes nothing:
// what it leaves out becomes orphans, which get an undo window. Lost raw samples count as expired if their aggregates
// survive.
func Rebuild(ctx context.Context, cat *catalog.Catalog, tenant string, o Options) ([]Change, error) {
	ctx = bucket.WithoutCache(ctx)
	v, changes, err := rebuild(ctx, cat, report{tenant: tenant}, o, nil)
	if err != nil {
		return nil, err
	}
	l, err := catalog.LoadVersion(ctx, cat.Bucket, v, catalog.Listing{})
	if err != nil {
		return changes, err
	}

	r := report{tenant: tenant, changes: changes}
	for _, day := range blocks(l.Downsampled).days() {
		if !lacksRawSamples(l, day) {
			continue
		}
		// This manifest only tells note the day.
		r.note(ActionLost, "the raw samples, so only aggregates remain", &block.Manifest{From: day.From})
		if o.DryRun {
			continue
		}
		if err := markExpired(ctx, cat, tenant, day); err != nil {
			return r.changes, fmt.Errorf("record the loss of %s of tenant %s: %w", cliutil.Day(day.From), tenant, err)
		}
	}
	return r.changes, nil
}

// lacksRawSamples reports whether a day has aggregates of samples that no raw block has, or records as expired.
func lacksRawSamples(l catalog.Listing, day block.TimeRange) bool {
	var sources []ulid.ULID
	for _, m := range blocks(l.Downsampled).during(day) {
		if !m.Partial() { // A partial block never stands in for raw samples.
			sources = append(sources, m.Sources...)
		}
	}
	raw := blocks(l.Raw).during(day)
	// A daily block accounts for the aggregates if they derive from it, or if it records that samples have expired.
	isOrigin := func(m *block.Manifest) bool {
		return m.TimeRange() == day && (!m.FullyRetained() || slices.ContainsFunc(sources, m.HasSource))
	}
	if slices.ContainsFunc(raw, isOrigin) {
		return false
	}
	for _, m := range raw { // The inputs of the daily block may have taken its place.
		sources = slices.DeleteFunc(sources, m.HasSource)
	}
	for _, op := range l.Version.Deletions() {
		// An applied deletion is listed as a source, but stands for no samples.
		sources = slices.DeleteFunc(sources, func(id ulid.ULID) bool { return id == op.Tombstones[0].ID })
	}
	return len(sources) > 0
}

// markExpired adds an empty raw block in which all series have expired. Without it, a late sample would pass for all of
// the day's data, and queries would ignore the aggregates. The block has no sources, so that it supersedes nothing.
func markExpired(ctx context.Context, cat *catalog.Catalog, tenant string, day block.TimeRange) error {
	dir, err := os.MkdirTemp("", "varve-rebuild-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	m, err := build.Write(ctx, build.Output{Dir: dir}, build.Input{From: day.From, To: day.To})
	if err != nil {
		return err
	}
	// A clause without a selector matches every series.
	m.Expired = []block.Filter{{{Hidden: true}}}
	reason := "only aggregates remain of " + cliutil.Day(day.From)
	_, err = cat.Upload(ctx, tenant, dir, m, catalog.Because(KindRebuild, reason))
	return err
}

// rebuild repeats rebuilder.run until no other commit interferes. It returns the resulting version, even in a dry run.
// saved is the backup about to be restored, if any.
func rebuild(
	ctx context.Context, cat *catalog.Catalog, before report, o Options, saved *catalog.Listing,
) (*catalog.Version, []Change, error) {
	r := &rebuilder{Options: o, cat: cat, saved: saved, faults: faults{}}
	for {
		r.report = before
		switch err := r.run(ctx); {
		case err == nil:
			return r.result, r.changes, nil
		case !errors.Is(err, catalog.ErrConflict):
			return nil, nil, fmt.Errorf("rebuild the catalog of tenant %s: %w", r.tenant, err)
		}
	}
}

// report collects the changes to one tenant.
type report struct {
	tenant  string
	changes []Change
}

// note adds a change, once. It concerns the given blocks of one day, if any.
func (r *report) note(action, detail string, of ...*block.Manifest) {
	c := Change{Tenant: r.tenant, Action: action, Bytes: blocks(of).bytes(), Detail: detail}
	if len(of) > 0 {
		c.Day = cliutil.Day(of[0].From)
	}
	if !slices.Contains(r.changes, c) {
		r.changes = append(r.changes, c)
	}
}

type rebuilder struct {
	report
	Options
	cat    *catalog.Catalog
	faults faults // Of live blocks.
	result *catalog.Version
	saved  *catalog.Listing // The backup about to be restored, or nil if the rebuild is not part of a restore.
	live   blocks           // Before the rebuild.
}

// run makes one attempt. It starts from what is readable of the catalog, drops the damaged blocks, adopts the unknown
// ones that add data, and commits the result. It returns catalog.ErrConflict if another commit came first.
func (r *rebuilder) run(ctx context.Context) error {
	last, err := catalog.LastCommit(ctx, r.cat.Bucket, r.tenant)
	if err != nil {
		return err
	}
	v, err := readChecked(ctx, r.cat, r.tenant)
	lostCommits := errors.Is(err, catalog.ErrDamaged)
	if lostCommits {
		r.note("accept", withoutAdvice(err))
		v, err = r.salvage(ctx, last)
	}
	if err != nil {
		return err
	}

	if v, err = r.dropDamaged(ctx, v); err != nil {
		return err
	}
	objects, err := listObjects(ctx, r.cat.Bucket, r.tenant)
	if err != nil {
		return err
	}
	found, err := examine(ctx, r.cat.Bucket, r.tenant, v, objects, r.Options)
	if err != nil {
		return err
	}
	if err := r.checkLosses(found.Adoptable); err != nil {
		return err
	}

	for _, m := range found.Adoptable {
		r.note("adopt", m.Name(), m)
	}
	if r.saved == nil { // A restore finds out later what the backup cannot replace.
		damaged := r.live.where(r.faults.damaged)
		if lostCommits { // A lost commit may have added any of the incomplete blocks.
			damaged = append(damaged, found.incomplete...)
		}
		r.noteLosses(v, damaged, slices.Concat(found.live, found.Adoptable))
	}

	adoption := r.stamp(v, found.commit(&catalog.Commit{}))
	v = v.Apply(adoption)
	for _, op := range v.Undoable() {
		r.note("keep", fmt.Sprintf("%s, whose undo window starts again: %s", op, op.Reason))
	}
	if r.saved == nil {
		// Stop waiting for an unfinished restore. noteLosses has reported its days as lost.
		v.Awaited = nil
	}
	// CopyOf marks an epoch that a backup has begun, which the new one is not.
	v.CopyOf = block.CommitRef{}
	r.result = v
	if r.DryRun {
		return nil
	}

	// Reset notices a concurrent commit only if both take the same number. If the log was rolled back from 9 to 5, v
	// has the number 9 (see salvage), so Reset writes 10 while an unaware writer appends 6. Check for that here.
	newest, err := catalog.LastCommit(ctx, r.cat.Bucket, r.tenant)
	if err != nil {
		return err
	}
	if newest != last {
		return catalog.ErrConflict
	}
	_, err = r.cat.Reset(ctx, r.tenant, last, *v, KindRebuild, "from the objects in the bucket")
	return err
}

// noteLosses names the data that is not in the remaining blocks, and cannot be derived from them.
func (r *rebuilder) noteLosses(v *catalog.Version, damaged, remaining blocks) {
	deletions := map[ulid.ULID]bool{}
	for _, op := range v.Deletions() {
		deletions[op.Tombstones[0].ID] = true
	}
	for _, m := range damaged {
		isEmpty := m.Err() == nil && len(m.Data) == 0
		if !isEmpty && !remaining.during(m.TimeRange()).makeUpFor(m, nil, deletions) {
			r.note(ActionLost, describe(m, remaining), m)
		}
	}
	for _, day := range v.Awaited {
		r.note(ActionLost, "the data of this day that has not been restored", &block.Manifest{From: day.From})
	}
}

// checkLosses fails a restore if a damaged block has data that neither the other blocks nor the backup have. Dropping
// the block would lose its intact files too, and unlike a rebuild, a restore shows no preview first.
func (r *rebuilder) checkLosses(adopted blocks) error {
	if r.saved == nil {
		return nil
	}
	available := slices.Concat(r.live.where(r.faults.intact), adopted, liveBlocks(*r.saved))
	for _, m := range r.live.where(r.faults.damaged) {
		if m.Err() == nil && !m.Partial() && !available.contain(m, nil) {
			return fmt.Errorf("%s: %w", cliutil.Day(m.From), errBeyondBackup)
		}
	}
	return nil
}

// stamp prepares a commit to be folded into v, the base of a Reset.
// The commit is never written, so stamp sets the fields of its operations that Catalog.Update would. v.Number+1 is the
// number that the commit of the Reset will get.
func (r *rebuilder) stamp(v *catalog.Version, c *catalog.Commit) *catalog.Commit {
	c.Number = v.Number
	for i := range c.Operations {
		op := &c.Operations[i]
		op.ID = cmp.Or(op.ID, v.Number+1)
		op.Since = v.Number + 1
		op.Window = max(op.Window, r.cat.UndoWindow)
		op.Time = r.cat.Now().UTC()
	}
	return c
}

// salvage applies the readable commits since the last readable catalog checkpoint, and what a server has saved of later
// ones.
func (r *rebuilder) salvage(ctx context.Context, last int64) (*catalog.Version, error) {
	var commits []*catalog.Commit
	isCheckpoint := func(c *catalog.Commit) bool { return c.Base != nil }
	const batch = 50
	for end := last; end > 0 && !slices.ContainsFunc(commits, isCheckpoint); end -= batch {
		read, errs := catalog.ReadCommits(ctx, r.cat.Bucket, r.tenant, max(1, end-batch+1), end)
		for i, err := range slices.Backward(errs) {
			if err == nil {
				commits = append(commits, read[i])
			} else if !errors.Is(err, catalog.ErrDamaged) {
				return nil, err
			}
		}
	}

	v := &catalog.Version{}
	for _, c := range slices.Backward(commits) {
		v = v.Apply(c)
	}
	seen := r.cat.LastSeen(r.tenant)
	v = v.Apply(&catalog.Commit{Operations: r.laterStates(v, seen)})

	// A lost commit may have ended any operation, so none may remove data without a new undo window.
	// A final rule backfill is not reopened: undoing one retires its blocks, which the compactor may have merged by
	// now.
	c := &catalog.Commit{Number: max(last, seen.Number)}
	for _, op := range v.Operations {
		if op.Kind.FollowsSettings() || op.Kind == catalog.KindOrphans {
			c.Operations = append(c.Operations, op.With(block.TombstoneCanceled)) // The compactor begins it again.
		} else if op.State == block.TombstoneFinal && op.Kind != catalog.KindRuleBackfill {
			c.Operations = append(c.Operations, op.Reopened())
		}
	}
	v = v.Apply(c)
	v.Retired = nil // They become orphans, unless they are needed.
	return v, nil
}

// laterStates returns the operations that have begun or ended in seen, but not in v.
func (r *rebuilder) laterStates(v, seen *catalog.Version) (ops []catalog.Operation) {
	for _, op := range seen.Operations {
		salvaged, known := counterpart(v, op)
		hasEndedSince := salvaged.State.Active() && !op.State.Active()
		if known && !hasEndedSince {
			continue
		}
		if op.State == block.TombstoneCompleted { // Repeating it would also delete what has been written since.
			r.note("warn", fmt.Sprintf("the samples of %s may be back: %s", op, op.Reason))
		}
		ops = append(ops, op)
	}
	return ops
}

// counterpart finds an operation of another history in v. Their IDs may differ, but those of their tombstones do not.
func counterpart(v *catalog.Version, op catalog.Operation) (catalog.Operation, bool) {
	for _, t := range op.Tombstones {
		if found, err := v.Find(t.ID.String()); err == nil {
			return found, true
		}
	}
	return catalog.Operation{}, false
}

// ruleBackfillOf returns the operation in v that has added the results in m, or else the zero value.
// A rule backfill computes recording rules over the past. Each of its blocks has one Replacement, which describes the
// series that the block supersedes, and has the ID of one of the operation's tombstones.
func ruleBackfillOf(v *catalog.Version, m *block.Manifest) (op catalog.Operation) {
	if m.OnlyReplacements && len(m.Replacements) == 1 {
		op, _ = v.Find(m.Replacements[0].ID.String())
	}
	return op
}

// dropDamaged forgets the damaged blocks, and the retired ones of their days, so that these can be adopted.
func (r *rebuilder) dropDamaged(ctx context.Context, v *catalog.Version) (*catalog.Version, error) {
	l, err := catalog.LoadVersion(ctx, r.cat.Bucket, v, catalog.Listing{})
	if err != nil {
		return nil, err
	}
	if err := l.CheckVersion(); err != nil {
		return nil, err
	}
	if err := r.faults.check(ctx, r.cat.Bucket, r.tenant, liveBlocks(l), r.Options); err != nil {
		return nil, err
	}
	var gone blocks
	r.live = liveBlocks(l)
	for _, m := range r.live {
		if r.faults.damaged(m) {
			r.note("drop", r.faults[m.Name()].Error(), m)
			gone = slices.Concat(gone, blocks{m}, blocks(l.Retired).during(m.TimeRange()))
		} else if op := ruleBackfillOf(v, m); op.State == block.TombstoneCanceled {
			r.note("drop", op.String()+" has been undone", m)
			gone = append(gone, m)
		}
	}
	// Drop removes only retired blocks, so retire them first. Apply takes the number of the commit, so the second one
	// restores the version's own.
	v = v.Apply(&catalog.Commit{Retire: catalog.Refs(gone...)})
	return v.Apply(&catalog.Commit{Number: l.Version.Number, Drop: catalog.Refs(gone...)}), nil
}
