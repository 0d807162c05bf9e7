package rangecache

import (
	"context"
	"io"
	"os"

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
)

// maxOpenFiles limits the files held open by queries. Beyond it, files are reopened for each read.
const maxOpenFiles = 512

// file is an object in a filesystem bucket.
type file struct {
	*object
	handle func() (*os.File, error) // returns the file kept open for this query, or nil if too many are open
}

func (f *file) ReadAt(p []byte, off int64) (int, error) {
	n, err := f.read(p, off)
	end := off + int64(n)
	switch {
	case f.ctx.Err() != nil:
		return n, f.ctx.Err() // cancellation closes the file
	case err == io.EOF && end < f.size:
		return n, series.Errorf(series.Corrupt, "read %s: truncated at byte %d of %d", f.name, end, f.size)
	case f.reader.bkt.IsObjNotFoundErr(err):
		return n, f.missingError(err)
	case err != nil && err != io.EOF:
		return n, series.Errorf(series.Unavailable, "read %s: %w", f.name, err)
	}
	return n, err
}

// read is like ReadAt, but does not classify errors.
func (f *file) read(p []byte, off int64) (int, error) {
	fd, err := f.handle()
	if err != nil {
		return 0, err
	}
	if fd == nil {
		fd, err = f.open()
		if err != nil {
			return 0, err
		}
		defer fd.Close()
	}
	n, err := fd.ReadAt(p, off)
	f.countRequest()
	f.countFetched(n)
	return n, err
}

func (o *object) open() (*os.File, error) { return bucket.OpenFile(o.ctx, o.reader.bkt, o.name) }

// keepOpen opens the file until the query ends. Holding it longer would pin the disk space of deleted files.
// It returns a nil file if maxOpenFiles are open. file.handle calls it at most once.
func (o *object) keepOpen() (*os.File, error) {
	if o.reader.openFiles.Add(1) > maxOpenFiles {
		o.reader.openFiles.Add(-1)
		return nil, nil
	}
	f, err := o.open()
	if err != nil {
		o.reader.openFiles.Add(-1)
		return nil, err
	}
	context.AfterFunc(o.ctx, func() {
		f.Close() // read-only, so the error is irrelevant
		o.reader.openFiles.Add(-1)
	})
	return f, nil
}
