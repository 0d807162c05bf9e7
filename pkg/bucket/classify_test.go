package bucket

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/prometheus/prometheus/tsdb"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
)

func TestClassify(t *testing.T) {
	dir := t.TempDir()
	require.NoError(t, os.WriteFile(filepath.Join(dir, MetaFile), []byte("{"), 0o666))
	_, corruptMetaErr := tsdb.OpenBlock(nil, dir, nil, nil)
	_, missingBlockErr := tsdb.OpenBlock(nil, filepath.Join(dir, "nowhere"), nil, nil)
	for _, c := range []struct {
		err  error
		want ErrorClass
	}{
		// TSDB has no error type for corruption, so that is the default. EINVAL comes from the mmap of an empty file.
		{errors.New("invalid magic number"), Corrupt},
		{corruptMetaErr, Corrupt},
		{syscall.EINVAL, Corrupt},
		{series.Errorf(series.Corrupt, "size mismatch"), Corrupt},
		{missingBlockErr, NotFound},
		{&fs.PathError{Op: "open", Path: "index", Err: syscall.ENOENT}, NotFound},
		{&fs.PathError{Op: "open", Path: "index", Err: syscall.EMFILE}, Transient},
		{errors.Join(errors.New("close"), fmt.Errorf("mmap: %w", syscall.ENOMEM)), Transient},
		{syscall.ENOSPC, Transient},
		{syscall.EACCES, Transient},
		{syscall.ECONNRESET, Transient},
		{nil, Transient},
		{context.DeadlineExceeded, Transient},
		{tsdb.ErrClosing, Transient},
		{series.Errorf(series.Unavailable, "bucket unavailable"), Transient},
		{series.Errorf(series.Internal, "read: %w", syscall.EIO), Transient},
	} {
		require.Equal(t, c.want, Classify(c.err), "%v", c.err)
	}
}
