package budget

import (
	"io"
	"net/http"
)

// BodyFactor is the memory of a request body per byte: for the buffer, its growth and the decoded copy.
const BodyFactor = 3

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
