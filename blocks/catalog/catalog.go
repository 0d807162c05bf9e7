package catalog

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"log/slog"
	"maps"
	mathrand "math/rand/v2"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/thanos-io/objstore"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"
	"golang.org/x/sync/singleflight"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// DefaultUndoWindow is how long an operation can be undone by default.
const DefaultUndoWindow = 7 * 24 * time.Hour

// Catalog reads and writes the catalogs of a bucket's tenants. It remembers the newest version that it has seen of
// each, and so notices a rollback. It is safe for concurrent use. Set its fields before the first call.
//
// A catalog is a log of commits, numbered from 1, and a Version is the state after one of them. Every
// checkpointInterval-th commit is a checkpoint, which also holds the whole state in Commit.Base. A rollback means that
// the log has lost commits. See docs/design/catalog.md.
type Catalog struct {
	Bucket objstore.Bucket
	// Dir, if set, keeps what has been seen across restarts. It is not written if DirReadOnly is set.
	Dir         string
	DirReadOnly bool
	// Writer describes who makes a commit.
	Writer func(context.Context) string
	// UndoWindow applies to the operations that this Catalog begins. Changing it does not affect earlier ones.
	UndoWindow time.Duration
	Now        func() time.Time
	Logger     *slog.Logger

	damage atomic.Int64 // See DamagedReads.
	saving sync.Mutex   // Guards the files in Dir.
	mu     sync.Mutex   // Guards known.
	known  map[string]*Version

	// committing has a channel for each tenant that lockCommits has locked. It is closed on unlocking.
	committing sync.Map
	// confirmed has the names for which isTenant has found objects. They stay tenants, as commits are never deleted.
	confirmed sync.Map

	// readingHistory bounds the memory of concurrent requests for logs, each of which decodes whole checkpoints.
	readingHistory *semaphore.Weighted

	// These limit the reads that Recheck makes for deleted tenants.
	rechecks  singleflight.Group
	rechecked sync.Map // The last recheck of each tenant.
}

// New returns a Catalog with default settings.
func New(bkt objstore.Bucket) *Catalog {
	return &Catalog{
		Bucket:         bkt,
		Writer:         func(context.Context) string { return "varve" },
		UndoWindow:     DefaultUndoWindow,
		Now:            time.Now,
		Logger:         slog.New(slog.DiscardHandler),
		known:          map[string]*Version{},
		readingHistory: semaphore.NewWeighted(1),
	}
}

// Tenants returns the sorted tenants that have objects in the bucket, or that have had a catalog according to Dir. It
// ignores stray files. If the bucket cannot be listed, it returns the tenants that it has found along with the error.
func (c *Catalog) Tenants(ctx context.Context) (tenants []string, err error) {
	entries, err := bucket.List(ctx, c.Bucket, block.RootPrefix+"/")
	tenants = make([]string, len(entries)) // A stray entry leaves an empty name, which is invalid.
	const concurrency = 32
	loop.All(concurrency, entries, func(i int, entry string) {
		if name := path.Base(entry); strings.HasSuffix(entry, "/") && c.isTenant(ctx, name) {
			tenants[i] = name
		}
	})

	files, dirErr := os.ReadDir(c.Dir)
	if !errors.Is(dirErr, os.ErrNotExist) {
		err = errors.Join(err, dirErr)
	}
	for _, f := range files {
		if name, ok := strings.CutSuffix(f.Name(), ".json"); ok && c.LastSeen(name).Number > 0 {
			tenants = append(tenants, name)
		}
	}
	tenants = slices.DeleteFunc(tenants, func(name string) bool { return tenant.Validate(name) != nil })
	slices.Sort(tenants)
	return slices.Compact(tenants), err
}

// isTenant reports whether a directory in block.RootPrefix has a catalog or blocks. Its name does not tell, because
// other programs leave directories such as ".Trashes", which is a valid name. An unreadable one counts as a tenant.
func (c *Catalog) isTenant(ctx context.Context, name string) bool {
	if _, ok := c.confirmed.Load(name); ok {
		return true
	}
	prefix := block.TenantPrefix(name) + "/"
	entries, err := bucket.List(bucket.WithoutCache(ctx), c.Bucket, prefix)
	if err != nil {
		return true
	}
	for _, entry := range entries {
		dir, isDir := strings.CutSuffix(strings.TrimPrefix(entry, prefix), "/")
		hasMetadata := slices.Contains([]string{logDir, block.RawDir, block.DownsampledDir, backupDir}, dir)
		if isDir && (hasMetadata || strings.HasPrefix(dir, block.FileDirPrefix)) {
			c.confirmed.Store(name, true)
			return true
		}
	}
	return false
}

