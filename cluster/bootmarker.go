package cluster

import (
	"bytes"
	"errors"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/varvedb/varve/pkg/disk"
)

// BootMarker is an unclean-shutdown marker: a file that holds the kernel's boot ID while an ingester is running. It
// detects host crashes, which can truncate the WAL at a record boundary without leaving any other trace. The zero value
// does nothing.
type BootMarker struct {
	file   string
	bootID []byte // ID of the current boot; empty if unavailable.
}

// bootIDPath exists only on Linux. Host crashes are not detected on other systems.
const bootIDPath = "/proc/sys/kernel/random/boot_id"

// NewBootMarker returns the marker for the data directory dir, without creating the file.
func NewBootMarker(dir string) BootMarker {
	bootID, _ := os.ReadFile(bootIDPath)
	return BootMarker{file: filepath.Join(dir, "boot-id"), bootID: bootID}
}

// HostCrashed reports whether the host rebooted without a clean shutdown of the ingester.
func (m BootMarker) HostCrashed() (bool, error) {
	stored, err := os.ReadFile(m.file)
	if errors.Is(err, fs.ErrNotExist) || len(m.bootID) == 0 {
		return false, nil
	}
	if err != nil {
		return false, err
	}
	return !bytes.Equal(stored, m.bootID), nil
}

// Exists reports whether the marker may exist.
func (m BootMarker) Exists() bool {
	_, err := os.Stat(m.file)
	return !errors.Is(err, fs.ErrNotExist)
}

// Set records the current boot ID.
func (m BootMarker) Set() error {
	if len(m.bootID) == 0 {
		return nil
	}
	if stored, err := os.ReadFile(m.file); err == nil && bytes.Equal(stored, m.bootID) {
		return nil
	}
	return disk.WriteFile(m.file, m.bootID)
}

// Remove deletes the marker after a clean shutdown. It keeps a marker from an earlier boot, because that crash has not
// been reported yet.
func (m BootMarker) Remove() error {
	if stored, err := os.ReadFile(m.file); err != nil || !bytes.Equal(stored, m.bootID) {
		return nil
	}
	return os.Remove(m.file)
}
