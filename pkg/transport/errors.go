package wire

import (
	"context"
	"errors"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/varvedb/varve/pkg/series"
)

// codeOf says which status code carries which kind of error over gRPC, and kindOf the same in
// the other direction.
var codeOf = map[series.Kind]codes.Code{
	series.Invalid:     codes.InvalidArgument,
	series.Limited:     codes.ResourceExhausted,
	series.Unavailable: codes.Unavailable,
	series.Corrupt:     codes.DataLoss,
	series.Internal:    codes.Internal,
}

func kindOf(c codes.Code) series.Kind {
	for kind, code := range codeOf {
		if code == c {
			return kind
		}
	}
	switch c {
	case codes.Canceled, codes.DeadlineExceeded, codes.Aborted:
		return series.Unavailable
	}
	return series.Internal
}

// ToStatus turns an error into a gRPC status of its kind (series.Kind).
func ToStatus(err error) error {
	if err == nil {
		return nil
	}
	return status.Error(codeOf[series.KindOf(err)], err.Error())
}

// FromStatus turns a gRPC status into an error of its kind. who answered it, such as "ingester a", is
// told before its text.
func FromStatus(who string, err error) error {
	if err == nil {
		return nil
	}
	if errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) {
		return series.Errorf(series.Unavailable, "%s: %w", who, err)
	}
	s := status.Convert(err)
	return series.Errorf(kindOf(s.Code()), "%s: %s", who, s.Message())
}
