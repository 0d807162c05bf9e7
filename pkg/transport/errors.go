package transport

import (
	"context"
	"errors"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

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
	return status.Error(kindToCode[series.KindOf(err)], err.Error())
}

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
	return series.Errorf(codeToKind(s.Code()), "%s: %s", peer, s.Message())
}
