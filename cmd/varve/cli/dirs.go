package cli

import (
	"fmt"
	"os"
	"os/user"
	"path/filepath"
	"syscall"

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/installation"
)

// bucketDir returns the directory of the bucket without creating it, or "" if the bucket is an object store.
func (f *StorageFlags) bucketDir() string {
	if f.ObjstoreConfigFile == "" {
		return filepath.Join(f.StoragePath, "bucket")
	}
	config, _ := os.ReadFile(f.ObjstoreConfigFile) // OpenAnyBucket reports the error.
	return bucket.DirOf(config)
}

// CheckUser fails if a command that writes to the bucket would leave files that the server cannot change. Call it
// before the bucket is opened.
func (f *StorageFlags) CheckUser() error {
	dir := f.bucketDir()
	writesLocally := dir != "" || f.TakeOver != "" // A takeover is recorded in the data directory.
	if writesLocally && exists(f.StoragePath) {
		if err := checkOwner(filepath.Join(f.StoragePath, installation.File)); err != nil {
			return err
		}
	}
	if dir == "" {
		return nil
	}
	return checkOwner(filepath.Join(dir, installation.Object))
}

// checkOwner fails if root runs the command, but another user owns name. If name does not exist, the nearest directory
// above it counts. Only root needs the check, because file permissions stop other users. Callers pass the installation
// record of a data directory or bucket, whose owner stands for that of all its files.
func checkOwner(name string) error {
	if os.Geteuid() != 0 {
		return nil
	}
	name = nearestExisting(name)
	info, err := os.Stat(name)
	if err != nil {
		return err
	}
	uid := info.Sys().(*syscall.Stat_t).Uid
	if uid == 0 {
		return nil
	}

	owner := fmt.Sprintf("'#%d'", uid)
	if u, err := user.LookupId(fmt.Sprint(uid)); err == nil {
		owner = u.Username
	}
	return fmt.Errorf("%s belongs to user %s, who could not change the files that root would create; "+
		"run the command as that user: sudo -u %[2]s varve <arguments>", name, owner)
}

// CheckNotWiped fails if name is in one of the directories from which Varve deletes files that it does not know.
func (f *StorageFlags) CheckNotWiped(name string) error {
	for _, sub := range []string{"compactor", "export", "import", "ingester", "querier", "ruler"} {
		if dir := filepath.Join(f.StoragePath, sub); isWithin(name, dir) { // Each may be a link to another disk.
			return fmt.Errorf("%s is inside %s, where Varve would delete it; choose a place outside the data directory",
				name, dir)
		}
	}
	return nil
}

// CheckBackupDir fails if backups in dir would be lost along with the data that they are to protect, or if their owner
// could not continue them.
func (f *StorageFlags) CheckBackupDir(dir string) error {
	if live := f.bucketDir(); live != "" && isWithin(dir, live) {
		return fmt.Errorf("%s is not a backup destination: it is inside the bucket, and would be lost with it; "+
			"choose a directory on another disk", dir)
	}
	// The flags need not name the data directory, and the host may have several.
	for parent := resolve(dir); parent != filepath.Dir(parent); parent = filepath.Dir(parent) {
		isDataDir := parent == resolve(f.StoragePath) || exists(filepath.Join(parent, installation.File))
		if isDataDir {
			return fmt.Errorf("%s is inside the data directory %s, where Varve may delete it; "+
				"choose a directory on another disk", dir, parent)
		}
	}
	if err := f.CheckNotWiped(dir); err != nil {
		return err
	}
	if !exists(dir) {
		return nil
	}
	return checkOwner(filepath.Join(dir, installation.Object))
}

// isWithin reports whether name is dir or below it. Neither needs to exist.
func isWithin(name, dir string) bool {
	relative, err := filepath.Rel(resolve(dir), resolve(name))
	return err == nil && filepath.IsLocal(relative)
}

// resolve returns the absolute path without symbolic links that name has, or will have once it is created.
func resolve(name string) string {
	if abs, err := filepath.Abs(name); err == nil {
		name = abs
	}
	if resolved, err := filepath.EvalSymlinks(name); err == nil {
		return resolved
	}
	parent := filepath.Dir(name)
	if parent == name {
		return name
	}
	return filepath.Join(resolve(parent), filepath.Base(name))
}

func nearestExisting(name string) string {
	for !exists(name) && name != filepath.Dir(name) {
		name = filepath.Dir(name)
	}
	return name
}

func exists(name string) bool {
	_, err := os.Stat(name)
	return err == nil
}
