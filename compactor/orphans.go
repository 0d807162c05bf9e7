package compactor

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/series"
)

// An orphan is an object that Varve has uploaded but that no commit has added to the catalog, for example because the
// uploader crashed. A running upload looks the same, so an object counts as an orphan only after uploadTimeout, and is
// deleted only after an undo window. Staged parts (see task.go) need no undo window, as they can be written again.

// scanPause is the time between two listings of a tenant for each thousand of its objects, which take one request.
const scanPause = 10 * time.Second

// findOrphans compares the catalog with the objects in the bucket. It repairs manifests, notes missing files, and
// starts the undo window of what uploads have abandoned.
func (c *Compactor) findOrphans(ctx context.Context, t *tenantView) (*catalog.Commit, error) {
	if c.opts.Uptime() < t.state.nextScan {
		return nil, nil
	}
	found, err := c.scanObjects(ctx, t.name, t.state.All())
	if err != nil {
		return nil, err
	}
	live := slices.DeleteFunc(t.state.Live(), c.isCorrupt)
	c.markBlocksWithMissingFiles(t, live, found.referenced)
	if err := c.repairManifests(ctx, live, found.referenced); err != nil {
		return nil, err
	}
	objects := found.unreferenced
	if err := c.dropReferenced(ctx, t, objects); err != nil {
		return nil, err
	}
	if err := c.checkUnknownManifests(ctx, t, objects); err != nil {
		return nil, err
	}
	t.state.nextScan = c.opts.Uptime() + time.Duration(found.total/1000)*scanPause

	op := catalog.Operation{Kind: catalog.KindOrphans}
	for _, name := range c.abandoned(t, objects) {
		if isStagedPart(t.name, name) {
			if err := bucket.Delete(ctx, c.opts.Bucket, name); err != nil {
				return nil, err
			}
			continue
		}
		attrs, _ := c.opts.Bucket.Attributes(ctx, name) // The size is only for display.
		op.Objects = append(op.Objects, name)
		op.Bytes += attrs.Size
	}
	if len(op.Objects) == 0 {
		return nil, nil
	}
	op.Reason = cliutil.Plural(len(op.Objects), "object") + " that no commit has added"
	return catalog.Begin(op), nil
}

// objectCounts has a counter for each object of some blocks. A tenant can have millions, so the keys are relative to
// its prefix, which lets them share their text with the manifests.
type objectCounts struct {
	prefix string
	// Assigning to an entry of a map replaces its key, here with a second copy of the text. The map thus holds indexes.
	indexes map[string]int
	counts  []int32
}

func newObjectCounts(tenant string, blocks []*block.Manifest) objectCounts {
	o := objectCounts{prefix: block.TenantPrefix(tenant) + "/", indexes: map[string]int{}}
	include := func(key string) {
		if _, ok := o.indexes[key]; !ok {
			o.indexes[key] = len(o.indexes)
		}
	}
	for _, m := range blocks {
		include(strings.TrimPrefix(m.Name(), o.prefix))
		if m.Err() != nil { // Its files are unknown; see block.MayBelongToCorrupt.
			continue
		}
		for _, f := range m.AllFiles() {
			include(f.Name)
		}
	}
	o.counts = make([]int32, len(o.indexes))
	return o
}

// counter returns the counter of an object, or nil if the object belongs to none of the blocks.
func (o objectCounts) counter(object string) *int32 {
	i, ok := o.indexes[strings.TrimPrefix(object, o.prefix)]
	if !ok {
		return nil
	}
	return &o.counts[i]
}

// objectScan is the result of comparing a tenant's objects with its blocks. The backup of a manifest counts as a second
// object with the manifest's name.
type objectScan struct {
	total        int
	referenced   objectCounts         // How often each object of the blocks was listed. A missing one has 0.
	unreferenced map[string]time.Time // The modification times of the other objects that an upload has written.
}

// scanObjects lists all objects of a tenant. It compares their names as they arrive, and keeps only unreferenced ones.
func (c *Compactor) scanObjects(ctx context.Context, tenant string, blocks []*block.Manifest) (objectScan, error) {
	referenced := newObjectCounts(tenant, blocks)
	found := objectScan{referenced: referenced, unreferenced: map[string]time.Time{}}
	compare := func(o objstore.IterObjectAttributes) error {
		found.total++
		name := o.Name
		if manifest, ok := catalog.BackupOf(tenant, name); ok {
			name = manifest
		}
		if n := referenced.counter(name); n != nil {
			*n++
			return nil
		}
		modified, _ := o.LastModified()
		isUploaded := !strings.HasSuffix(name, "/") && uploadOf(tenant, name) != ""
		if isUploaded && !modified.Before(found.unreferenced[name]) {
			found.unreferenced[name] = modified
		}
		return nil
	}
	dir := block.TenantPrefix(tenant) + "/"
	err := c.opts.Bucket.IterWithAttributes(ctx, dir, compare, objstore.WithRecursiveIter(), objstore.WithUpdatedAt())
	if err != nil {
		return objectScan{}, fmt.Errorf("list objects of tenant %s: %w", tenant, err)
	}
	return found, nil
}

