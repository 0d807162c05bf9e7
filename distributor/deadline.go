package distributor

import (
	"errors"
	"io"
	"net"
	"net/http"
	"time"

	"github.com/varvedb/varve/pkg/series"
)

// A body holds memory that is for all writes while it comes. So it has to go on: who sends 16 MB but for the last byte, and waits, would
// else hold these for as long as a slow sender may take.

// pace tells how long to wait for a body that goes on: it has to grow by a part of what has come within each pause. One that comes steadily does, however slowly,
// until it has taken a multiple of pause.
type pace struct {
	pause time.Duration
	end   time.Time // when it must be here, however it comes
	came  int       // bytes
	had   int       // bytes at since
	since time.Time // when it had grown enough last
}

// growth is the part of a body that has to come within a pause, 1/growth: a steady sender is let off before growth pauses are over, and it costs
// bandwidth to hold memory.
const growth = 32

// until returns when to give up, given that n more bytes have come now.
func (p *pace) until(n int, now time.Time) time.Time {
	p.came += n
	if p.came-p.had > p.had/growth {
		p.had, p.since = p.came, now
	}
	if stalled := p.since.Add(p.pause); stalled.Before(p.end) {
		return stalled
	}
	return p.end
}

// pacedBody is a request's body that is given up when it stalls. It goes by the time of the machine, as connections do.
type pacedBody struct {
	from  io.Reader
	conn  *http.ResponseController
	pace  pace
	until time.Time // the connection's deadline
	most  time.Duration
}

func (d *Distributor) pacedBody(w http.ResponseWriter, r *http.Request) *pacedBody {
	now := time.Now()
	b := &pacedBody{from: r.Body, conn: http.NewResponseController(w), pace: pace{pause: d.cfg.BodyPause, end: now.Add(d.cfg.BodyTime), since: now}, most: d.cfg.BodyTime}
	b.wait(b.pace.until(0, now))
	return b
}

// wait has reads fail from then on; the zero time is never. Where a connection has no deadlines the server's own stay.
func (b *pacedBody) wait(until time.Time) {
	b.until = until
	_ = b.conn.SetReadDeadline(until)
}

// Read implements io.Reader.
func (b *pacedBody) Read(p []byte) (int, error) {
	n, err := b.from.Read(p)
	var timeout net.Error
	switch {
	case err == io.EOF:
		b.wait(time.Time{}) // the server reads on, to see whether the client goes away: a deadline would look like that
	case errors.As(err, &timeout) && timeout.Timeout():
		return n, series.Errorf(series.Unavailable, "read body: given up after %d bytes, as it has stalled for %s or took longer than %s: %w", b.pace.came+n, b.pace.pause, b.most, err)
	case err == nil:
		// Most bodies are here long before it is worth the call.
		if until := b.pace.until(n, time.Now()); until.Sub(b.until) > b.pace.pause/8 {
			b.wait(until)
		}
	}
	return n, err
}