// Read returns a tenant's newest version. The error wraps ErrDamaged if the catalog cannot be trusted.
func (c *Catalog) Read(ctx context.Context, tenant string) (*Version, error) {
	known := c.Known(tenant)
	if known == nil {
		return c.Reread(ctx, tenant)
	}
	// The listings below share one check of whether the listing cache is current.
	ctx = bucket.WithPass(ctx)
	last, err := c.lastCommit(ctx, tenant)
	if err != nil {
		c.countDamage(err)
		return nil, err
	}
	logHasShrunk := last < known.Number
	checkpointIsCloser := last > known.Number+checkpointInterval
	if logHasShrunk || checkpointIsCloser {
		return c.Reread(ctx, tenant)
	}

	commits, errs := ReadCommits(ctx, c.Bucket, tenant, known.Number+1, last)
	v, err := replay(tenant, known, commits, errs)
	if errors.Is(err, ErrDamaged) { // The catalog may have been rebuilt.
		return c.Reread(ctx, tenant)
	}
	if err != nil {
		return nil, err
	}
	return c.remember(tenant, v), nil
}

// Reread is like Read, but relies on no cache. It therefore fails whenever a restarted process would.
func (c *Catalog) Reread(ctx context.Context, tenant string) (_ *Version, err error) {
	defer func() { c.countDamage(err) }()
	// Get seen before listing the log. In the other order, a concurrent commit would look like a rollback.
	seen, err := c.lastSeen(tenant)
	if err != nil {
		return nil, err
	}
	last, err := c.lastCommit(bucket.WithoutCache(ctx), tenant)
	if err != nil {
		return nil, err
	}

	// The check for a rollback runs alongside the read, to save a round trip.
	var history errgroup.Group
	history.Go(func() error { return c.checkHistory(ctx, tenant, seen, last) })
	v, err := ReadVersion(ctx, c.Bucket, tenant, last)
	historyErr := history.Wait()
	if err != nil {
		return nil, err
	}
	if historyErr != nil && !v.overrides(seen) {
		return nil, historyErr
	}
	return c.remember(tenant, v), nil
}

// DamagedReads returns the number of reads that have failed with ErrDamaged.
func (c *Catalog) DamagedReads() int64 { return c.damage.Load() }

func (c *Catalog) countDamage(err error) {
	if errors.Is(err, ErrDamaged) {
		c.damage.Add(1)
	}
}

// lastCommit is like LastCommit, but tells a missing catalog from a new tenant: the first commit precedes all
// manifests.
func (c *Catalog) lastCommit(ctx context.Context, tenant string) (int64, error) {
	last, err := LastCommit(ctx, c.Bucket, tenant)
	if err != nil || last > 0 {
		return last, err
	}
	dirs, err := bucket.List(ctx, c.Bucket, block.TenantPrefix(tenant)+"/")
	hasManifests := func(dir string) bool {
		return path.Base(dir) == block.RawDir || path.Base(dir) == block.DownsampledDir
	}
	if !slices.ContainsFunc(dirs, hasManifests) {
		return 0, err
	}

	// The tenant may have been created between the two listings.
	last, err = LastCommit(bucket.WithoutCache(ctx), c.Bucket, tenant)
	if err != nil {
		return 0, err
	}
	if last == 0 {
		return 0, damaged(tenant, "is missing: %s/ is empty, although the tenant has blocks", LogPrefix(tenant))
	}
	return last, nil
}

// checkHistory fails unless a log that ends at last still has the commit of a version that was seen earlier.
func (c *Catalog) checkHistory(ctx context.Context, tenant string, seen *Version, last int64) error {
	if seen.Number == 0 {
		return nil
	}
	if last < seen.Number {
		return damaged(tenant, "was rolled back: commits %d to %d are missing from %s/",
			last+1, seen.Number, LogPrefix(tenant))
	}
	commit, err := ReadCommit(ctx, c.Bucket, tenant, seen.Number)
	if err != nil {
		return err
	}
	if commit.ID != seen.ID {
		return damaged(tenant, "was rolled back: another commit has taken the place of commit %d", seen.Number)
	}
	return nil
}

// CheckUnknown fails if a manifest that v does not know proves a rollback. It needs no memory of earlier versions.
func (c *Catalog) CheckUnknown(ctx context.Context, tenant string, v *Version, m *block.Manifest) error {
	// m.After is the last commit that the manifest's publisher had seen, so the log must still have it.
	seen := &Version{Epoch: m.After.Epoch, Number: m.After.Number, ID: m.After.ID}
	if v.overrides(seen) {
		return nil
	}
	last, err := LastCommit(bucket.WithoutCache(ctx), c.Bucket, tenant)
	if err != nil {
		return err
	}
	return c.checkHistory(ctx, tenant, seen, last)
}

