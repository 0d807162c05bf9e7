package disk

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"
)

// Scratch locks dir and creates an empty work directory in it, removing any leftovers from a crash. cleanup removes the
// work directory and releases the lock.
func Scratch(dir string) (work string, cleanup func() error, err error) {
	if err := os.MkdirAll(dir, 0o777); err != nil {
		return "", nil, err
	}
	lock, err := os.Create(filepath.Join(dir, "lock"))
	if err != nil {
		return "", nil, err
	}
	if err := unix.Flock(int(lock.Fd()), unix.LOCK_EX|unix.LOCK_NB); err != nil {
		return "", nil, fmt.Errorf("lock %s: %w", lock.Name(), errors.Join(err, lock.Close()))
	}
	work = filepath.Join(dir, "work")
	if err := os.RemoveAll(work); err != nil {
		return "", nil, errors.Join(err, lock.Close())
	}
	if err := os.Mkdir(work, 0o777); err != nil {
		return "", nil, errors.Join(err, lock.Close())
	}
	return work, func() error { return errors.Join(os.RemoveAll(work), lock.Close()) }, nil
}
