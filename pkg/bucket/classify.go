package bucket

import (
	"context"
	"errors"
	"io/fs"
	"net"
	"os"
	"syscall"

	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/pkg/series"
)

// Verdict is what an error says about the block that was read.
type Verdict uint8

const (
	// Damaged: what was read is not what was written.
	Damaged Verdict = iota
	// Absent: a file, or what was looked for in it, is not there. It may be lost, or deleted on purpose.
	Absent
	// Passing: the error says nothing about the block, or there is none. The machine, the network or the caller is to
	// blame, and another try may succeed.
	Passing
)

// Judge tells what an error of opening or reading a block means. Errors that it does not know are damage, since TSDB
// has no type for that. So who acts on damage reads the block a second time before.
func Judge(err error) Verdict {
	var kind *series.Error
	var errno syscall.Errno
	var network net.Error
	switch {
	case err == nil, errors.Is(err, context.Canceled), errors.Is(err, context.DeadlineExceeded):
		return Passing
	case errors.Is(err, os.ErrClosed), errors.Is(err, tsdb.ErrClosing):
		return Passing
	case errors.As(err, &kind) && (kind.Kind == series.Unavailable || kind.Kind == series.Limited):
		return Passing
	case kind != nil && kind.Kind == series.Corrupt:
		return Damaged
	case errors.Is(err, fs.ErrNotExist), errors.Is(err, storage.ErrNotFound):
		return Absent
	case errors.As(err, &errno):
		if errno == syscall.EINVAL || errno == syscall.ENOTDIR || errno == syscall.EISDIR {
			return Damaged // an empty file cannot be mapped into memory; a folder is in place of a file
		}
		return Passing
	case errors.As(err, &network):
		return Passing
	}
	return Damaged
}
