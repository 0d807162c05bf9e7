package api

import (
	"bytes"
	"context"
	"fmt"
	"net/http"

	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/querier"
)

// explainData is the payload of /api/v1/explain.
type explainData struct {
	*querier.Explanation
	Text string `json:"text"`
}

// serveExplain serves /api/v1/explain. It passes the request to Prometheus' handler for instant or range queries, so
// that parameters, errors and annotations are those of the query, and replaces the result with the plan.
func (a *API) serveExplain(router http.Handler) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		analyze, err := httpapi.BoolParam(r.Form, "analyze", false)
		if err != nil {
			a.respondError(w, r, err)
			return
		}
		ctx, explanation := querier.WithExplanation(r.Context(), analyze)
		query := r.Clone(context.WithValue(ctx, senderKey{}, nil)) // The result is not streamed to the client.
		query.URL.Path = "/query"
		if r.Form.Has("start") || r.Form.Has("end") || r.Form.Has("step") {
			query.URL.Path = "/query_range"
		}
		query.Header.Del("Accept") // The response is decoded as JSON below.
		buffered := &bufferedResponse{header: http.Header{}, code: http.StatusOK}
		router.ServeHTTP(buffered, query)

		resp, err := httpapi.Read[any](buffered)
		if err != nil {
			a.respondError(w, r, fmt.Errorf("decode query response: %w", err))
			return
		}
		resp.Data = nil
		if explanation.Plan != nil {
			resp.Data = explainData{Explanation: explanation, Text: explanation.String()}
		}
		httpapi.Write(w, buffered.code, resp)
	}
}

// bufferedResponse is an http.ResponseWriter that keeps the response in memory.
type bufferedResponse struct {
	bytes.Buffer
	header http.Header
	code   int
}

func (b *bufferedResponse) Header() http.Header { return b.header }

func (b *bufferedResponse) WriteHeader(code int) { b.code = code }
