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

func TestJudge(t *testing.T) {
	dir := t.TempDir()
	require.NoError(t, os.WriteFile(filepath.Join(dir, MetaFile), []byte("{"), 0o666))
	_, damagedMeta := tsdb.OpenBlock(nil, dir, nil, nil)
	_, noBlock := tsdb.OpenBlock(nil, filepath.Join(dir, "nowhere"), nil, nil)
	for _, c := range []struct {
		err  error
		want Verdict
	}{
		{errors.New("invalid magic number"), Damaged},
		{damagedMeta, Damaged},
		{syscall.EINVAL, Damaged},
		{series.Errorf(series.Corrupt, "its size is wrong"), Damaged},
		{noBlock, Absent},
		{&fs.PathError{Op: "open", Path: "index", Err: syscall.ENOENT}, Absent},
		{&fs.PathError{Op: "open", Path: "index", Err: syscall.EMFILE}, Passing},
		{errors.Join(errors.New("close"), fmt.Errorf("mmap: %w", syscall.ENOMEM)), Passing},
		{syscall.ENOSPC, Passing},
		{syscall.EACCES, Passing},
		{syscall.ECONNRESET, Passing},
		{nil, Passing},
		{context.DeadlineExceeded, Passing},
		{tsdb.ErrClosing, Passing},
		{series.Errorf(series.Unavailable, "the bucket is away"), Passing},
		{series.Errorf(series.Internal, "read: %w", syscall.EIO), Passing},
	} {
		require.Equal(t, c.want, Judge(c.err), "%v", c.err)
	}
}