// Edit returns the commit to make on top of a version, or nil if there is nothing to do. It may be called several
// times, and must not itself commit. A commit begins at most one operation.
type Edit func(*Version) (*Commit, error)

// Because returns the Edit that only gives a reason, for use with Publish.
func Because(kind Kind, reason string) Edit {
	return func(*Version) (*Commit, error) { return &Commit{Kind: kind, Reason: reason}, nil }
}

// Update commits an edit to the newest version and returns the result. It tries again as long as other writers come
// first. After an error of the bucket, the commit may or may not have been made.
func (c *Catalog) Update(ctx context.Context, tenant string, edit Edit) (*Version, error) {
	unlock, err := c.lockCommits(ctx, tenant)
	if err != nil {
		return nil, err
	}
	defer unlock()

	for attempt := 0; ; attempt++ {
		start := time.Now()
		v, err := c.readForUpdate(ctx, tenant)
		if err != nil {
			return nil, err
		}
		readTime := min(time.Since(start), time.Second)
		// A request of a deleted tenant may commit nothing (see AsTenant). For other writers, admit only keeps new data
		// out.
		if actsAsTenant(ctx) && v.Deleted() {
			return nil, v.CheckOpen(tenant)
		}

		commit, err := edit(v)
		if commit == nil || err != nil {
			return v, err
		}
		if err := v.admit(tenant, commit); err != nil {
			return nil, err
		}
		next, err := c.append(ctx, tenant, v, *commit)
		if !errors.Is(err, ErrConflict) {
			return next, err
		}

		// An attempt takes about as long as its read, so this spreads dozens of writers out on any store.
		maxBackoff := loop.Backoff(readTime, 32*readTime, attempt)
		if err := loop.Sleep(ctx, mathrand.N(maxBackoff+1)); err != nil {
			return nil, err
		}
	}
}

// lockCommits waits for the tenant's other writers in this process. They then never race each other, which saves
// retries, and keeps a single process safe even if its store stops honoring conditions between two probes.
func (c *Catalog) lockCommits(ctx context.Context, tenant string) (unlock func(), _ error) {
	unlocked := make(chan struct{})
	for {
		other, isLocked := c.committing.LoadOrStore(tenant, unlocked)
		if !isLocked {
			return func() {
				c.committing.Delete(tenant)
				close(unlocked)
			}, nil
		}
		if err := loop.Receive(ctx, other.(chan struct{})); err != nil {
			return nil, err
		}
	}
}

// readForUpdate is like Read, but also notices if another commit has replaced the last known one. Read does not fetch
// a commit whose number it knows.
func (c *Catalog) readForUpdate(ctx context.Context, tenant string) (*Version, error) {
	known := c.Known(tenant)
	v, err := c.Read(bucket.WithoutCache(ctx), tenant)
	if err != nil {
		return nil, err
	}
	// If Read has found further commits, replay has already checked that they descend from known.
	if v == known && c.checkHistory(ctx, tenant, v, v.Number) != nil {
		return c.Reread(ctx, tenant)
	}
	return v, nil
}

// Reset declares that a tenant's state is base, whatever the log says, which must end at the commit last. It starts a
// new epoch, so that processes accept the result even if they have seen later commits. It returns ErrConflict if the
// log has grown. The IDs of operations stay unique, and all ages start again.
//
// The commit is a catalog checkpoint, so it can be read without any earlier one.
func (c *Catalog) Reset(
	ctx context.Context, tenant string, last int64, base Version, kind Kind, reason string,
) (*Version, error) {
	unlock, err := c.lockCommits(ctx, tenant)
	if err != nil {
		return nil, err
	}
	defer unlock()

	// The clock keeps the epoch above those that other processes have seen, but that were lost with the log.
	base.Epoch = max(c.Now().UnixMilli(), base.Epoch+1, c.LastSeen(tenant).Epoch+1)
	base.Ages = nil
	base.Number = max(last, base.Number)
	base.Swept = base.Number + 1 // Makes a concurrent Add check its files again.
	return c.append(ctx, tenant, &Version{Number: base.Number}, Commit{Kind: kind, Reason: reason, Base: &base})
}

