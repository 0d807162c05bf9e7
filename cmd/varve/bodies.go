package main

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"net/http"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/httpapi"
)

const (
	// maxBodyBytes limits the bodies of requests other than writes and queries. The largest are rule files.
	maxBodyBytes  = 4 << 20
	maxBodyMemory = budget.BodyFactor * maxBodyBytes
)

// bufferBody reads the whole body of a request before it calls h. The body's memory is reserved as it arrives, and
// until h returns, so neither slow clients nor requests that wait for their turn can fill the heap.
func bufferBody(pool *budget.Pool, h http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if r.ContentLength == 0 {
			h(w, r)
			return
		}
		_, memory, err := pool.Admit(r.Context(), maxBodyMemory)
		if err != nil {
			httpapi.WriteFailure(w, httpapi.Unavailable, err.Error())
			return
		}
		defer memory.Close()

		memory.LimitBody(w, r, maxBodyBytes)
		body, err := io.ReadAll(r.Body)
		if errors.Is(err, budget.ErrExceeded) {
			httpapi.WriteFailure(w, httpapi.Unavailable,
				"the bodies of other requests have taken all the memory that is set aside for them; retry later")
			return
		}
		if err != nil {
			message := fmt.Sprintf("read body of at most %d bytes: %v", maxBodyBytes, err)
			httpapi.WriteFailure(w, httpapi.BadData, message)
			return
		}
		r.Body = io.NopCloser(bytes.NewReader(body))
		h(w, r)
	}
}
