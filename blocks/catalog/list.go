package catalog

import (
	"context"
	"errors"
	"slices"
	"sync"

	"github.com/thanos-io/objstore"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
)

// maxConcurrentReads limits parallel requests for manifests, and so the memory for those that await decoding.
const maxConcurrentReads = 32

// Listing is a version with the manifests of its blocks. Lists are sorted by block.Sort, and otherwise newest first.
// Monthly blocks are split into days, and the tombstones are attached.
type Listing struct {
	Version          *Version
	Raw, Downsampled []*block.Manifest // The live blocks, except the disposable ones.
	// Disposable are the live copies of two-hour ranges, which speed up queries until their day is compacted. They are
	// listed apart, so that nothing mistakes them for data: they never replace a received block, feed a merge, prove an
	// upload or enter a backup, and losing one loses nothing.
	Disposable []*block.Manifest
	// Retired blocks are no longer live, but keep their files for running queries, and in case a successor is corrupt.
	Retired    []*block.Manifest
	Tombstones []*block.Tombstone // The active ones, followed by those of replacements.
	// RawDamage and DownsampledDamage are series.Corrupt errors or nil. The lists are complete nevertheless: a missing or
	// corrupt manifest is read from its backup, or else appears as a placeholder with a non-nil Err.
	RawDamage, DownsampledDamage error

	partial bool            // Some blocks of Version are left out.
	covered block.TimeRange // If partial, the time in which none are.
}

// Covers reports whether the listing has all blocks that overlap tr. Elsewhere, a lack of blocks means nothing.
func (l Listing) Covers(tr block.TimeRange) bool { return !l.partial || l.covered.Contains(tr) }

// Load returns the listing of a tenant's newest version. It does not download the manifests in known again. After an
// error, the result is incomplete, and good only as known for the next call.
func (c *Catalog) Load(ctx context.Context, tenant string, known Listing) (Listing, error) {
	return c.load(ctx, tenant, known, func(v *Version) selection { return v.selectRange(block.AllTime()) })
}

// LoadRange is like Load for the blocks that overlap tr. They do not suffice for Listing.Periods; see LoadPeriods.
func (c *Catalog) LoadRange(ctx context.Context, tenant string, tr block.TimeRange) (Listing, error) {
	return c.load(ctx, tenant, Listing{}, func(v *Version) selection { return v.selectRange(tr) })
}

// LoadPeriods is like Load for the blocks that decide the state of the periods that overlap tr.
func (c *Catalog) LoadPeriods(ctx context.Context, tenant string, tr block.TimeRange, known Listing) (Listing, error) {
	return c.load(ctx, tenant, known, func(v *Version) selection { return v.selectPeriods(tr) })
}

func (c *Catalog) load(ctx context.Context, tenant string, l Listing, sel func(*Version) selection) (Listing, error) {
	const maxRetries = 3
	v, err := c.Read(ctx, tenant)
	if err != nil {
		return l, err
	}
	for retries := 0; ; retries++ {
		l, err = v.load(ctx, readFrom(c.Bucket), sel(v), l)
		if err != nil {
			return l, err
		}
		isIntact := l.RawDamage == nil && l.DownsampledDamage == nil
		if isIntact || retries == maxRetries {
			return l, nil
		}

		// After a long pause, a manifest may be missing only because the version is old.
		v, err = c.Read(bucket.WithoutCache(ctx), tenant)
		if err != nil {
			return l, err
		}
		if v.ID == l.Version.ID {
			return l, nil // The damage is real.
		}
	}
}

// LoadVersion is like Catalog.Load for a given version.
func LoadVersion(ctx context.Context, bkt objstore.BucketReader, v *Version, known Listing) (Listing, error) {
	return v.load(ctx, readFrom(bkt), v.selectRange(block.AllTime()), known)
}

// ReadFunc returns the manifest with the given object name, as ReadManifest does. It is called concurrently.
type ReadFunc func(ctx context.Context, name string) (*block.Manifest, error)

func readFrom(bkt objstore.BucketReader) ReadFunc {
	return func(ctx context.Context, name string) (*block.Manifest, error) { return ReadManifest(ctx, bkt, name) }
}

// LoadPeriods is like Catalog.LoadPeriods for v. It calls read once for each manifest that known lacks.
func (v *Version) LoadPeriods(ctx context.Context, read ReadFunc, tr block.TimeRange, known Listing) (Listing, error) {
	return v.load(ctx, read, v.selectPeriods(tr), known)
}

func (v *Version) load(ctx context.Context, read ReadFunc, sel selection, known Listing) (Listing, error) {
	tombstones, err := v.Tombstones()
	if err != nil {
		return known, err
	}
	live := setOf(sel.live)
	refs := slices.Concat(sel.live, sel.retired)

	// Even after an error, the listing gets the manifests that were read, so that a retry need not fetch them again.
	blocks, readErr := readBlocks(ctx, read, refs, known.All())
	l := Listing{Version: v, Tombstones: tombstones, partial: sel.covered != block.AllTime(), covered: sel.covered}
	// Newest first. block.Sort is stable, and of two equal blocks the first is used, so a rewritten one wins.
	for _, ref := range slices.Backward(refs) {
		switch m := blocks[ref]; {
		case m == nil: // See readErr.
		case !live[ref]:
			l.Retired = append(l.Retired, m)
		case m.Disposable:
			l.Disposable = append(l.Disposable, m)
		case ref.Resolution == 0:
			l.Raw = append(l.Raw, m)
		default:
			l.Downsampled = append(l.Downsampled, m)
		}
	}

	l.RawDamage = damageOf(l.Raw)
	l.DownsampledDamage = damageOf(l.Downsampled)
	// A block of recomputed rule results has a replacement, which acts as a tombstone for the earlier results.
	for _, r := range block.Replacements(l.Raw...) {
		l.Tombstones = append(l.Tombstones, r.Tombstone())
	}
	block.Sort(l.Raw)
	block.Sort(l.Downsampled)
	block.Sort(l.Disposable)
	block.Sort(l.Retired)
	return l.WithTombstones(l.Tombstones), readErr
}

