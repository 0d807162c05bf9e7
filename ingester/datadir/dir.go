// Package datadir manages the directory of an ingester and those of its tenants. It knows what the directories must
// hold, and reports what is lost.
//
// In this package, the inventory is always the disk inventory: the ingester's list of the files that it must have.
package datadir

import (
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"github.com/prometheus/prometheus/tsdb/fileutil"

	"github.com/varvedb/varve/ingester/clock"
	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// Options configures a Dir. All fields are required.
type Options struct {
	Path       string
	MinFree    int64 // In bytes. Below that, the directory counts as not writable.
	FreeDisk   func(dir string) (int64, error)
	Now        func() time.Time
	OnDataLoss func(series.LostRange) error // Called before the evidence of a loss is repaired.
	Shutdown   func()                       // Called once, by Fail.
	Logger     *slog.Logger
	Registerer prometheus.Registerer
}

// Dir is the ingester's directory. It is safe for concurrent use, once it is locked.
type Dir struct {
	opts      Options
	inventory inventory
	eraseMu   sync.Mutex // Guards erasedDir.

	lock     fileutil.Releaser // Nil unless this process holds the lock.
	lockInfo os.FileInfo       // Identifies the locked file, to detect its deletion.

	freeBytes atomic.Int64
	spaceErr  atomic.Pointer[error] // Why the disk is not writable, or nil.
	failure   atomic.Pointer[error] // Set by Fail.

	quarantined    prometheus.Counter
	walCorruptions *prometheus.CounterVec
	walLostBytes   *prometheus.CounterVec
}

// New returns a directory without touching it.
func New(opts Options) *Dir {
	factory := promauto.With(opts.Registerer)
	d := &Dir{
		opts:      opts,
		inventory: inventory{tenants: map[string]TenantInventory{}},
		quarantined: factory.NewCounter(prometheus.CounterOpts{
			Name: "varve_ingester_quarantined_total",
			Help: "Total number of unreadable blocks and other files moved to a tenant's quarantine directory.",
		}),
		walCorruptions: factory.NewCounterVec(prometheus.CounterOpts{
			Name: "varve_ingester_wal_corruptions_total",
			Help: "Total number of damaged WALs, head checkpoints and head chunk files, by kind. " +
				"A torn tail is expected after a crash; corruption indicates a disk fault.",
		}, []string{"kind"}),
		walLostBytes: factory.NewCounterVec(prometheus.CounterOpts{
			Name: "varve_ingester_wal_lost_bytes_total",
			Help: "Total number of bytes in corrupt WAL records that could not be read, by kind of corruption.",
		}, []string{"kind"}),
	}
	for _, kind := range []string{damageTorn, damageCorrupt} { // The first increase of a counter must be visible.
		d.walCorruptions.WithLabelValues(kind)
		d.walLostBytes.WithLabelValues(kind)
	}
	return d
}

// lockFile keeps a second process out of the directory, where it would delete the WALs that the first is
// appending to. The name is not a valid tenant ID.
const lockFile = "lock~"

// Lock creates the directory and locks it until Unlock. It fails if another process holds the lock.
func (d *Dir) Lock() error {
	if err := os.MkdirAll(d.opts.Path, 0o777); err != nil {
		return fmt.Errorf("create ingester directory: %w", err)
	}
	if d.Locked() {
		return nil
	}
	syncParents(d.opts.Path)
	path := filepath.Join(d.opts.Path, lockFile)
	lock, _, err := fileutil.Flock(path)
	if err != nil {
		return fmt.Errorf("lock %s: %w; another process may be using the same --storage.path. "+
			"If none is, check that this user owns the file, or delete it", path, err)
	}
	d.lock = lock
	d.lockInfo, err = os.Stat(path)
	return err
}

// syncParents makes the path to dir durable, any part of which may be new. It ignores errors, because the parents that
// Varve did not create may be unreadable, or on file systems that cannot sync.
func syncParents(dir string) {
	for dir != filepath.Dir(dir) {
		dir = filepath.Dir(dir)
		_ = disk.SyncDir(dir)
	}
}

// Locked reports whether this process holds the lock.
func (d *Dir) Locked() bool { return d.lock != nil }

// Unlock saves the disk inventory and releases the lock, if this process holds it.
func (d *Dir) Unlock() error {
	if !d.Locked() {
		return nil
	}
	d.TrySaveInventory()
	err := d.lock.Release()
	d.lock = nil
	return err
}

// Tenants returns the sorted names of the tenants that have a directory, or should have one. It first finishes
// an Erase that a crash has interrupted.
func (d *Dir) Tenants() ([]string, error) {
	if err := os.RemoveAll(filepath.Join(d.opts.Path, erasedDir)); err != nil {
		return nil, fmt.Errorf("remove deleted tenant: %w", err)
	}
	entries, err := os.ReadDir(d.opts.Path)
	if err != nil {
		return nil, fmt.Errorf("list tenants: %w", err)
	}
	names := d.inventory.names()
	for _, e := range entries {
		switch {
		case e.Name() == lockFile || e.Name() == clock.File:
		case !e.IsDir() || tenant.Validate(e.Name()) != nil || d.Tenant(e.Name()).isForeign():
			d.opts.Logger.Warn("ignoring unexpected file or directory in storage directory", "path", e.Name())
		default:
			names = append(names, e.Name())
		}
	}
	slices.Sort(names)
	return slices.Compact(names), nil
}

// Quarantined returns the tenants' quarantine directories, including those created by earlier processes. Their contents
// are never uploaded.
func (d *Dir) Quarantined() ([]string, error) {
	dirs, err := fs.Glob(os.DirFS(d.opts.Path), "*/"+quarantineDir)
	for n, name := range dirs {
		dirs[n] = filepath.Join(d.opts.Path, name)
	}
	return dirs, err
}

// Err returns the reason why the directory is not writable, or nil.
func (d *Dir) Err() error {
	if err := d.spaceErr.Load(); err != nil {
		return *err
	}
	return d.FatalErr()
}

// Full reports whether the last CheckSpace has found too little space, or has failed.
func (d *Dir) Full() bool { return d.spaceErr.Load() != nil }

// FreeBytes returns the space that the last CheckSpace has found.
func (d *Dir) FreeBytes() int64 { return d.freeBytes.Load() }

// CheckSpace measures the free space.
func (d *Dir) CheckSpace() {
	dir := d.opts.Path
	minFree := d.opts.MinFree
	free, err := d.opts.FreeDisk(dir)
	d.freeBytes.Store(free)
	if err != nil {
		// The directory may have been deleted, in which case writes to files that are still open would be lost.
		err = series.Errorf(series.Unavailable, "measure free disk space in %s: %w", dir, err)
	} else if free < minFree {
		err = series.Errorf(series.Unavailable, "disk is full: less than %d bytes free in %s", minFree, dir)
	}

	// This runs every second, so only changes are logged.
	prev := d.spaceErr.Load()
	switch {
	case err == nil:
		d.spaceErr.Store(nil)
		if prev != nil {
			d.opts.Logger.Info("disk is writable again", "dir", dir, "free_bytes", free)
		}
	case prev == nil || (*prev).Error() != err.Error():
		d.spaceErr.Store(&err)
		d.opts.Logger.Error("disk is not writable, rejecting writes", "err", err, "free_bytes", free)
	}
}

// Writes to files that someone has deleted keep succeeding, but disappear on exit. The ingester does not try to rescue
// them: it reports the loss and stops, and the next process starts from what is left.

// Fail rejects all further writes, and asks the process to shut down. It returns err.
func (d *Dir) Fail(err error) error {
	if d.failure.CompareAndSwap(nil, &err) {
		d.opts.Logger.Error("files were deleted while in use, stopping", "err", err)
		d.opts.Shutdown()
	}
	return err
}

// FatalErr returns the error of the first call to Fail, or nil.
func (d *Dir) FatalErr() error {
	if err := d.failure.Load(); err != nil {
		return *err
	}
	return nil
}

// CheckLock calls Fail if the lock file was deleted, because another process could then use the directory.
func (d *Dir) CheckLock() error {
	info, err := os.Stat(filepath.Join(d.opts.Path, lockFile))
	replaced := err == nil && !os.SameFile(info, d.lockInfo)
	if errors.Is(err, fs.ErrNotExist) || replaced {
		return d.Fail(series.Errorf(series.Unavailable, "lock file in %s was deleted", d.opts.Path))
	}
	return nil
}
