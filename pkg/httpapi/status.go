// Package httpapi holds what Varve's JSON endpoints and their clients have in common: the HTTP status of each error,
// and the envelope of the Prometheus API. See docs/reference/http-api.md.
package httpapi

import (
	"errors"
	"fmt"
	"net/http"

	"github.com/varvedb/varve/pkg/series"
)

// Status tells a client why its request has failed.
type Status struct {
	Code      int
	ErrorType string
}

// The statuses of failed requests.
var (
	BadData          = Status{http.StatusBadRequest, "bad_data"}
	Unauthorized     = Status{http.StatusUnauthorized, "unauthorized"}
	Forbidden        = Status{http.StatusForbidden, "forbidden"}
	NotFound         = Status{http.StatusNotFound, "not_found"}
	MethodNotAllowed = Status{http.StatusMethodNotAllowed, "bad_data"}
	Gone             = Status{http.StatusGone, "not_found"}
	TooLarge         = Status{http.StatusRequestEntityTooLarge, "bad_data"}
	Execution        = Status{http.StatusUnprocessableEntity, "execution"}
	TooManyRequests  = Status{http.StatusTooManyRequests, "too_many_requests"}
	Canceled         = Status{499, "canceled"} // As in Prometheus. Unlike a 5xx, it invites no retry.
	Internal         = Status{http.StatusInternalServerError, "internal"}
	Unavailable      = Status{http.StatusServiceUnavailable, "unavailable"}
	Timeout          = Status{http.StatusServiceUnavailable, "timeout"}
)

// StatusOf returns the status of an error. An error that has neither a series.Kind nor a Status is Internal.
func StatusOf(err error) Status {
	kind := series.KindOf(err)
	explicit, hasStatus := errors.AsType[*statusError](err)
	isVague := kind == series.Internal || kind == series.Limited // Neither tells whether a retry can succeed.
	switch {
	case errors.Is(err, series.ErrCorrupt): // Rules wait for a repair as for an outage, but a client's retry is futile.
		return Internal
	case hasStatus && isVague:
		return explicit.status
	}
	return StatusOfKind(kind)
}

// StatusOfKind ignores the cause of an error. That suits writes, because senders drop what they do not retry.
// Prometheus retries a 429 only if retry_on_http_429 is set, so overload must be Unavailable rather than Limited.
func StatusOfKind(kind series.Kind) Status {
	return [...]Status{
		series.Internal: Internal, series.Invalid: BadData, series.Limited: TooManyRequests,
		series.Unavailable: Unavailable, series.Corrupt: Internal,
	}[kind]
}

// Errorf returns an error with the status s, which applies unless the error is also of kind Invalid, Unavailable or
// Corrupt. Unlike a series.Kind, a status does not survive an RPC.
func (s Status) Errorf(format string, args ...any) error {
	return &statusError{error: fmt.Errorf(format, args...), status: s}
}

type statusError struct {
	error
	status Status
}

func (e *statusError) Unwrap() error { return e.error }
