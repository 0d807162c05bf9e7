package backup

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/loop"
)

// Unknown describes the manifests that a version does not have.
type Unknown struct {
	Manifests []string
	// Adoptable are those of their blocks that are complete and have data that the live ones lack.
	Adoptable []*block.Manifest

	version    *catalog.Version
	live       blocks // The live blocks of version whose manifests are readable.
	replaced   blocks // The live blocks that Adoptable makes redundant.
	incomplete blocks // The unknown blocks that have lost files.
}

// FindAbandoned returns the manifests that the newest version does not have. It gives running uploads time to commit.
func FindAbandoned(ctx context.Context, cat *catalog.Catalog, tenant string) (Unknown, error) {
	objects, err := listObjects(ctx, cat.Bucket, tenant)
	if err != nil {
		return Unknown{}, err
	}
	for attempt := 0; ; attempt++ {
		v, err := readChecked(ctx, cat, tenant)
		if err != nil {
			return Unknown{}, err
		}
		u, err := examine(ctx, cat.Bucket, tenant, v, objects, Options{})
		if err != nil || len(u.Manifests) == 0 || attempt > 0 {
			return u, err
		}
		if err := loop.Sleep(ctx, 2*time.Second); err != nil {
			return u, err
		}
	}
}

// examine finds the manifests among objects that v lacks, and chooses which of their blocks to adopt. If only is given,
// it considers just the blocks with any of those objects. It checks the files after v was read: one that is present and
// not garbage in v cannot be deleted before the next commit (see catalog.Catalog.Add).
func examine(
	ctx context.Context, bkt objstore.Bucket, tenant string, v *catalog.Version, objects []string, o Options,
	only ...string,
) (Unknown, error) {
	u := Unknown{Manifests: unknownManifests(v, objects), version: v}
	l, err := catalog.LoadVersion(ctx, bkt, v, catalog.Listing{})
	if err != nil {
		return u, err
	}

	isGarbage := func(name string) bool { return slices.Contains(v.Garbage, name) }
	isWanted := func(name string) bool { return slices.Contains(only, name) }
	var candidates blocks
	for _, name := range u.Manifests {
		m, err := catalog.ReadManifest(ctx, bkt, name)
		if isCorrupt(err) && !errors.Is(err, block.ErrUnsupportedVersion) {
			continue
		}
		if err != nil {
			return u, err
		}
		// A disposable block only speeds up queries, and has no data of its own.
		if m.Disposable {
			continue
		}
		isSelected := only == nil || slices.ContainsFunc(m.Objects(tenant), isWanted)
		isBeingDeleted := slices.ContainsFunc(m.Objects(tenant), isGarbage)
		isUndone := ruleBackfillOf(v, m).State == block.TombstoneCanceled
		if isSelected && !isBeingDeleted && !isUndone {
			candidates = append(candidates, m.SplitDays()...)
		}
	}

	checked := faults{}
	if err := checked.check(ctx, bkt, tenant, candidates, o); err != nil {
		return u, err
	}
	u.incomplete = candidates.where(checked.damaged)
	candidates = candidates.where(checked.intact)

	u.live = liveBlocks(l).where(func(m *block.Manifest) bool { return m.Err() == nil })
	for _, day := range candidates.days() {
		add, retire := choose(u.live.during(day), candidates.during(day))
		u.Adoptable = append(u.Adoptable, add...)
		u.replaced = append(u.replaced, retire...)
	}
	return u, nil
}

// commit extends c to adopt the blocks.
func (u Unknown) commit(c *catalog.Commit) *catalog.Commit {
	c.Add = catalog.Refs(u.Adoptable...)
	c.Retire = catalog.Refs(u.replaced...)
	c.Operations = append(c.Operations, extendRuleBackfills(u.version, u.Adoptable)...)
	// Results of an unknown rule backfill mask others, so they too must get an undo window.
	op := catalog.Operation{
		Kind: catalog.KindRuleBackfill, State: block.TombstonePending, Reason: "adopted results of rules",
	}
	for _, m := range u.Adoptable {
		masks := m.OnlyReplacements && len(m.Replacements) == 1 && len(m.Replacements[0].Series) > 0
		hasOperation := ruleBackfillOf(u.version, m).ID != 0
		if masks && !hasOperation {
			op.Targets = append(op.Targets, catalog.Target{Ref: catalog.RefOf(m)})
			op.Tombstones = append(op.Tombstones, m.Replacements[0].Tombstone().Stored())
		}
	}
	if len(op.Targets) > 0 {
		c.Operations = append(c.Operations, op)
	}
	return c
}

// extendRuleBackfills returns the pending rule backfills that any of the added blocks belong to, with those among their
// targets.
func extendRuleBackfills(v *catalog.Version, added blocks) (ops []catalog.Operation) {
	for _, op := range v.Select(catalog.KindRuleBackfill, block.TombstonePending) {
		own := added.where(func(m *block.Manifest) bool { return ruleBackfillOf(v, m).ID == op.ID })
		for _, m := range own {
			op.Targets = append(slices.Clip(op.Targets), catalog.Target{Ref: catalog.RefOf(m)})
		}
		if len(own) > 0 {
			ops = append(ops, op)
		}
	}
	return ops
}

// Undo is like catalog.Catalog.Undo, but adopts what it can of the objects of an operation of catalog.KindOrphans.
func Undo(ctx context.Context, cat *catalog.Catalog, tenant, id string) (outcome string, _ error) {
	_, err := cat.Update(ctx, tenant, func(v *catalog.Version) (*catalog.Commit, error) {
		outcome = ""
		op, _ := v.Find(id)
		c, _ := catalog.Undo(id)(v) // Catalog.Undo explains a failure.
		if c == nil || op.Kind != catalog.KindOrphans {
			return nil, nil
		}
		objects, err := listObjects(bucket.WithoutCache(ctx), cat.Bucket, tenant)
		if err != nil {
			return nil, err
		}
		// A block's manifest and its files may have been found in different passes.
		u, err := examine(ctx, cat.Bucket, tenant, v, objects, Options{}, op.Objects...)
		c.Reason += ", adopting " + cliutil.Plural(len(u.Adoptable), "block")
		outcome = "undid " + c.Reason + "; objects that are incomplete or redundant stay for another undo window"
		return u.commit(c), err
	})
	if err != nil || outcome != "" {
		return outcome, err
	}
	return cat.Undo(ctx, tenant, id)
}
