package ingester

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
)

// Entries in a tenant's directory.
const (
	// oldHeadMarker is an empty file that says that the tenant has a head, in a directory without an inventory.
	oldHeadMarker = "has-head"
	// quarantineDir holds blocks and other files that could not be read.
	quarantineDir = "quarantine"
	// trashDir holds entries that are being deleted. They are moved there first because a partially deleted WAL would
	// look corrupt.
	trashDir = "trash"
	// uploadDir holds Parquet files while they are written and uploaded.
	uploadDir = "upload"
)

// tenantEnv is what all parts of a tenant share: its name and directory, and the ingester's configuration. It is
// immutable.
type tenantEnv struct {
	ing  *Ingester
	name string
	dir  string
	log  *slog.Logger
}

// hasData reports whether the tenant's directory may contain a head or blocks.
func (t *tenantEnv) hasData() bool {
	mayHaveHead := !t.lacks(head.Dir) || !t.lacks(oldHeadMarker)
	entries, err := os.ReadDir(t.dir)
	isUnreadable := err != nil && !errors.Is(err, fs.ErrNotExist)
	return mayHaveHead || isUnreadable || slices.ContainsFunc(entries, isBlockDir)
}

// headFileBytes estimates the work of opening the tenant by the size of its head's files. It skips unreadable ones.
func (t *tenantEnv) headFileBytes() (bytes int64) {
	_ = filepath.Walk(filepath.Join(t.dir, head.Dir), func(_ string, info fs.FileInfo, err error) error {
		if err == nil {
			bytes += info.Size()
		}
		return nil
	})
	return bytes
}

// isForeignDir reports whether a directory is hidden and has no data, like the ".Trashes" that other programs leave.
func isForeignDir(parent, name string) bool {
	env := tenantEnv{dir: filepath.Join(parent, name)}
	return strings.HasPrefix(name, ".") && !env.hasData() && env.lacks(quarantineDir) && env.lacks(uploadStateFile)
}

// lacks reports whether an entry of the tenant's directory is known not to exist.
func (t *tenantEnv) lacks(name string) bool {
	_, err := os.Stat(filepath.Join(t.dir, name))
	return errors.Is(err, fs.ErrNotExist)
}

// quarantine moves an unreadable entry of the tenant's directory into quarantineDir.
// It replaces an earlier entry of the same name, so only the last unreadable head is kept.
func (t *tenantEnv) quarantine(name string, cause error) error {
	dest := filepath.Join(t.dir, quarantineDir, name)
	t.log.Error("moving unreadable data to the quarantine directory", "name", name, "dest", dest, "err", cause)
	t.ing.metrics.quarantined.Inc()
	if err := os.MkdirAll(filepath.Dir(dest), 0o777); err != nil {
		return fmt.Errorf("create quarantine directory: %w", err)
	}
	if err := os.RemoveAll(dest); err != nil {
		return fmt.Errorf("remove previously quarantined %s: %w", name, err)
	}
	if err := fileutil.Rename(filepath.Join(t.dir, name), dest); err != nil {
		return fmt.Errorf("quarantine %s: %w", name, err)
	}
	return nil
}

// moveStrayFile renames a file or a dangling link that has taken the place of the tenant's directory, and would keep
// the ingester from starting. If the directory had samples, the inventory then reveals their loss.
func (t *tenantEnv) moveStrayFile() error {
	if _, err := os.Lstat(t.dir); err != nil {
		return nil // Nothing is in the way, or creating the directory will fail with a better error.
	}
	info, err := os.Stat(t.dir)
	isDangling := errors.Is(err, fs.ErrNotExist)
	isFile := err == nil && !info.IsDir()
	if !isDangling && !isFile {
		return nil
	}
	dest := t.dir + "~stray"
	t.log.Error("renaming a file that is in the place of the tenant's directory", "dest", dest)
	return os.Rename(t.dir, dest)
}

// blockDirs returns the names of the block directories in dir, or nil if dir cannot be read.
func blockDirs(dir string) []string {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil
	}
	var names []string
	for _, e := range entries {
		if isBlockDir(e) {
			names = append(names, e.Name())
		}
	}
	return names
}

func isBlockDir(e fs.DirEntry) bool {
	_, err := ulid.ParseStrict(e.Name())
	return err == nil && e.IsDir()
}

// discard deletes entries of the tenant's directory in order, by way of trashDir. If cancellation or a crash interrupts
// it, each entry is either intact or gone. It must only be called while the tenant is being opened or closed.
func (t *tenantEnv) discard(ctx context.Context, names []string) error {
	if err := t.ing.checkLock(); err != nil {
		return err // The directory may now belong to another process.
	}
	trash := filepath.Join(t.dir, trashDir)
	if err := errors.Join(os.RemoveAll(trash), os.MkdirAll(trash, 0o777)); err != nil {
		return fmt.Errorf("create trash directory of tenant %s: %w", t.name, err)
	}
	for _, name := range names {
		if err := ctx.Err(); err != nil {
			return err
		}
		err := fileutil.Rename(filepath.Join(t.dir, name), filepath.Join(trash, name))
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("delete %s of tenant %s: %w", name, t.name, err)
		}
	}
	return os.RemoveAll(trash)
}
