package distributor

import (
	"errors"
	"io"
	"net"
	"net/http"
	"time"

	"github.com/varvedb/varve/pkg/series"
)

const (
	// bodyReadTimeout limits the total time spent reading a request body.
	bodyReadTimeout = 2 * time.Minute
	// A body is stalled unless it grows by 1/minGrowthDivisor of its current size within each stall timeout (10s).
	// A slow but steady sender passes: after n stall timeouts, its body grows by 1/n in the next one, and
	// bodyReadTimeout expires long before n reaches 32.
	minGrowthDivisor = 32
)

// stallDeadline computes the read deadline of a request body.
//
// A partially received body counts against the in-flight memory limit shared by all writes. Requiring progress in
// proportion to its size prevents a client from holding 16 MB for the whole read timeout by withholding the last byte.
type stallDeadline struct {
	timeout       time.Duration // Maximum time without progress.
	end           time.Time     // Deadline regardless of progress.
	received      int           // Bytes read so far.
	progressBytes int           // Value of received at progressAt.
	progressAt    time.Time     // Last time the body made progress.
}

// advance records that n more bytes have arrived and returns the new deadline.
func (s *stallDeadline) advance(n int, now time.Time) time.Time {
	s.received += n
	growth := s.received - s.progressBytes
	if growth > s.progressBytes/minGrowthDivisor {
		s.progressBytes = s.received
		s.progressAt = now
	}
	if deadline := s.progressAt.Add(s.timeout); deadline.Before(s.end) {
		return deadline
	}
	return s.end
}

// deadlineReader reads a request body and fails if it stalls. It uses the system clock, as connection deadlines do.
type deadlineReader struct {
	body     io.Reader
	conn     *http.ResponseController
	stall    stallDeadline
	deadline time.Time // Currently set on conn.
}

func newDeadlineReader(w http.ResponseWriter, r *http.Request, stallTimeout time.Duration) *deadlineReader {
	now := time.Now()
	dr := &deadlineReader{
		body:  r.Body,
		conn:  http.NewResponseController(w),
		stall: stallDeadline{timeout: stallTimeout, end: now.Add(bodyReadTimeout), progressAt: now},
	}
	dr.setDeadline(dr.stall.advance(0, now))
	return dr
}

func (r *deadlineReader) setDeadline(deadline time.Time) {
	r.deadline = deadline
	_ = r.conn.SetReadDeadline(deadline) // If unsupported, the server's own timeouts still apply.
}

// Read implements io.Reader.
func (r *deadlineReader) Read(p []byte) (int, error) {
	n, err := r.body.Read(p)
	var netErr net.Error
	switch {
	case err == io.EOF:
		// Clear the deadline: net/http keeps reading to detect a disconnect, and would mistake a timeout for one.
		r.setDeadline(time.Time{})
	case errors.As(err, &netErr) && netErr.Timeout():
		return n, series.Errorf(series.Unavailable,
			"read body: timed out after %d bytes (stall timeout %s, total timeout %s): %w",
			r.stall.received+n, r.stall.timeout, bodyReadTimeout, err)
	case err == nil:
		// Only extend the deadline by significant amounts, so that most requests never have to update it.
		if deadline := r.stall.advance(n, time.Now()); deadline.Sub(r.deadline) > r.stall.timeout/8 {
			r.setDeadline(deadline)
		}
	}
	return n, err
}
