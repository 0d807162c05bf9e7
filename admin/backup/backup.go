package backup

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/format"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
)

// Backup copies one version of each tenant to dst, where nothing but backups may write, and returns the record of that
// and the number of bytes that it has transferred. If only some tenants fail, it returns both a record and an error.
//
// Objects keep their names, so those of earlier and of interrupted backups are not copied again. If keep is positive
// and all went well, only that many backups stay, and the last one before each rebuild of a catalog.
func Backup(ctx context.Context, src, dst *catalog.Catalog, keep int, o Options) (_ Record, copied int64, _ error) {
	ctx = bucket.WithoutCache(ctx)
	c := &copier{Options: o, src: src, dst: dst, prunable: map[string][]string{}, erased: map[string]bool{}}
	s, tenants, err := c.begin(ctx)
	if err != nil {
		return Record{}, 0, err
	}

	var errs []error
	for _, tenant := range tenants {
		if err := c.copyTenant(ctx, tenant, &s); err != nil {
			s.Failed = append(s.Failed, tenant)
			errs = append(errs, fmt.Errorf("back up tenant %s: %w", tenant, err))
		}
	}
	if len(errs) > 0 && len(errs) == len(tenants) {
		return Record{}, c.copied.Load(), errors.Join(errs...)
	}

	errs = append(errs, c.keepStatements(s)...)
	if err := c.finish(ctx, s); err != nil {
		return Record{}, c.copied.Load(), err
	}
	if keep > 0 && len(errs) == 0 {
		return s, c.copied.Load(), c.prune(ctx, keep)
	}
	return s, c.copied.Load(), errors.Join(errs...)
}

type copier struct {
	Options
	src, dst *catalog.Catalog
	previous Record
	copied   atomic.Int64
	// prunable holds the objects that each tenant had in dst before its version was read. Only these may be pruned: a
	// concurrent backup of a later version may be adding others, but needs no old object that this backup does not.
	prunable map[string][]string
	// erased holds the tenants that were being deleted for good during the previous backup, or have been since.
	erased map[string]bool
}

// begin reads the rulers' objects before any blocks, so that a restored ruler repeats work rather than skips it.
func (c *copier) begin(ctx context.Context) (rec Record, tenants []string, _ error) {
	numbers, err := List(ctx, c.dst.Bucket)
	if err != nil {
		return rec, nil, err
	}
	if len(numbers) > 0 {
		if c.previous, err = Read(ctx, c.dst.Bucket, slices.Max(numbers)); err != nil {
			return rec, nil, err
		}
	}

	rec = Record{Number: c.previous.Number + 1, Time: c.src.Now().UTC(), Tenants: map[string]Saved{}}
	maps.Copy(rec.Tenants, c.previous.Tenants)
	if rec.Rules, err = readRules(ctx, c.src.Bucket); err != nil {
		return rec, nil, err
	}
	tenants, err = c.src.Tenants(ctx)
	// Include the tenants of the previous backup, so that checkAncestorOf reports one whose catalog has vanished.
	tenants = slices.AppendSeq(tenants, maps.Keys(rec.Tenants))
	slices.Sort(tenants)
	return rec, slices.Compact(tenants), err
}

// copyTenant copies the blocks of one version of a tenant, commits that version in dst, and notes the commit in rec.
func (c *copier) copyTenant(ctx context.Context, tenant string, rec *Record) error {
	last, err := catalog.LastCommit(ctx, c.dst.Bucket, tenant)
	if err != nil {
		return err
	}
	if c.prunable[tenant], err = listObjects(ctx, c.dst.Bucket, tenant); err != nil {
		return err
	}
	l, err := c.catchUp(ctx, tenant)
	if err != nil {
		return err
	}

	// Compared with an empty version, any final deletion of the tenant counts. This spares most tenants the read of the
	// saved version.
	wasEverDeleted := isDeleted(&catalog.Version{}, l.Version)
	c.erased[tenant] = wasEverDeleted && isDeleted(c.savedVersion(ctx, tenant), l.Version)
	if err := rec.Tenants[tenant].checkAncestorOf(ctx, c.src.Bucket, tenant, l.Version); err != nil {
		return err
	}
	if err := l.Version.CheckFullyRestored(); err != nil { // Pruning could delete the only copy of the other days.
		return err
	}

	// The saved version must not list the objects that have not been copied.
	// Only live blocks are copied, and not the disposable ones, which merely speed up queries.
	base := *l.Version
	base.Retired = nil
	base.Garbage = nil
	base.Blocks = slices.DeleteFunc(slices.Clone(base.Blocks), isDisposable)
	// With CopyOf, the catalog can stand in for a lost record; see Destination.Newest.
	base.CopyOf = block.CommitRef{Epoch: base.Epoch, Number: base.Number, ID: base.ID}
	base.Operations = slices.DeleteFunc(slices.Clone(base.Operations), func(op catalog.Operation) bool {
		return op.Kind == catalog.KindOrphans
	})

	reason := fmt.Sprintf("backup %d of commit %d", rec.Number, base.Number)
	// Reset stores all of base in one commit, which is all that Record.load reads.
	v, err := c.dst.Reset(ctx, tenant, last, base, KindBackup, reason)
	if err != nil {
		return err
	}
	rec.Tenants[tenant] = Saved{Commit: v.Number, SourceEpoch: base.Epoch, SourceCommit: base.Number, SourceID: base.ID}
	rec.Bytes += liveBlocks(l).bytes()
	return nil
}

