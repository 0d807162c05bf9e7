package distributor

import (
	"fmt"
	"math"
	"sync"
	"time"

	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// reservation is one request's part of the memory of all in-flight requests.
type reservation struct {
	account *fair.Account // Nil until the request is admitted.
	limit   int64
	bytes   int64
}

// reserve returns an empty reservation, which the caller must release.
func (d *Distributor) reserve(c fair.Client) reservation {
	return reservation{account: d.inflight.Open(c), limit: d.cfg.MaxInflightBytes}
}

// grow reserves n more bytes. Its error is retryable if other requests hold the memory, because they will finish.
func (r *reservation) grow(n int) error {
	if r.bytes+int64(n) > r.limit {
		return series.Errorf(series.Invalid, "request needs more than %d bytes of memory; send smaller batches: %w",
			r.limit, remotewrite.ErrTooLarge)
	}
	if !r.account.Take(int64(n), r.limit) {
		return series.Errorf(series.Unavailable,
			"distributor overloaded: tenant has %d bytes of writes in flight, need %d more (limit %d for all tenants)",
			r.account.TenantUsed(), n, r.limit)
	}
	r.bytes += int64(n)
	return nil
}

func (r *reservation) release() {
	if r.account != nil {
		r.account.Add(-r.bytes)
		r.account.Close()
	}
	*r = reservation{}
}

// rateLimiter is a token bucket for a tenant's samples. Requests are admitted while the balance is positive and charged
// afterward, even if that makes it negative. A request can therefore be rejected before it is decoded, and one with
// more samples than the burst size can still succeed.
type rateLimiter struct {
	tenant    string
	limits    tenant.LimitsFunc
	instances func() int // Returns the number of distributors.

	mu         sync.Mutex
	tokens     float64
	lastRefill time.Time // Zero before the first request, which therefore finds the bucket full.
}

// localLimits returns this distributor's share of the current rate, which is 0 for no limit, and of the burst size.
func (l *rateLimiter) localLimits() (rate, burst float64) {
	t := l.limits.For(l.tenant)
	if t.IngestionRate == 0 {
		return 0, 0
	}
	n := l.instances()
	return perInstance(t.IngestionRate, n), max(1, perInstance(float64(t.IngestionBurstSize), n))
}

func (l *rateLimiter) String() string {
	rate := l.limits.For(l.tenant).IngestionRate
	s := fmt.Sprintf("%g samples/s", rate)
	if local, _ := l.localLimits(); local != rate {
		s += fmt.Sprintf(" (%g on this distributor)", local)
	}
	return s
}

// perInstance divides a cluster-wide limit between distributors, assuming that senders are spread evenly. A count of 0
// is treated as 1, because this distributor may not be in the membership list yet.
func perInstance(limit float64, distributors int) float64 {
	return limit / float64(max(1, distributors))
}

// maxRetryAfter limits the wait in seconds, so that senders soon benefit if an operator raises the limit.
const maxRetryAfter = 60

// retryAfter returns the time until the balance is positive again, or 0 if it already is.
func (l *rateLimiter) retryAfter(now time.Time) time.Duration {
	tokens, rate := l.charge(now, 0) // Only refills the bucket.
	if rate > 0 && tokens <= 0 {
		secondsToOneToken := math.Ceil((1 - tokens) / rate)
		return time.Duration(min(secondsToOneToken, maxRetryAfter)) * time.Second
	}
	return 0
}

// charge takes n tokens, and returns the balance and the local rate. A negative n is a refund.
func (l *rateLimiter) charge(now time.Time, n int) (tokens, rate float64) {
	rate, burst := l.localLimits()
	if rate == 0 {
		return 0, 0
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.lastRefill.IsZero() {
		l.tokens = burst
		l.lastRefill = now
	}
	if elapsed := now.Sub(l.lastRefill); elapsed > 0 {
		l.tokens += elapsed.Seconds() * rate
		l.lastRefill = now
	}
	l.tokens = min(l.tokens, burst) - float64(n)
	return l.tokens, rate
}
