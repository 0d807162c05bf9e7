package datadir

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/tsdb/fileutil"

	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/disk"
)

// Entries in a tenant's directory.
const (
	// OldHeadMarker is an empty file that says that the tenant has a head, in a directory without an inventory.
	// It is never written, and is read only for the frozen fixture v0.1.0.zip.
	OldHeadMarker = "has-head"
	// quarantineDir holds blocks and other files that could not be read.
	quarantineDir = "quarantine"
	// trashDir holds entries that are being deleted. They are moved there first because a partially deleted WAL would
	// look corrupt.
	trashDir = "trash"
	// UploadStateFile records which local blocks have been uploaded, and when. If it is lost, they are uploaded again.
	UploadStateFile = "shipped.json"
	// UploadDir holds Parquet files while they are written and uploaded.
	UploadDir = "upload"
)

// Tenant is a tenant's directory. It is immutable.
type Tenant struct {
	Name string
	Path string
	Log  *slog.Logger
	root *Dir
}

// Tenant returns the directory of a tenant, which need not exist.
func (d *Dir) Tenant(name string) *Tenant {
	log := d.opts.Logger.With("tenant", name)
	return &Tenant{Name: name, Path: filepath.Join(d.opts.Path, name), Log: log, root: d}
}

// Prepare creates the directory, removes temporary files, and quarantines whatever has taken the place of the named
// regular files.
func (t *Tenant) Prepare(files ...string) error {
	if err := t.moveStrayFile(); err != nil {
		return err
	}
	if err := os.MkdirAll(t.Path, 0o777); err != nil {
		return err
	}
	for _, name := range []string{trashDir, UploadDir} {
		if err := os.RemoveAll(filepath.Join(t.Path, name)); err != nil {
			return fmt.Errorf("remove temporary directory: %w", err)
		}
	}
	for _, name := range files {
		if info, err := os.Stat(filepath.Join(t.Path, name)); err == nil && !info.Mode().IsRegular() {
			if err := t.Quarantine(name, fmt.Errorf("not a regular file: mode %s", info.Mode())); err != nil {
				return err
			}
		}
	}
	return nil
}

// SyncName makes the directory's own entry durable. A power cut could otherwise take a new tenant's synced files.
func (t *Tenant) SyncName() error { return disk.SyncDir(t.root.opts.Path) }

// HasData reports whether the tenant's directory may contain a head or blocks.
func (t *Tenant) HasData() bool {
	mayHaveHead := !t.Lacks(head.Dir) || !t.Lacks(OldHeadMarker)
	entries, err := os.ReadDir(t.Path)
	isUnreadable := err != nil && !errors.Is(err, fs.ErrNotExist)
	return mayHaveHead || isUnreadable || slices.ContainsFunc(entries, isBlockDir)
}

// HeadFileBytes estimates the work of opening the tenant by the size of its head's files. It skips unreadable files.
func (t *Tenant) HeadFileBytes() (bytes int64) {
	_ = filepath.Walk(filepath.Join(t.Path, head.Dir), func(_ string, info fs.FileInfo, err error) error {
		if err == nil {
			bytes += info.Size()
		}
		return nil
	})
	return bytes
}

// isForeign reports whether the directory is hidden and has no data, like the ".Trashes" that other programs leave.
func (t *Tenant) isForeign() bool {
	return strings.HasPrefix(t.Name, ".") && !t.HasData() && t.Lacks(quarantineDir) && t.Lacks(UploadStateFile)
}

// Lacks reports whether an entry of the tenant's directory is known not to exist.
func (t *Tenant) Lacks(name string) bool {
	_, err := os.Stat(filepath.Join(t.Path, name))
	return errors.Is(err, fs.ErrNotExist)
}

// Quarantine moves an unreadable entry of the tenant's directory into quarantineDir.
// It replaces an earlier entry of the same name, so only the last unreadable head is kept.
func (t *Tenant) Quarantine(name string, cause error) error {
	dest := filepath.Join(t.Path, quarantineDir, name)
	t.Log.Error("moving unreadable data to the quarantine directory", "name", name, "dest", dest, "err", cause)
	t.root.quarantined.Inc()
	if err := os.MkdirAll(filepath.Dir(dest), 0o777); err != nil {
		return fmt.Errorf("create quarantine directory: %w", err)
	}
	if err := os.RemoveAll(dest); err != nil {
		return fmt.Errorf("remove previously quarantined %s: %w", name, err)
	}
	if err := fileutil.Rename(filepath.Join(t.Path, name), dest); err != nil {
		return fmt.Errorf("quarantine %s: %w", name, err)
	}
	return nil
}

// moveStrayFile renames a file or a dangling link that has taken the place of the tenant's directory, and would keep
// the ingester from starting. If the directory had samples, the inventory then reveals their loss.
func (t *Tenant) moveStrayFile() error {
	if _, err := os.Lstat(t.Path); err != nil {
		return nil // Nothing is in the way, or creating the directory will fail with a better error.
	}
	info, err := os.Stat(t.Path)
	isDangling := errors.Is(err, fs.ErrNotExist)
	isFile := err == nil && !info.IsDir()
	if !isDangling && !isFile {
		return nil
	}
	dest := t.Path + "~stray"
	t.Log.Error("renaming a file that is in the place of the tenant's directory", "dest", dest)
	return os.Rename(t.Path, dest)
}

// Blocks returns the names of the block directories.
func (t *Tenant) Blocks() ([]string, error) {
	entries, err := os.ReadDir(t.Path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("list local blocks: %w", err)
	}
	var names []string
	for _, e := range entries {
		if isBlockDir(e) {
			names = append(names, e.Name())
		}
	}
	return names, nil
}

func isBlockDir(e fs.DirEntry) bool {
	_, err := ulid.ParseStrict(e.Name())
	return err == nil && e.IsDir()
}

// Discard deletes entries of the tenant's directory in order, by way of trashDir. If cancellation or a crash interrupts
// it, each entry is either intact or gone. It must only be called while the tenant is being opened or closed.
func (t *Tenant) Discard(ctx context.Context, names []string) error {
	if err := t.root.CheckLock(); err != nil {
		return err // The directory may now belong to another process.
	}
	trash := filepath.Join(t.Path, trashDir)
	if err := errors.Join(os.RemoveAll(trash), os.MkdirAll(trash, 0o777)); err != nil {
		return fmt.Errorf("create trash directory of tenant %s: %w", t.Name, err)
	}
	for _, name := range names {
		if err := ctx.Err(); err != nil {
			return err
		}
		err := fileutil.Rename(filepath.Join(t.Path, name), filepath.Join(trash, name))
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("delete %s of tenant %s: %w", name, t.Name, err)
		}
	}
	return os.RemoveAll(trash)
}
