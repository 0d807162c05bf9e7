package budget

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"net/http"

	"github.com/varvedb/varve/pkg/httpapi"
)

// BodyFactor is the memory of a request body per byte: for the buffer, its growth and the decoded copy.
const BodyFactor = 3

const (
	// MaxBufferedBody is the most bytes that BufferBody accepts. The largest such bodies are rule files.
	MaxBufferedBody = 4 << 20
	// MaxBufferedMemory is the most that BufferBody reserves for one request.
	MaxBufferedMemory = BodyFactor * MaxBufferedBody
)

// LimitBody makes a read of r.Body fail beyond maxBytes, and reserves the body's memory as it arrives. A client that
// announces a large body thus occupies only what it has sent.
func (b *Budget) LimitBody(w http.ResponseWriter, r *http.Request, maxBytes int64) {
	r.Body = reservingBody{ReadCloser: http.MaxBytesReader(w, r.Body, maxBytes), budget: b}
}

type reservingBody struct {
	io.ReadCloser
	budget *Budget
}

func (b reservingBody) Read(p []byte) (int, error) {
	n, readErr := b.ReadCloser.Read(p)
	if err := b.budget.Reserve(BodyFactor * int64(n)); err != nil {
		return n, err
	}
	return n, readErr
}

// BufferBody reads the whole body of a request before it calls h. The body's memory is reserved as it arrives, and
// until h returns, so neither slow clients nor requests that wait for their turn can fill the heap.
func (p *Pool) BufferBody(h http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if r.ContentLength == 0 {
			h(w, r)
			return
		}
		_, memory, err := p.Admit(r.Context(), MaxBufferedMemory)
		if err != nil {
			httpapi.WriteFailure(w, httpapi.Unavailable, err.Error())
			return
		}
		defer memory.Close()

		memory.LimitBody(w, r, MaxBufferedBody)
		body, err := io.ReadAll(r.Body)
		if errors.Is(err, ErrExceeded) {
			httpapi.WriteFailure(w, httpapi.Unavailable,
				"the bodies of other requests have taken all the memory that is set aside for them; retry later")
			return
		}
		if err != nil {
			message := fmt.Sprintf("read body of at most %d bytes: %v", MaxBufferedBody, err)
			httpapi.WriteFailure(w, httpapi.BadData, message)
			return
		}
		r.Body = io.NopCloser(bytes.NewReader(body))
		h(w, r)
	}
}