// savedVersion returns a tenant's version in the previous backup. It is empty if that cannot be read, because damage
// to an old backup must not stop a new one.
func (c *copier) savedVersion(ctx context.Context, tenant string) *catalog.Version {
	saved, err := c.previous.load(ctx, c.dst.Bucket, tenant, catalog.Listing{})
	if err != nil {
		return &catalog.Version{}
	}
	return saved.Version
}

// catchUp copies versions until it has all blocks of one, and returns its listing.
//
// It pins nothing, so a compactor may delete blocks meanwhile. A missing file therefore counts as damage only if its
// block is still live in the next round. If A and B have been merged into C, that round copies C and ignores them.
func (c *copier) catchUp(ctx context.Context, tenant string) (l catalog.Listing, err error) {
	results := faults{}
	for {
		if l, err = load(ctx, c.src, tenant, l); err != nil {
			return l, err
		}
		live := liveBlocks(l)
		if damaged := live.where(results.damaged); len(damaged) > 0 {
			m := damaged[0]
			return l, fmt.Errorf("%s is damaged: %w; %w", cliutil.Day(m.From), results[m.Name()], catalog.ErrDamaged)
		}
		done := int64(0)
		total := live.bytes()
		for _, m := range slices.Backward(live) { // The newest blocks are the first to be deleted.
			c.progress(tenant, done, total)
			if _, tried := results[m.Name()]; !tried {
				results[m.Name()] = c.copyBlock(ctx, tenant, m)
			}
			if err := results[m.Name()]; err != nil && !isCorrupt(err) {
				return l, err
			}
			done += blocks{m}.bytes()
		}
		if !slices.ContainsFunc(live, results.damaged) {
			return l, nil
		}
	}
}

func (c *copier) copyBlock(ctx context.Context, tenant string, m *block.Manifest) error {
	if m.Err() != nil {
		return m.Err()
	}
	err := loop.Each(ctx, c.concurrency(), m.AllFiles(), func(ctx context.Context, _ int, f block.File) error {
		err := c.copyMissing(ctx, tenant, f)
		if isLostProjection(f, err) {
			return nil
		}
		return err
	})
	if err != nil {
		return err
	}
	// Copy the manifest unless dst has it intact. Damage is set if only the second copy of it could be read.
	if saved, err := catalog.ReadManifest(ctx, c.dst.Bucket, m.Name()); err == nil && saved.Damage == nil {
		return nil
	}
	return catalog.CopyManifest(ctx, c.src.Bucket, c.dst.Bucket, m.Name())
}

// copyMissing copies a file unless the backup has it.
func (c *copier) copyMissing(ctx context.Context, tenant string, f block.File) error {
	switch err := c.checkFile(ctx, c.dst.Bucket, tenant, f); {
	case err == nil:
		// The zero Options compare only the size, without downloading the file.
		return Options{}.checkFile(ctx, c.src.Bucket, tenant, f) // Report a loss while it is easy to repair.
	case !isCorrupt(err):
		return err
	}
	c.copied.Add(f.Bytes)
	return copyFile(ctx, c.src.Bucket, c.dst.Bucket, tenant, f, f)
}

// isLostProjection reports whether err is about a missing or corrupt file that its block can do without.
func isLostProjection(f block.File, err error) bool {
	return isCorrupt(err) && path.Ext(f.Name) == block.ProjectionExt
}

