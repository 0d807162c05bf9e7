package bucket

import (
	"context"
	"sync"
	"time"

	"github.com/varvedb/varve/pkg/series"
)

// A bucket that accepts requests and never answers them is worse than one that refuses them: its callers hold their
// locks and query slots until they time out. Calls that somebody is waiting for therefore use FailFast or LimitWait.
//
// One slow call proves little, so it only causes a ping, a request that is trivial for a working store. The bucket
// hangs from the time that a ping is overdue until one is answered. Once a ping has timed out, the hang is lasting.
const (
	// pingAfter is how long a call makes no progress before it causes a ping.
	pingAfter = time.Second
	// minPingWait is how long a ping takes at least before it is overdue.
	minPingWait = 2 * time.Second
	// pingTimeout is when a ping is replaced, because its connection may stay dead after the bucket has returned.
	pingTimeout = 10 * time.Second

	// pingObject is installation.Object. It exists, so that reading it takes more than the store's index.
	pingObject = "__varve__/installation.json"
	// pingDir does not exist. Listings have their own pings, because queries can do without them for a long time.
	pingDir = "__varve__/ping/"
)

// ErrHanging is the error of calls that do not wait for a bucket that hangs. It is of kind series.Unavailable.
var ErrHanging = series.Errorf(series.Unavailable, "bucket has stopped answering requests")

type (
	failFastKey  struct{}
	limitWaitKey struct{}
)

// FailFast returns a context whose calls fail with ErrHanging as soon as the bucket is known to hang. That takes three
// seconds for the first call, and no time for later ones. It is for callers that have an alternative to the bucket, and
// takes precedence over LimitWait.
func FailFast(ctx context.Context) context.Context {
	return context.WithValue(ctx, failFastKey{}, true)
}

// LimitWait returns a context whose calls sit out a short stall, but fail with ErrHanging once the bucket has hung for
// ten seconds. It is for callers that need the bucket, and hold up other work while they wait.
func LimitWait(ctx context.Context) context.Context {
	return context.WithValue(ctx, limitWaitKey{}, true)
}

// Hanging reports whether reads of objects are known to hang. It does no I/O.
func (c *Client) Hanging() bool { return c.watched != nil && c.watched.objectPinger.isHanging() }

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
	lasting chan struct{} // Likewise, but closed only once a ping has timed out.
	// wait is how long a ping may take. It follows the latency, so that a slow bucket is not taken for a hanging one.
	wait time.Duration
}

func newPinger(ping func(context.Context), onTimeout func()) *pinger {
	p := &pinger{ping: ping, onTimeout: onTimeout, wait: minPingWait}
	p.hanging = make(chan struct{})
	p.lasting = make(chan struct{})
	p.ctx, p.stop = context.WithCancel(context.Background())
	return p
}

func (p *pinger) isHanging() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return isClosed(p.hanging)
}

// giveUp returns a channel that is closed once a call with ctx must fail with ErrHanging, or nil if it never must.
func (p *pinger) giveUp(ctx context.Context) <-chan struct{} {
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case ctx.Value(failFastKey{}) != nil:
		return p.hanging
	case ctx.Value(limitWaitKey{}) != nil:
		return p.lasting
	default:
		return nil
	}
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
		wait = min(max(minPingWait, 2*latency), pingTimeout)

		p.mu.Lock()
		if isClosed(p.hanging) {
			p.hanging = make(chan struct{})
		}
		if isClosed(p.lasting) {
			p.lasting = make(chan struct{})
		}
		p.wait = wait
		p.running = !inTime
		p.mu.Unlock()
		if inTime {
			return
		}
	}
}

// pingOnce returns the latency of a ping. Meanwhile, it closes p.hanging after wait, and p.lasting after pingTimeout.
func (p *pinger) pingOnce(wait time.Duration) time.Duration {
	start := time.Now()
	ctx, cancel := context.WithCancel(p.ctx)
	defer cancel()
	done := make(chan struct{})
	go func() {
		defer close(done)
		p.ping(ctx)
	}()

	closeAfter := func(d time.Duration, signal chan struct{}) {
		select {
		case <-done:
		case <-time.After(d - time.Since(start)):
			if !isClosed(signal) {
				close(signal)
			}
		}
	}
	// Only the goroutine in run closes or replaces these channels, so it needs no lock to read the fields.
	closeAfter(wait, p.hanging)
	closeAfter(pingTimeout, p.lasting)
	cancel()
	<-done // On a hung mount, this waits for the mount to return.
	return time.Since(start)
}

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}