// append writes the commit that follows v. The caller must have called lockCommits.
func (c *Catalog) append(ctx context.Context, tenant string, v *Version, commit Commit) (*Version, error) {
	commit.Format = logFormat
	commit.Number = v.Number + 1
	commit.Parent = v.ID
	commit.ID = c.newID()
	commit.Time = c.Now().UTC().Truncate(time.Millisecond)
	commit.Writer = c.Writer(ctx)
	if commit.Number%checkpointInterval == 0 && commit.Base == nil {
		commit.Base = v
	}

	// The caller's operations must stay as they are, because a retry gets another number.
	commit.Operations = slices.Clone(commit.Operations)
	for i := range commit.Operations {
		op := &commit.Operations[i]
		// A new operation has ID 0, and takes the number of this commit. A Since of 0 starts the undo window here.
		op.ID = cmp.Or(op.ID, commit.Number)
		if op.Since == 0 {
			op.Since = commit.Number
			op.Window = c.UndoWindow
			op.Time = commit.Time
			op.Writer = commit.Writer
		}
		if commit.Kind == KindErase && op.State == block.TombstoneFinal {
			op.WindowEnded = commit.Time
		}
	}

	if err := writeCommit(ctx, c.Bucket, tenant, &commit); err != nil {
		return nil, err
	}
	return c.remember(tenant, v.Apply(&commit)), nil
}

func (c *Catalog) newID() ulid.ULID {
	return ulid.MustNew(uint64(max(0, c.Now().UnixMilli())), rand.Reader)
}

// Known returns the newest version that this process has read or written, or nil. It does no I/O.
func (c *Catalog) Known(tenant string) *Version {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.known[tenant]
}

// lastSeen is like LastSeen, but fails if the copy is unreadable, because a rollback would then go unnoticed.
func (c *Catalog) lastSeen(tenant string) (*Version, error) {
	if v := c.Known(tenant); v != nil {
		return v, nil
	}
	v := &Version{}
	if c.Dir == "" {
		return v, nil
	}
	path := filepath.Join(c.Dir, tenant+".json")
	exists, err := disk.ReadJSON(path, v)
	if !exists {
		return v, nil
	}
	if err == nil {
		err = v.validate(tenant)
	}
	if err != nil {
		// Queries would take Unavailable for an outage of the bucket, and go on without the tombstones.
		return &Version{}, series.Errorf(series.Corrupt,
			"read the last commit seen of tenant %s: %v; unless the bucket may have been rolled back, delete %s",
			tenant, err, path)
	}
	return v, nil
}

// LastSeen is like Known, but falls back to the copy in Dir, and then to the empty version. The copy has only the
// position in the log and the operations with tombstones. If it is unreadable, Read reports that.
func (c *Catalog) LastSeen(tenant string) *Version {
	v, _ := c.lastSeen(tenant)
	return v
}

// After reports whether v is newer than o.
func (v *Version) After(o *Version) bool {
	if v.Epoch != o.Epoch {
		return v.Epoch > o.Epoch
	}
	return v.Number > o.Number
}

// overrides reports whether v may take the place of a version that its log lacks. An operator has accepted what a
// rebuild loses, but a backup stands only for the commits that it has copied.
func (v *Version) overrides(seen *Version) bool {
	// Only Reset, which raises the epoch, may legitimately drop commits.
	if v.Epoch <= seen.Epoch {
		return false
	}
	isBackup := v.CopyOf.Number != 0
	if !isBackup {
		return true
	}
	copied := &Version{Epoch: v.CopyOf.Epoch, Number: v.CopyOf.Number}
	return !seen.After(copied)
}

// maxKnownTenants bounds the memory that requests for nonexistent tenants can take.
const maxKnownTenants = 100_000

// remember records v unless a newer version is known, and returns v.
func (c *Catalog) remember(tenant string, v *Version) *Version {
	c.mu.Lock()
	if len(c.known) >= maxKnownTenants {
		maps.DeleteFunc(c.known, func(_ string, v *Version) bool { return v.Number == 0 })
	}
	isNew := c.known[tenant] == nil || v.After(c.known[tenant])
	if isNew {
		c.known[tenant] = v
	}
	c.mu.Unlock()

	savesToDir := c.Dir != "" && !c.DirReadOnly
	if isNew && v.Number > 0 && savesToDir {
		// A full disk must not stop the uploads that would free it.
		if err := c.save(tenant); err != nil {
			c.Logger.Warn("failed to save the last commit, a rollback may go unnoticed", "tenant", tenant, "err", err)
		}
	}
	return v
}

// save writes the copy that LastSeen reads. It gets the version under the lock, so that concurrent calls cannot
// overwrite a newer copy with an older one.
func (c *Catalog) save(tenant string) error {
	c.saving.Lock()
	defer c.saving.Unlock()
	v := c.Known(tenant)
	data, err := json.Marshal(Version{Number: v.Number, ID: v.ID, Epoch: v.Epoch, Operations: v.withTombstones()})
	if err != nil {
		return err
	}
	if err := os.MkdirAll(c.Dir, 0o777); err != nil {
		return err
	}
	return disk.WriteFile(filepath.Join(c.Dir, tenant+".json"), data)
}