// keepStatements gives rec the statements (monthly bills, which Record.Rules holds too) of the previous backup that the
// bucket has lost or changed, and returns an error for each. Only the deletion of a tenant may remove its statements.
func (c *copier) keepStatements(rec Record) (errs []error) {
	for _, name := range slices.Sorted(maps.Keys(c.previous.Rules)) {
		saved := c.previous.Rules[name]
		if isStatement(name) && !bytes.Equal(saved, rec.Rules[name]) && !c.erased[tenantOf(name)] {
			rec.Rules[name] = saved
			errs = append(errs, fmt.Errorf("the statement %s is missing or has changed; remove it if it exists, and "+
				"restore it from this backup", name))
		}
	}
	return errs
}

// finish records the backup, and puts its rules where servers look for them.
func (c *copier) finish(ctx context.Context, rec Record) error {
	for name, data := range c.previous.Rules {
		// A failed tenant keeps its previous blocks, so its rulers' progress must not advance either.
		if slices.Contains(rec.Failed, tenantOf(name)) {
			rec.Rules[name] = data
		}
	}

	data, err := format.MarshalUnique(rec)
	if err != nil {
		return err
	}
	if err := bucket.CreateObject(ctx, c.dst.Bucket, recordName(rec.Number), data); err != nil {
		return fmt.Errorf("record the backup (is another one running?): %w", err)
	}

	stale, err := readRules(ctx, c.dst.Bucket)
	if err != nil {
		return err
	}
	for _, name := range slices.Sorted(maps.Keys(rec.Rules)) {
		if !bytes.Equal(stale[name], rec.Rules[name]) {
			if err := bucket.WriteObject(ctx, c.dst.Bucket, name, rec.Rules[name]); err != nil {
				return err
			}
		}
		delete(stale, name)
	}
	return bucket.Delete(ctx, c.dst.Bucket, slices.Sorted(maps.Keys(stale))...) // Earlier records have them.
}

// prune deletes the records of the old backups, and then the objects that the remaining ones do not use.
func (c *copier) prune(ctx context.Context, keep int) error {
	numbers, err := List(ctx, c.dst.Bucket)
	if err != nil {
		return err
	}
	protected, err := protectedBackups(ctx, c.dst.Bucket, numbers)
	if err != nil {
		return fmt.Errorf("remove old backups: %w", err)
	}
	var kept []int
	for i, n := range numbers {
		if i >= len(numbers)-keep || slices.Contains(protected, n) {
			kept = append(kept, n)
		} else if err := bucket.Delete(ctx, c.dst.Bucket, recordName(n)); err != nil {
			return err
		}
	}

	used, err := usedObjects(ctx, c.dst.Bucket, kept)
	if err != nil {
		return fmt.Errorf("remove old backups: %w", err)
	}
	unused := slices.Concat(slices.Collect(maps.Values(c.prunable))...)
	slices.Sort(unused)
	unused = slices.DeleteFunc(unused, func(name string) bool { return used[name] })
	return catalog.DeleteObjects(ctx, c.dst.Bucket, unused)
}

// usedObjects returns the names of the manifests and files that the given backups need.
func usedObjects(ctx context.Context, bkt objstore.Bucket, numbers []int) (map[string]bool, error) {
	used := map[string]bool{}
	listings := map[string]catalog.Listing{}
	for _, n := range numbers {
		s, err := Read(ctx, bkt, n)
		if err != nil {
			return nil, err
		}
		for tenant := range s.Tenants {
			l, err := s.load(ctx, bkt, tenant, listings[tenant])
			if err != nil {
				return nil, explainUnreadable(n, err)
			}
			if damage := cmp.Or(l.RawDamage, l.DownsampledDamage); damage != nil {
				return nil, explainUnreadable(n, damage)
			}
			listings[tenant] = l
			for _, m := range liveBlocks(l).whole() {
				for _, name := range m.Objects(tenant) {
					used[name] = true
				}
			}
		}
	}
	return used, nil
}

// explainUnreadable adds the remedy to an error from loading a backup.
func explainUnreadable(number int, err error) error {
	if !isCorrupt(err) || errors.Is(err, block.ErrUnsupportedVersion) {
		return fmt.Errorf("backup %d: %w", number, err)
	}
	return series.Errorf(series.Corrupt, `backup %d: %s; once there is a newer backup, delete this one with `+
		`"varve bucket backups DESTINATION --delete=%[1]d"`, number, withoutAdvice(err))
}

// withoutAdvice returns the message of err without that of catalog.ErrDamaged, which is meant for users of a server.
func withoutAdvice(err error) string {
	return strings.TrimSuffix(err.Error(), "; "+catalog.ErrDamaged.Error())
}
