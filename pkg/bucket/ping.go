package bucket

import (
	"context"
	"sync"
	"time"

	"github.com/varvedb/varve/pkg/series"
)

// A bucket that accepts requests and never answers them is worse than one that is down: its callers hold their locks
// and query slots until they time out. Calls that somebody is waiting for therefore use FailFast.
//
// One slow call proves little, so it only causes a ping, a request for the existence of an object. The bucket hangs
// from the time that a ping is overdue until one is answered.
const (
	// pingAfter is how long a FailFast call makes no progress before it causes a ping.
	pingAfter = time.Second
	// minPingWait is how long a ping takes at least before it is overdue.
	minPingWait = 2 * time.Second
	// pingTimeout is when a ping is replaced, because its connection may stay dead after the bucket has returned.
	pingTimeout = 5 * time.Second
	// pingObject does not exist.
	pingObject = "__varve__/ping"
)

// ErrHanging is the error of FailFast calls while the bucket hangs. It is of kind series.Unavailable.
var ErrHanging = series.Errorf(series.Unavailable, "bucket has stopped answering requests")

type failFastKey struct{}

// FailFast returns a context whose calls fail with ErrHanging as soon as the bucket is known to hang. That takes three
// seconds for the first call, and no time for later ones.
func FailFast(ctx context.Context) context.Context {
	return context.WithValue(ctx, failFastKey{}, true)
}

func failsFast(ctx context.Context) bool { return ctx.Value(failFastKey{}) != nil }

// Hanging reports whether the bucket is known to hang. It does no I/O.
func (c *Client) Hanging() bool { return c.watched != nil && isClosed(c.watched.pinger.hangs()) }

// pinger finds out whether a bucket hangs. It is safe for concurrent use.
type pinger struct {
	// ping returns once the bucket has answered, be it with an error, or ctx is done.
	ping func(ctx context.Context)
	// onTimeout is called for each ping that is not answered within pingTimeout.
	onTimeout func()
	ctx       context.Context
	stop      context.CancelFunc

	mu      sync.Mutex    // Guards the fields below.
	running bool          // A goroutine is in run.
	hanging chan struct{} // Closed while the bucket hangs, and replaced afterward.
	// wait is how long a ping may take. It follows the latency, so that a slow bucket is not taken for a hanging one.
	wait time.Duration
}

func newPinger(ping func(context.Context), onTimeout func()) *pinger {
	p := &pinger{ping: ping, onTimeout: onTimeout, hanging: make(chan struct{}), wait: minPingWait}
	p.ctx, p.stop = context.WithCancel(context.Background())
	return p
}

// hangs returns a channel that is closed if the bucket hangs, or once it does.
func (p *pinger) hangs() <-chan struct{} {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.hanging
}

// start pings in the background, unless that is going on already.
func (p *pinger) start() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if !p.running {
		p.running = true
		go p.run(p.wait)
	}
}

// run pings until an answer arrives in time. It goes on after a late answer, which may only mark the end of an outage,
// and so says little about the latency.
func (p *pinger) run(wait time.Duration) {
	for p.ctx.Err() == nil {
		latency := p.pingOnce(wait)
		if latency >= pingTimeout {
			p.onTimeout()
			continue
		}
		inTime := latency < wait
		wait = max(minPingWait, 2*latency)

		p.mu.Lock()
		if isClosed(p.hanging) {
			p.hanging = make(chan struct{})
		}
		p.wait = wait
		p.running = !inTime
		p.mu.Unlock()
		if inTime {
			return
		}
	}
}

// pingOnce returns the latency of a ping, and marks the bucket as hanging as soon as that exceeds wait.
func (p *pinger) pingOnce(wait time.Duration) time.Duration {
	start := time.Now()
	ctx, cancel := context.WithTimeout(p.ctx, pingTimeout)
	defer cancel()
	done := make(chan struct{})
	go func() {
		defer close(done)
		p.ping(ctx)
	}()

	select {
	case <-done:
	case <-ctx.Done():
	case <-time.After(wait):
	}
	if time.Since(start) >= min(wait, pingTimeout) {
		p.markHanging()
	}
	<-done // On a hung mount, this waits for the mount to return.
	return time.Since(start)
}

func (p *pinger) markHanging() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if !isClosed(p.hanging) {
		close(p.hanging)
	}
}

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}
