package api

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"slices"
	"sync/atomic"
	"time"

	"github.com/prometheus/prometheus/util/annotations"
	v1 "github.com/prometheus/prometheus/web/api/v1"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier"
)

// handlerFunc returns the data of a response. If it has neither data nor warnings, the status is 204.
type handlerFunc func(w http.ResponseWriter, r *http.Request) (any, annotations.Annotations, error)

// wrap returns a handler that sends what handle returns in Prometheus' envelope, with compression.
func (a *API) wrap(handle handlerFunc) http.Handler {
	return a.compress(func(w http.ResponseWriter, r *http.Request) {
		data, warnings, err := handle(w, r)
		switch {
		case err != nil:
			a.respondError(w, r, err)
		case data == nil && len(warnings) == 0:
			w.WriteHeader(http.StatusNoContent)
		default:
			texts, _ := warnings.AsStrings("", 0, 0)
			slices.Sort(texts)
			httpapi.Write(w, http.StatusOK, httpapi.Response[any]{Status: httpapi.Success, Data: data, Warnings: texts})
		}
	})
}

// tenantFunc is a handlerFunc for a single tenant.
type tenantFunc func(w http.ResponseWriter, r *http.Request, tenant string) (any, annotations.Annotations, error)

// forTenant is like wrap, and rejects a request for several tenants.
func (a *API) forTenant(handle tenantFunc) http.Handler {
	return a.wrap(func(w http.ResponseWriter, r *http.Request) (any, annotations.Annotations, error) {
		tenantID, err := tenant.FromContext(r.Context())
		if err != nil {
			return nil, nil, err
		}
		return handle(w, r, tenantID)
	})
}

func (a *API) respondError(w http.ResponseWriter, r *http.Request, err error) {
	if tooLarge, ok := errors.AsType[*http.MaxBytesError](err); ok {
		message := fmt.Sprintf("request body exceeds the limit of %d bytes", tooLarge.Limit)
		httpapi.WriteFailure(w, httpapi.TooLarge, message)
		return
	}
	if errors.Is(err, catalog.ErrDeleted) {
		httpapi.WriteFailure(w, httpapi.Gone, err.Error())
		return
	}
	// After an interruption, err may say no more than "context canceled".
	err = cmp.Or(querier.Interruption(r.Context()), err)
	status := querier.ClassifyError(r.Context(), err)
	if status == httpapi.Unavailable {
		w.Header().Set("Retry-After", "5")
	}
	httpapi.WriteFailure(w, status, err.Error())
}

// deadlineWriter extends the write deadline as long as the client keeps reading, up to a hard limit. Without a
// deadline, a stalled client would block the handler indefinitely.
type deadlineWriter struct {
	http.ResponseWriter
	control   *http.ResponseController
	timeout   time.Duration
	end       time.Time    // hard limit; zero means none
	code      int          // status of the response; zero until it has started
	errStatus *errorStatus // set for remote read, whose handler reports every read error as 500

	receiving   atomic.Bool // the request's body is being read
	sending     atomic.Bool // a successful response has started
	interrupted atomic.Bool // see querier.Interruption
}

// writeSize is the number of bytes a client must read within each deadlineWriter.timeout to stay connected.
const writeSize = 64 << 10

func newDeadlineWriter(w http.ResponseWriter, timeout time.Duration) *deadlineWriter {
	return &deadlineWriter{ResponseWriter: w, control: http.NewResponseController(w), timeout: timeout}
}

func (w *deadlineWriter) WriteHeader(code int) {
	if code == http.StatusInternalServerError && w.errStatus != nil {
		if recorded := w.errStatus.Load(); recorded != 0 {
			code = int(recorded)
		}
	}
	if w.code == 0 {
		w.code = code
	}
	if code != http.StatusOK { // An error is short, and may be what tells the client that time has run out.
		w.end = time.Time{}
	}
	if h := w.Header(); len(h["Vary"]) > 1 { // Both the compressor and Prometheus' API add Accept-Encoding.
		h["Vary"] = slices.Compact(slices.Sorted(slices.Values(h["Vary"])))
	}
	w.ResponseWriter.WriteHeader(code)
}

func (w *deadlineWriter) Write(p []byte) (int, error) {
	if w.code == 0 {
		w.code = http.StatusOK
	}
	w.sending.Store(w.code == http.StatusOK)
	written := 0
	for {
		chunk := p[written:min(written+writeSize, len(p))]
		w.extend()
		pastHardLimit := !w.end.IsZero() && !time.Now().Before(w.end)
		if pastHardLimit {
			return written, fmt.Errorf("write response: %w", os.ErrDeadlineExceeded)
		}
		n, err := w.ResponseWriter.Write(chunk)
		written += n
		if err != nil || written == len(p) {
			return written, err
		}
	}
}

// Flush implements http.Flusher, which streamed remote reads need.
func (w *deadlineWriter) Flush() {
	w.extend()
	_ = w.control.Flush() // the next write reports any error
}

// extend resets the write deadline. It has no effect on writers that do not support deadlines.
func (w *deadlineWriter) extend() {
	deadline := time.Now().Add(w.timeout)
	if !w.end.IsZero() && w.end.Before(deadline) {
		deadline = w.end
	}
	_ = w.control.SetWriteDeadline(deadline)
	w.abortIfInterrupted() // last, so that a concurrent abort cannot be undone
}

// abortIfInterrupted makes writes fail once both interrupted and sending are set. It is called after setting either
// flag, so their order does not matter.
func (w *deadlineWriter) abortIfInterrupted() {
	if w.interrupted.Load() && w.sending.Load() {
		_ = w.control.SetWriteDeadline(time.Now())
	}
}

// abortOnInterruption stops waiting for the client if the query of ctx is interrupted, whether for the rest of its
// body or for it to read a successful response. An error response is still sent. The handler must call stop before it
// returns.
func (w *deadlineWriter) abortOnInterruption(ctx context.Context) (stop func()) {
	done := make(chan struct{})
	cancel := context.AfterFunc(ctx, func() {
		defer close(done)
		w.interrupted.Store(querier.Interruption(ctx) != nil)
		w.abortIfInterrupted()
		if w.interrupted.Load() && w.receiving.Load() {
			_ = w.control.SetReadDeadline(time.Now())
		}
	})
	return func() {
		if !cancel() { // The callback has started, and must not use the writer after the handler has returned.
			<-done
		}
	}
}

// Unwrap exposes the underlying writer to http.ResponseController.
func (w *deadlineWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }

// errorStatus holds the status code of a remote read's first ingester or bucket error, or 0.
type errorStatus struct{ atomic.Int32 }

func (s *errorStatus) record(ctx context.Context, err error) {
	s.CompareAndSwap(0, int32(querier.ClassifyError(ctx, err).Code))
}

// overrideStatus chooses the status code for an API error. It is generic because Prometheus does not export the type
// of errNum.
func overrideStatus[N comparable](errNum N, err error) (code int, override bool) {
	if code, ok := querier.StatusCode(err); ok {
		return code, true
	}
	if any(errNum) == any(v1.ErrorUnavailable) {
		return http.StatusServiceUnavailable, true
	}
	return 0, false
}
