package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/oklog/ulid/v2"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/pkg/cliutil"
)

// errFoundDamage means that a saved block has turned out to be corrupt, so that its day must be planned again.
var errFoundDamage = errors.New("a block of the backup is corrupt")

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
	var exemptions, tokens []ulid.ULID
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
			// The deletion began after the backup, so its samples come back.
			revived += ", with the samples of " + now.String()
			// No exemption is needed if the deletion is completed and no live block lists it.
			if t.State.Active() || live.haveSource(t.ID) {
				exemptions = append(exemptions, t.ID)
				// This stands for the revived samples. A repeated restore gets the same one, and has nothing to do.
				tokens = append(tokens, block.RepeatableToken(fmt.Append(nil, t.ID, catalog.Refs(saved...))))
			}
		}
	}

	if len(apply) > 0 { // Aggregates are exact only if they are computed from the purged samples.
		saved = saved.essential(deletions)
	}
	saved = block.AttachTombstones(saved, apply)
	for i, m := range saved {
		saved[i] = new(*m)
		saved[i].Sources = block.WithExemptions(m.Sources, exemptions...)
		saved[i].AddSources(tokens...)
		saved[i].RecordApplied(apply)
		if len(exemptions) > 0 || len(apply) > 0 {
			saved[i].OpeningSources = block.AllSources() // Any hour may have changed.
		}
	}
	return saved, revived, nil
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
