package distributor

import (
	"fmt"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/varvedb/varve/pkg/series"
)

// inflightBytes tracks the memory of all in-flight requests.
type inflightBytes struct {
	used atomic.Int64
	max  int64
}

// reservation is one request's share of inflightBytes.
type reservation struct {
	inflight *inflightBytes
	bytes    int64
}

// grow reserves n more bytes. It fails with a retryable error, because memory is freed as other requests finish.
func (r *reservation) grow(n int) error {
	if used := r.inflight.used.Add(int64(n)); used > r.inflight.max {
		r.inflight.used.Add(-int64(n))
		return series.Errorf(series.Unavailable,
			"distributor overloaded: %d bytes of writes in flight, need %d more (limit %d)",
			used-int64(n), n, r.inflight.max)
	}
	r.bytes += int64(n)
	return nil
}

func (r *reservation) release() {
	r.inflight.used.Add(-r.bytes)
	r.bytes = 0
}

// rateLimiter is a token bucket for a tenant's samples. Requests are admitted while the balance is positive and charged
// afterward, even if that makes it negative. A request can therefore be rejected before it is decoded, and one with
// more samples than the burst size can still succeed.
type rateLimiter struct {
	rate      float64 // Cluster-wide samples per second, or 0 for no limit.
	burst     float64
	instances func() int // Returns the number of distributors.

	mu         sync.Mutex
	tokens     float64
	lastRefill time.Time
}

func newRateLimiter(rate float64, burst int, instances func() int) *rateLimiter {
	l := &rateLimiter{rate: rate, burst: float64(burst), instances: instances}
	_, l.tokens = l.localLimits()
	return l
}

// localLimits returns this distributor's share of the rate and burst size.
func (l *rateLimiter) localLimits() (rate, burst float64) {
	n := l.instances()
	return perInstance(l.rate, n), max(1, perInstance(l.burst, n))
}

func (l *rateLimiter) String() string {
	s := fmt.Sprintf("%g samples/s", l.rate)
	if local, _ := l.localLimits(); local != l.rate {
		s += fmt.Sprintf(" (%g on this distributor)", local)
	}
	return s
}

// perInstance divides a cluster-wide limit between distributors, assuming that senders are spread evenly. A count of 0
// is treated as 1, because this distributor may not be in the membership list yet.
func perInstance(limit float64, distributors int) float64 {
	return limit / float64(max(1, distributors))
}

// retryAfter returns the time until the balance is positive again, or 0 if it already is.
func (l *rateLimiter) retryAfter(now time.Time) time.Duration {
	if l.rate <= 0 {
		return 0
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.refill(now)
	if l.tokens > 0 {
		return 0
	}
	rate, _ := l.localLimits()
	seconds := (1 - l.tokens) / rate
	return time.Duration(min(math.Ceil(seconds), 3600)) * time.Second
}

// charge takes n tokens. A negative n is a refund.
func (l *rateLimiter) charge(now time.Time, n int) {
	if l.rate <= 0 {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.refill(now)
	l.tokens -= float64(n)
}

func (l *rateLimiter) refill(now time.Time) {
	if l.lastRefill.IsZero() {
		l.lastRefill = now
	}
	if elapsed := now.Sub(l.lastRefill); elapsed > 0 {
		rate, burst := l.localLimits()
		l.tokens = min(burst, l.tokens+elapsed.Seconds()*rate)
		l.lastRefill = now
	}
}
