package querier

import (
	"context"
	"errors"
	"fmt"

	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/pkg/series"
)

// ErrCanceled is wrapped by the cause with which an operator cancels the context of a query.
var ErrCanceled = errors.New("an operator canceled the query")

// Interruption returns the reason why the server has canceled the query of ctx, or nil if it has not: the query was
// preempted to free its memory (see package budget), or an operator asked for it.
func Interruption(ctx context.Context) error {
	if cause := context.Cause(ctx); errors.Is(cause, ErrCanceled) {
		return cause
	}
	return budget.Preempted(ctx)
}

// ClassifyError is httpapi.StatusOf for a query. If ctx is done, the cancellation or timeout takes precedence over err,
// which is probably a consequence of it.
func ClassifyError(ctx context.Context, err error) httpapi.Status {
	switch {
	case budget.Preempted(ctx) != nil:
		return httpapi.Unavailable
	case errors.Is(ctx.Err(), context.Canceled):
		return httpapi.Canceled
	case ctx.Err() != nil || errors.Is(err, context.DeadlineExceeded):
		return httpapi.Timeout
	}
	return httpapi.StatusOf(err)
}

// apiError carries a classified error through Prometheus' engine and API. It implements Is and As to match the error
// types they recognize.
type apiError struct {
	err    error
	status httpapi.Status
}

// asAPIError classifies err, unless it is nil or has been classified already.
func asAPIError(ctx context.Context, err error) error {
	var apiErr *apiError
	if err == nil || errors.As(err, &apiErr) {
		return err
	}
	if reason := Interruption(ctx); reason != nil {
		err = reason // Report why the query was canceled, rather than what that interrupted.
	}
	status := ClassifyError(ctx, err)
	if status == httpapi.Timeout { // Use the engine's wording, whichever step the deadline interrupts.
		err = fmt.Errorf("query timed out: %w", err)
	}
	return &apiError{err: err, status: status}
}

func (e *apiError) Error() string { return e.err.Error() }

func (e *apiError) Unwrap() error { return e.err }

// Is maps unavailability to tsdb.ErrNotReady, which Prometheus' API reports with the errorType "unavailable".
func (e *apiError) Is(target error) bool {
	return target == tsdb.ErrNotReady && e.status == httpapi.Unavailable
}

// As maps cancellations and timeouts to the engine's error types, and other errors to promql.ErrStorage. Exceeded
// limits match no type, so that Prometheus' API reports them with its default errorType, "execution".
func (e *apiError) As(target any) bool {
	switch target := target.(type) {
	case *promql.ErrQueryCanceled:
		if e.status == httpapi.Canceled {
			*target = "storage read"
			return true
		}
	case *promql.ErrQueryTimeout:
		if e.status == httpapi.Timeout {
			*target = "storage read"
			return true
		}
	case *promql.ErrStorage:
		if e.status != httpapi.Execution && e.status != httpapi.TooManyRequests {
			*target = promql.ErrStorage{Err: e.err}
			return true
		}
	}
	return false
}

// classifyQueryError classifies the context and storage errors of a query. The API would otherwise blame them on the
// query.
func classifyQueryError(ctx context.Context, err error) error {
	var seriesErr *series.Error
	switch {
	case err == nil:
		return nil
	case errors.Is(err, storage.ErrNotFound):
		// Head truncation can remove an inactive series just as a query starts to read it. A retry finds the series in
		// the block that was cut from the head.
		err = series.Errorf(series.Unavailable, "head was compacted during the query, please retry: %w", err)
		return asAPIError(ctx, err)
	case ctx.Err() != nil, errors.Is(err, context.DeadlineExceeded), errors.As(err, &seriesErr):
		return asAPIError(ctx, err)
	}
	return err
}

// StatusCode returns the HTTP status code for an error from Engine or Queryable. It returns false for errors that
// Prometheus' API classifies correctly by itself.
func StatusCode(err error) (code int, ok bool) {
	var apiErr *apiError
	var seriesErr *series.Error
	switch {
	case errors.As(err, &apiErr):
		return apiErr.status.Code, true
	case errors.As(err, &seriesErr), errors.Is(err, context.DeadlineExceeded):
		return ClassifyError(context.Background(), err).Code, true
	}
	return 0, false
}

// isEvaluationError reports whether the query itself has failed on its data, as with duplicate matches in a join.
func isEvaluationError(err error) bool {
	_, classified := StatusCode(err)
	return !classified && !errors.As(err, new(promql.ErrStorage))
}
