package ranges

import (
	"context"
	"fmt"
	"io"
	"os"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/series"
)

// mostFiles stay open until the queries end that read them. More are opened for each reading.
const mostFiles = 512

// file is an object that is a file of this machine.
type file struct {
	*object
	kept func() (*os.File, error) // nil if too many files are open
}

// ReadAt implements io.ReaderAt.
func (f *file) ReadAt(p []byte, off int64) (n int, err error) {
	opened, err := f.kept()
	if opened == nil && err == nil {
		if opened, err = f.open(); err == nil {
			defer opened.Close()
		}
	}
	if err == nil {
		n, err = opened.ReadAt(p, off)
		f.countRequest()
		f.countFetched(n)
	}
	switch end := off + int64(n); {
	case f.ctx.Err() != nil:
		return n, f.ctx.Err() // its end closes the file
	case err == io.EOF && end < f.size:
		return n, series.Errorf(series.Corrupt, "read %s: it ends at byte %d of %d", f.name, end, f.size)
	case f.r.bkt.IsObjNotFoundErr(err):
		return n, series.Errorf(series.Corrupt, "read %s: %w", f.name, err)
	case err != nil && err != io.EOF:
		return n, series.Errorf(series.Unavailable, "read %s: %w", f.name, err)
	}
	return n, err
}

// open opens the object's file, which is what the bucket gives to who asks for the whole object.
func (o *object) open() (*os.File, error) {
	r, err := o.r.bkt.Get(o.ctx, o.name)
	if err != nil {
		return nil, err
	}
	if sized, ok := r.(objstore.ObjectSizerReadCloser); ok {
		r = sized.ReadCloser
	}
	f, ok := r.(*os.File)
	if !ok {
		return nil, fmt.Errorf("the bucket is a folder, but gives a %T for a file", r)
	}
	return f, nil
}

// keepOpen opens the object's file until the query ends. It must not stay open for longer: a deleted file takes room
// until it is closed.
func (o *object) keepOpen() (*os.File, error) {
	if o.r.files.Add(1) > mostFiles {
		o.r.files.Add(-1)
		return nil, nil
	}
	f, err := o.open()
	if err != nil {
		o.r.files.Add(-1)
		return nil, err
	}
	context.AfterFunc(o.ctx, func() {
		f.Close() // it was only read
		o.r.files.Add(-1)
	})
	return f, nil
}
