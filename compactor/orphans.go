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
	objects, copies, err := c.listObjects(ctx, t.name)
	if err != nil {
		return nil, err
	}
	live := slices.DeleteFunc(t.state.Live(), c.isCorrupt)
	c.markBlocksWithMissingFiles(t, live, objects)
	if err := c.repairManifests(ctx, live, copies); err != nil {
		return nil, err
	}
	if err := c.dropReferenced(ctx, t, objects); err != nil {
		return nil, err
	}
	if err := c.checkUnknownManifests(ctx, t, objects); err != nil {
		return nil, err
	}
	// Unlike objects, copies still has every listed name.
	t.state.nextScan = c.opts.Uptime() + time.Duration(len(copies)/1000)*scanPause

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

// listObjects returns the modification times of a tenant's objects, by name. A manifest and its backup share an entry,
// and copies counts how many of the two exist.
func (c *Compactor) listObjects(
	ctx context.Context, tenant string,
) (objects map[string]time.Time, copies map[string]int, err error) {
	objects = map[string]time.Time{}
	copies = map[string]int{}
	dir := block.TenantPrefix(tenant) + "/"
	err = c.opts.Bucket.IterWithAttributes(ctx, dir, func(o objstore.IterObjectAttributes) error {
		name := o.Name
		if manifest, ok := catalog.BackupOf(tenant, name); ok {
			name = manifest
		}
		modified, _ := o.LastModified()
		isDir := strings.HasSuffix(name, "/")
		if !isDir && !modified.Before(objects[name]) {
			objects[name] = modified
		}
		copies[name]++
		return nil
	}, objstore.WithRecursiveIter(), objstore.WithUpdatedAt())
	if err != nil {
		return nil, nil, fmt.Errorf("list objects of tenant %s: %w", tenant, err)
	}
	return objects, copies, nil
}

// markBlocksWithMissingFiles marks blocks as corrupt if any of their files is absent from objects. A block is intact
// without its projection, so a block that lacks nothing else is marked only if it can be rebuilt.
func (c *Compactor) markBlocksWithMissingFiles(t *tenantView, kept []*block.Manifest, objects map[string]time.Time) {
	exists := func(name string) bool { _, ok := objects[name]; return ok }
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
func (c *Compactor) repairManifests(ctx context.Context, live []*block.Manifest, copies map[string]int) error {
	damaged := map[string]bool{}
	for _, m := range live {
		hasLostOneCopy := copies[m.Name()] == 1 // With both gone, there is nothing to repair from.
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

// dropReferenced leaves in objects only those that Varve has written, and that neither the catalog nor a job knows.
func (c *Compactor) dropReferenced(ctx context.Context, t *tenantView, objects map[string]time.Time) error {
	known := slices.Clone(t.version.Garbage)
	for _, op := range t.version.Active(catalog.KindOrphans) {
		known = append(known, op.Objects...)
	}
	// A staged part keeps its files. The parts of a job that this compactor has planned stay however long it takes.
	blocks := t.state.All()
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
	maps.DeleteFunc(objects, func(name string, _ time.Time) bool { return isUsed(name) || uploadOf(t.name, name) == "" })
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
