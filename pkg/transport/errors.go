package transport

import (
	"context"
	"errors"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/series"
)

var kindToCode = map[series.Kind]codes.Code{
	series.Invalid:     codes.InvalidArgument,
	series.Limited:     codes.ResourceExhausted,
	series.Unavailable: codes.Unavailable,
	series.Corrupt:     codes.DataLoss,
	series.Internal:    codes.Internal,
}

func codeToKind(c codes.Code) series.Kind {
	for kind, code := range kindToCode {
		if code == c {
			return kind
		}
	}
	if c == codes.Canceled || c == codes.DeadlineExceeded || c == codes.Aborted {
		return series.Unavailable
	}
	return series.Internal
}

// ToStatus converts err to a gRPC status whose code reflects its series.Kind.
func ToStatus(err error) error {
	if err == nil {
		return nil
	}
	s := status.New(kindToCode[series.KindOf(err)], err.Error())
	if budget.IsExceeded(err) {
		s, _ = s.WithDetails(&errdetails.QuotaFailure{}) // It fails only for the code OK.
	}
	return s.Err()
}

// exceededError marks the error of a peer as budget.ErrExceededOnPeer, and leaves its text as it is.
type exceededError struct{ error }

func (e exceededError) Unwrap() []error { return []error{e.error, budget.ErrExceededOnPeer} }

// FromStatus converts a gRPC status to an error with the matching series.Kind. The message is prefixed with peer, for
// example "ingester a".
func FromStatus(peer string, err error) error {
	if err == nil {
		return nil
	}
	if errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) {
		return series.Errorf(series.Unavailable, "%s: %w", peer, err)
	}
	s := status.Convert(err)
	err = series.Errorf(codeToKind(s.Code()), "%s: %s", peer, s.Message())
	for _, detail := range s.Details() {
		if _, isExceeded := detail.(*errdetails.QuotaFailure); isExceeded {
			return exceededError{err}
		}
	}
	return err
}
