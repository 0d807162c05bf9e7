package client

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
)

// writeOutput calls write and then moves its output to path, so that a failed command leaves no incomplete file and
// keeps an earlier one. Standard output, which is the path "-", and pipes, devices and links are written directly.
func writeOutput(stdout io.Writer, path string, write func(io.Writer) error) error {
	if path == "-" {
		return write(stdout)
	}
	name := filepath.Join(filepath.Dir(path), fmt.Sprintf(".%s.%d.tmp", filepath.Base(path), os.Getpid()))
	mode := os.FileMode(0o666)
	if previous, err := os.Lstat(path); err == nil {
		mode = previous.Mode().Perm() // A private file must stay private.
		if !previous.Mode().IsRegular() {
			name, mode = path, 0o666
		}
	}
	file, err := os.OpenFile(name, os.O_RDWR|os.O_CREATE|os.O_TRUNC, mode)
	if err != nil {
		// Unwrap drops the PathError, which would name the temporary file.
		return fmt.Errorf("create %s: %w", path, errors.Unwrap(err))
	}
	if name == path {
		return errors.Join(write(file), file.Close())
	}
	defer os.Remove(name)
	if err := errors.Join(write(file), file.Sync(), file.Close()); err != nil {
		return err
	}
	return os.Rename(name, path)
}