// markBlocksWithMissingFiles marks blocks as corrupt if any of their files was not listed. A block is intact without
// its projection, so a block that lacks nothing else is marked only if it can be rebuilt.
func (c *Compactor) markBlocksWithMissingFiles(t *tenantView, kept []*block.Manifest, listed objectCounts) {
	exists := func(name string) bool { return *listed.counter(name) > 0 }
	isRequired := func(name string) bool { return path.Ext(name) != block.ProjectionExt }
	for _, m := range kept {
		missing := slices.DeleteFunc(m.Objects(t.name), exists)
		if i := slices.IndexFunc(missing, isRequired); i >= 0 {
			c.opts.Logger.Error("block file is missing, treating block as corrupt", "tenant", t.name, "file", missing[i])
			c.markCorrupt(m)
		} else if len(missing) > 0 && t.periods.Of(m).CanRebuild(m) {
			c.opts.Logger.Warn("projection is missing, downsampling its day again", "tenant", t.name, "file", missing[0])
			c.markCorrupt(m)
		}
	}
}

// repairManifests rewrites the manifests that are corrupt or missing, or whose backup is missing.
func (c *Compactor) repairManifests(ctx context.Context, live []*block.Manifest, listed objectCounts) error {
	damaged := map[string]bool{}
	for _, m := range live {
		hasLostOneCopy := *listed.counter(m.Name()) == 1 // With both gone, there is nothing to repair from.
		if hasLostOneCopy || m.WholeBlock().Damage != nil {
			damaged[m.Name()] = true
		}
	}
	for name := range damaged {
		if err := catalog.RepairManifest(ctx, c.opts.Bucket, name); err != nil {
			return fmt.Errorf("repair manifest: %w", err)
		}
		c.opts.Logger.Warn("restored a manifest or its backup", "manifest", name)
	}
	return nil
}

// dropReferenced takes objects that no block lists. It leaves only those that no corrupt block may have, and that
// neither the catalog nor a job knows.
func (c *Compactor) dropReferenced(ctx context.Context, t *tenantView, objects map[string]time.Time) error {
	known := slices.Clone(t.version.Garbage)
	for _, op := range t.version.Active(catalog.KindOrphans) {
		known = append(known, op.Objects...)
	}
	// A staged part keeps its files. The parts of a job that this compactor has planned stay however long it takes.
	blocks := slices.DeleteFunc(t.state.All(), func(m *block.Manifest) bool { return m.Err() == nil })
	for name := range objects {
		if !isStagedPart(t.name, name) {
			continue
		}
		part, err := readPart(ctx, c.opts.Bucket, name)
		if err != nil {
			return err
		}
		// The part is gone or corrupt.
		if part == nil {
			continue
		}
		blocks = append(blocks, part)
		if t.state.stagingDirs[path.Dir(name)] {
			known = append(known, name)
		}
	}
	for _, name := range known {
		delete(objects, name)
	}
	isUsed := usedBy(t.name, blocks)
	maps.DeleteFunc(objects, func(name string, _ time.Time) bool { return isUsed(name) })
	return nil
}

// checkUnknownManifests returns an error if an unreferenced manifest shows that the catalog was rolled back. It needs
// no local state, so it works even if the compactor has lost its disk.
// Each manifest names the last commit that its publisher had seen, which the log must therefore contain.
func (c *Compactor) checkUnknownManifests(ctx context.Context, t *tenantView, unreferenced map[string]time.Time) error {
	for name := range unreferenced {
		if !block.IsManifest(name) {
			continue
		}
		m, err := catalog.ReadManifest(ctx, c.opts.Bucket, name)
		if series.KindOf(err) == series.Corrupt && !errors.Is(err, block.ErrUnsupportedVersion) {
			continue
		}
		if err != nil {
			return err
		}
		if err := c.opts.Catalog.CheckUnknown(ctx, t.name, t.version, m); err != nil {
			return err
		}
	}
	return nil
}

// sighting tracks an object that nothing refers to.
type sighting struct {
	since    time.Duration // The uptime at which it was first seen.
	modified time.Time     // By the bucket's clock. It changes if the object is uploaded again.
}

// uploadTimeout is how long an upload may go without a new object before it counts as abandoned. It only keeps running
// uploads out of the log: one that takes longer still succeeds within the undo window, and fails safely after it.
const uploadTimeout = 2 * time.Hour

// abandoned returns those of the unreferenced objects whose upload has timed out.
func (c *Compactor) abandoned(t *tenantView, unreferenced map[string]time.Time) []string {
	sightings := map[string]sighting{}
	now := c.opts.Uptime()
	running := map[string]bool{}
	for name, modified := range unreferenced {
		s, ok := t.state.unreferenced[name]
		if !ok || !s.modified.Equal(modified) {
			s = sighting{since: now, modified: modified}
		}
		sightings[name] = s
		if now-s.since <= uploadTimeout {
			running[uploadOf(t.name, name)] = true
		}
	}
	t.state.unreferenced = sightings
	isRunning := func(name string) bool { return running[uploadOf(t.name, name)] }
	return slices.DeleteFunc(slices.Sorted(maps.Keys(sightings)), isRunning)
}

func isStagedPart(tenant, object string) bool {
	return strings.HasPrefix(object, stagingPrefix(tenant)+"/")
}

// uploadOf returns what an object has in common with the others of its upload, or "" if no upload has written it.
func uploadOf(tenant, object string) string {
	dir, _ := path.Split(strings.TrimPrefix(object, block.TenantPrefix(tenant)+"/"))
	id, isFile := block.UploadID(object)
	switch {
	case isStagedPart(tenant, object):
		return dir
	case isFile && strings.HasPrefix(dir, block.FileDirPrefix):
		return id
	case block.IsManifest(object):
		return object
	case strings.HasPrefix(path.Base(object), bucket.TempPrefix):
		return object
	}
	return ""
}
