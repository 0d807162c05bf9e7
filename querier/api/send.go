package api

import (
	"context"
	"fmt"
	"net/http"

	"github.com/prometheus/prometheus/util/stats"
	v1 "github.com/prometheus/prometheus/web/api/v1"

	"github.com/varvedb/varve/querier/steps"
)

// Prometheus' API has its codec encode a response into one buffer, and passes the codec no context. To stream a query
// result instead, renderStats puts the request's sender into the response, the codec hands the response over to that
// sender and returns no bytes, and the sender encodes the result when the API writes the empty body.

// sender is the http.ResponseWriter of a request to an endpoint with a gate (a concurrency limit). It writes to the
// gzip compressor.
type sender struct {
	http.ResponseWriter
	api  *API
	r    *http.Request
	req  *request
	base int64 // bytes reserved for the request itself

	result  *v1.Response // the query result to stream, or nil
	started bool
	failed  bool // an error has been sent in place of the result
}

type senderKey struct{}

// senderStats carries a sender to the codec in place of the statistics, which may be nil.
type senderStats struct {
	stats.QueryStats
	sender *sender
}

// withSender calls h with a sender, if the request's endpoint has a gate.
func (a *API) withSender(h http.Handler, w http.ResponseWriter, r *http.Request) {
	if q := requestFromContext(r.Context()); q != nil {
		s := &sender{ResponseWriter: w, api: a, r: r, req: q, base: q.budget.Used()}
		w = s
		r = r.WithContext(context.WithValue(r.Context(), senderKey{}, s))
	}
	h.ServeHTTP(w, r)
}

// WriteHeader adjusts the budget to the result, which is all that the query still holds.
func (s *sender) WriteHeader(code int) {
	if s.result != nil {
		b := s.req.budget
		result := s.result.Data.(*v1.QueryData).Result
		needed := s.base + steps.ResultBytes(result)
		missing := needed - b.Used() // Negative if the query has reserved more than it still needs.
		b.Release(max(0, -missing))
		if err := b.Reserve(max(0, missing)); err != nil {
			s.failed = true
			s.api.respondError(s.ResponseWriter, s.r, err)
			return
		}
		s.Header().Set("Cache-Status", cacheStatus(s.req.stats.CachedSteps.Load(), s.req.stats.Steps.Load()))
	}
	s.ResponseWriter.WriteHeader(code)
}

// cacheStatus describes the use of the results cache in the format of RFC 9211.
func cacheStatus(cached, total int64) string {
	outcome := "fwd=partial"
	switch {
	case total == 0:
		return "Varve; fwd=bypass"
	case cached == 0:
		outcome = "fwd=miss"
	case cached == total:
		outcome = "hit"
	}
	return fmt.Sprintf(`Varve; %s; detail="%d of %d steps cached"`, outcome, cached, total)
}

func (s *sender) Write(p []byte) (int, error) {
	// For a query result, p is empty, and WriteHeader has reserved the memory. Otherwise p is the encoded response, or
	// its first part, whose buffer stays alive until the client has read it.
	if !s.started {
		s.started = true
		// If the budget has room for sending, this frees the request's slot in the gate, so that a slow client does not
		// block other queries.
		s.req.startSending(int64(cap(p)))
	}
	if s.failed {
		return len(p), nil
	}
	if s.result == nil {
		return s.ResponseWriter.Write(p)
	}
	if err := writeResult(s.ResponseWriter, s.result); err != nil {
		s.api.log.Debug("failed to write response", "err", err)
		panic(http.ErrAbortHandler) // a truncated response must not end normally
	}
	return len(p), nil
}

// Flush implements http.Flusher, which the search endpoints need.
func (s *sender) Flush() {
	_ = http.NewResponseController(s.ResponseWriter).Flush() // the next write reports any error
}
