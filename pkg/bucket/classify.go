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

// ErrorClass describes what a read error implies about the state of a block.
type ErrorClass uint8

const (
	// Corrupt means that the stored bytes differ from those written.
	Corrupt ErrorClass = iota
	// NotFound means that a file or an entry in it is missing, possibly because it was deliberately deleted.
	NotFound
	// Transient means that the error is nil or was caused by the host, the network or the caller. A retry may succeed.
	Transient
)

// Classify returns the class of an error from opening or reading a block. Unrecognized errors are classified as Corrupt
// because TSDB has no error type for block corruption. Callers must therefore confirm Corrupt with a second read.
func Classify(err error) ErrorClass {
	if err == nil { // Return before the targets of errors.As are allocated.
		return Transient
	}
	var seriesErr *series.Error
	var errno syscall.Errno
	var netErr net.Error
	hasKind := errors.As(err, &seriesErr)
	switch {
	case errors.Is(err, context.Canceled), errors.Is(err, context.DeadlineExceeded):
		return Transient
	case errors.Is(err, os.ErrClosed), errors.Is(err, tsdb.ErrClosing):
		return Transient
	case hasKind && (seriesErr.Kind == series.Unavailable || seriesErr.Kind == series.Limited):
		return Transient
	case hasKind && seriesErr.Kind == series.Corrupt:
		return Corrupt
	case errors.Is(err, fs.ErrNotExist), errors.Is(err, storage.ErrNotFound):
		return NotFound
	case errors.As(err, &errno):
		if errno == syscall.EINVAL || errno == syscall.ENOTDIR || errno == syscall.EISDIR {
			return Corrupt // mmap of an empty file, or wrong file type
		}
		return Transient
	case errors.As(err, &netErr):
		return Transient
	}
	return Corrupt
}