// readBlocks returns the manifests of refs. After an error, it returns those that it could read.
func readBlocks(
	ctx context.Context, read ReadFunc, refs []Ref, known []*block.Manifest,
) (map[Ref]*block.Manifest, error) {
	blocks := map[Ref]*block.Manifest{}
	for _, m := range known {
		// Placeholders and manifests that came from their backup are read again, in case they have been repaired.
		if m.Err() == nil && m.WholeBlock().Damage == nil {
			blocks[RefOf(m)] = m
		}
	}
	unknown := map[string][]Ref{} // By manifest name, which the days of a monthly block share.
	for _, ref := range refs {
		if blocks[ref] == nil {
			unknown[ref.Manifest] = append(unknown[ref.Manifest], ref)
		}
	}

	var mu sync.Mutex
	var group errgroup.Group // No shared context: one failure must not cancel the other reads.
	group.SetLimit(maxConcurrentReads)
	for name, refs := range unknown {
		group.Go(func() error {
			m, err := read(ctx, name)
			if err != nil && series.KindOf(err) != series.Corrupt {
				return err
			}
			mu.Lock()
			defer mu.Unlock()
			cause := err // Why a ref is left without a manifest.
			if err == nil {
				for _, day := range m.SplitDays() {
					blocks[RefOf(day)] = day
				}
				cause = series.Errorf(series.Corrupt, "manifest %s does not match the catalog", name)
			}
			for _, ref := range refs {
				if blocks[ref] == nil {
					blocks[ref] = block.CorruptManifest(name, ref.TimeRange(), ref.Resolution, cause)
				}
			}
			return nil
		})
	}
	return blocks, group.Wait()
}

func damageOf(blocks []*block.Manifest) error {
	var errs []error
	for _, m := range blocks {
		err := m.Err()
		if err == nil {
			err = m.WholeBlock().Damage
		}
		if err != nil && !slices.Contains(errs, err) { // The days of a monthly block share one error.
			errs = append(errs, err)
		}
	}
	return errors.Join(errs...)
}

// Live returns the live blocks of all kinds.
func (l Listing) Live() []*block.Manifest { return slices.Concat(l.Raw, l.Downsampled, l.Disposable) }

// All returns the live blocks, followed by the retired ones.
func (l Listing) All() []*block.Manifest { return append(l.Live(), l.Retired...) }

// CheckVersion returns an error if a newer release has written any of the blocks, or if the listing lacks some and so
// cannot tell. The tenant must then not be modified.
func (l Listing) CheckVersion() error {
	if l.partial {
		return errors.New("the listing has only some of the tenant's blocks")
	}
	if err := errors.Join(l.RawDamage, l.DownsampledDamage); errors.Is(err, block.ErrUnsupportedVersion) {
		return err
	}
	return nil
}

// WithTombstones returns l with only the given tombstones attached to its blocks.
func (l Listing) WithTombstones(tombstones []*block.Tombstone) Listing {
	l.Raw = block.AttachTombstones(l.Raw, tombstones)
	l.Downsampled = block.AttachTombstones(l.Downsampled, tombstones)
	l.Disposable = block.AttachTombstones(l.Disposable, tombstones)
	l.Retired = block.AttachTombstones(l.Retired, tombstones)
	return l
}

// WithoutDroppedReplicas returns l as it will be once the operations of KindDeduplication have retired their targets.
//
// A target has the series of each HA replica. It stays if its deduplicated copy is gone, or its samples would be lost.
func (l Listing) WithoutDroppedReplicas() Listing {
	targets := Targets(l.Version.Active(KindDeduplication))
	raw := l.Raw
	l.Raw = nil
	l.Retired = slices.Clone(l.Retired)
	for _, m := range raw {
		isCopy := func(o *block.Manifest) bool { return o != m && o.Supersedes(m) }
		if _, ok := targets[RefOf(m)]; ok && slices.ContainsFunc(raw, isCopy) {
			l.Retired = append(l.Retired, m)
		} else {
			l.Raw = append(l.Raw, m)
		}
	}
	return l
}

// SplitUndoable separates the blocks of the rule backfills that can still be undone from the others.
func (v *Version) SplitUndoable(blocks []*block.Manifest) (undoable, others []*block.Manifest) {
	targets := Targets(v.Select(KindRuleBackfill, block.TombstonePending))
	for _, m := range blocks {
		if _, ok := targets[RefOf(m)]; ok {
			undoable = append(undoable, m)
		} else {
			others = append(others, m)
		}
	}
	return undoable, others
}
