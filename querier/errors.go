package querier

import (
	"context"
	"errors"
	"net/http"

	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	v1 "github.com/prometheus/prometheus/web/api/v1"

	"github.com/varvedb/varve/pkg/series"
	storewire "github.com/varvedb/varve/pkg/storerpc"
)

// statusClientClosed is what Prometheus answers a client that is gone.
const statusClientClosed = 499

// judge decides what err is to the client whose request has the context ctx: the status code, and the errorType of the JSON.
// Every endpoint goes by it. What ctx ended is not a fault of whoever noticed first, whatever that one says.
func judge(ctx context.Context, err error) (code int, errorType string) {
	kind := series.KindOf(err)
	code = kind.HTTPStatus()
	var many *tooManySeries
	switch {
	case errors.Is(ctx.Err(), context.Canceled):
		return statusClientClosed, "canceled"
	case ctx.Err() != nil || errors.Is(err, context.DeadlineExceeded):
		return http.StatusServiceUnavailable, "timeout"
	case errors.As(err, &many), kind == series.Limited && errors.Is(err, storewire.ErrBudget):
		return http.StatusUnprocessableEntity, "execution" // as of too many samples: it is not to come again later
	case kind == series.Limited:
		return code, "too_many_requests"
	case kind == series.Invalid:
		return code, "bad_data"
	case kind == series.Unavailable:
		return code, "unavailable"
	default:
		return code, "internal"
	}
}

// apiError is a judged error on its way through Prometheus' engine and API, which tell errors apart by their own types. It
// stands for those types.
type apiError struct {
	err       error
	code      int
	errorType string
}

func asAPIError(ctx context.Context, err error) error {
	var done *apiError
	if err == nil || errors.As(err, &done) {
		return err
	}
	code, errorType := judge(ctx, err)
	return &apiError{err, code, errorType}
}

func (e *apiError) Error() string { return e.err.Error() }

func (e *apiError) Unwrap() error { return e.err }

// Is lets the API see what is unavailable as it sees a TSDB that is not ready.
func (e *apiError) Is(target error) bool {
	return target == tsdb.ErrNotReady && e.errorType == "unavailable"
}

// As lets the API see the end of a request as the engine's own, and all else but limits as storage errors. What is neither it
// calls "execution".
func (e *apiError) As(target any) bool {
	switch target := target.(type) {
	case *promql.ErrQueryCanceled:
		if e.errorType == "canceled" {
			*target = "reading from the stores"
			return true
		}
	case *promql.ErrQueryTimeout:
		if e.errorType == "timeout" {
			*target = "reading from the stores"
			return true
		}
	case *promql.ErrStorage:
		if e.errorType != "execution" && e.errorType != "too_many_requests" {
			*target = promql.ErrStorage{Err: e.err}
			return true
		}
	}
	return false
}

// overrideStatus chooses the status code of an API error. The number's type has no exported name, which a type parameter can do
// without.
func overrideStatus[N comparable](number N, err error) (code int, override bool) {
	var judged *apiError
	var kinded *series.Error
	switch {
	case errors.As(err, &judged):
		return judged.code, true
	case errors.As(err, &kinded), errors.Is(err, context.DeadlineExceeded):
		code, _ = judge(context.Background(), err)
		return code, true
	case any(number) == any(v1.ErrorUnavailable):
		return http.StatusServiceUnavailable, true
	default:
		return 0, false
	}
}

// judgedQuery is a query whose errors are judged, too, where the engine passes on bare ones: of its context, and of samples that
// it reads. The API would take them for faults of the query.
type judgedQuery struct{ promql.Query }

// Exec implements promql.Query.
func (q judgedQuery) Exec(ctx context.Context) *promql.Result {
	result := q.Query.Exec(ctx)
	var kinded *series.Error
	switch err := result.Err; {
	case err == nil:
	case errors.Is(err, storage.ErrNotFound):
		// TSDB lets a series that has ended go from memory while somebody begins to read it. It is in a block then.
		err = series.Errorf(series.Unavailable, "samples went into a block while they were read, ask again: %w", err)
		result.Err = asAPIError(ctx, err)
	case ctx.Err() != nil, errors.Is(err, context.DeadlineExceeded), errors.As(err, &kinded):
		result.Err = asAPIError(ctx, err)
	}
	return result
}
