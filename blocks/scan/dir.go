package scan

import (
	"context"
	"io"
	"os"
	"path"
	"path/filepath"
)

// Dir is an ObjectReader over a local directory. It looks up objects by their base name.
type Dir string

// At implements ObjectReader.
func (d Dir) At(_ context.Context, name string, _ int64) io.ReaderAt {
	return fileAt(filepath.Join(string(d), path.Base(name)))
}

// Prefetch implements ObjectReader as a no-op.
func (Dir) Prefetch(context.Context, string, int64, int64, int64) error { return nil }

// Evict implements ObjectReader as a no-op.
func (Dir) Evict(string, int64) {}

// fileAt opens the named file for each read, so it never needs closing.
type fileAt string

func (f fileAt) ReadAt(p []byte, off int64) (int, error) {
	file, err := os.Open(string(f))
	if err != nil {
		return 0, err
	}
	defer file.Close()
	return file.ReadAt(p, off)
}
