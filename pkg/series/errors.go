package series

import (
	"context"
	"errors"
	"fmt"
	"time"
)

// Kind classifies an error by its cause, which determines whether the caller should retry. It is assigned where the
// error originates and is preserved across wrapping and RPCs.
type Kind uint8

// Error kinds.
const (
	// Internal is a failure in Varve itself. It is the kind of unclassified errors.
	Internal Kind = iota
	// Invalid is a bad request. Retrying it will fail again.
	Invalid
	// Limited is a request that exceeded a limit, such as a rate or a query's memory. If it was a rate, a later retry
	// may succeed.
	Limited
	// Unavailable is a transient server condition, such as startup, overload, a full disk or the lack of a quorum. A
	// retry may succeed, on this or another server.
	Unavailable
	// Corrupt means that stored data is corrupt.
	Corrupt
)

// String returns the name of the kind.
func (k Kind) String() string {
	return [...]string{
		Internal: "internal", Invalid: "invalid", Limited: "limited", Unavailable: "unavailable", Corrupt: "corrupt",
	}[k]
}

// Error is an error annotated with a Kind.
type Error struct {
	Kind Kind
	err  error
}

// Error returns the message of the wrapped error, without the kind.
func (e *Error) Error() string { return e.err.Error() }

// Unwrap returns the wrapped error.
func (e *Error) Unwrap() error { return e.err }

// ErrCorrupt matches, with errors.Is, an error of kind Corrupt, even if it has since been wrapped with another kind.
// An error can also wrap it, to get the same HTTP status without having that kind.
var ErrCorrupt = errors.New("stored data is corrupt")

// Is implements ErrCorrupt.
func (e *Error) Is(target error) bool { return target == ErrCorrupt && e.Kind == Corrupt }

// Errorf is like fmt.Errorf but returns an error of kind k.
func Errorf(k Kind, format string, args ...any) error {
	return &Error{Kind: k, err: fmt.Errorf(format, args...)}
}

// KindOf returns the kind of the outermost Error in err's chain. If the chain has none, context errors are Unavailable
// and all others are Internal.
func KindOf(err error) Kind {
	var e *Error
	switch {
	case errors.As(err, &e):
		return e.Kind
	case errors.Is(err, context.Canceled), errors.Is(err, context.DeadlineExceeded):
		return Unavailable
	default:
		return Internal
	}
}

// FormatTime formats the timestamp of a sample, which is in Unix ms, as in 2026-01-02T15:04:05.000Z.
func FormatTime(ms int64) string { return time.UnixMilli(ms).UTC().Format("2006-01-02T15:04:05.000Z") }
