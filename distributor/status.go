package distributor

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/proto/clusterpb"
)

const (
	// rateWindow is a multiple of the usual scrape intervals, so it holds the same number of scrapes at any time.
	rateWindow    = time.Minute
	windowBuckets = 60
)

// window counts the events of a sliding time range, which moves on one bucket at a time.
type window struct {
	length  time.Duration
	buckets [windowBuckets]struct{ tick, count int64 }
}

// tick returns the number of buckets from the Unix epoch to now.
func (w *window) tick(now time.Time) int64 {
	return now.UnixMilli() / (w.length.Milliseconds() / windowBuckets)
}

func (w *window) add(now time.Time, n int) {
	tick := w.tick(now)
	b := &w.buckets[tick%windowBuckets]
	// The buckets form a ring. One with another tick is left over from an earlier turn.
	if b.tick != tick {
		b.tick = tick
		b.count = 0
	}
	b.count += int64(n)
}

func (w *window) sum(now time.Time) (total int64) {
	for _, b := range w.buckets {
		if age := w.tick(now) - b.tick; age >= 0 && age < windowBuckets {
			total += b.count
		}
	}
	return total
}

// recentWrites holds what has become of the samples of a tenant's senders. It is safe for concurrent use.
type recentWrites struct {
	mu       sync.Mutex
	accepted window
	rejected map[series.Reason]*recentRejections // The set of reasons is fixed, which bounds it.
}

type recentRejections struct {
	samples  window
	requests window // Those that have failed as a whole.
	last     time.Time
	example  string
}

func newRecentWrites() *recentWrites {
	return &recentWrites{accepted: window{length: rateWindow}, rejected: map[series.Reason]*recentRejections{}}
}

// add records the outcome of a request.
func (w *recentWrites) add(now time.Time, res *series.AppendResult) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.accepted.add(now, res.Samples+res.Histograms)
	example := res.Rejected.First
	res.Rejected.Each(func(reason series.Reason, n int) {
		w.reject(now, reason, n, 0, example)
		example = "" // A request has a message only for its first reason.
	})
}

// reject counts rejected samples and whole requests. An empty example keeps the reason's previous one. The caller must
// hold w.mu.
func (w *recentWrites) reject(now time.Time, reason series.Reason, samples, requests int, example string) {
	r := w.rejected[reason]
	if r == nil || now.Sub(r.last) >= rejectionExpiry {
		r = &recentRejections{samples: window{length: rejectionExpiry}, requests: window{length: rejectionExpiry}}
		w.rejected[reason] = r
	}
	r.samples.add(now, samples)
	r.requests.add(now, requests)
	r.last = now
	r.example = cmp.Or(example, r.example)
}

func (w *recentWrites) clear() {
	w.mu.Lock()
	defer w.mu.Unlock()
	clear(w.accepted.buckets[:])
	clear(w.rejected)
}

// recordRefusal records a request that has failed as a whole. Only the samples that had been decoded are counted, so
// none if it was refused before its body was read.
func (d *Distributor) recordRefusal(ctx context.Context, req *request, err error) {
	name, _ := tenant.FromContext(ctx) // On error, the name is empty and has no state.
	t := d.tenants.find(name)
	if t == nil {
		return
	}
	if d.catalog != nil {
		if v := d.catalog.Known(name); v != nil && v.Deleted() {
			return // The next tenant of this name must start with a clean record.
		}
	}
	var reason series.Reason
	switch series.KindOf(err) {
	case series.Invalid:
		reason = series.ReasonRequestRejected
	case series.Limited:
		reason = series.ReasonRateLimited
	default:
		reason = "unavailable"
	}
	example := fmt.Sprintf("%.1000s", err)
	t.recent.mu.Lock()
	defer t.recent.mu.Unlock()
	t.recent.reject(d.now(), reason, req.received, 1, example)
}

// IngestionStatus describes what this distributor has recently accepted and rejected from the tenant's senders.
func (d *Distributor) IngestionStatus(tenant string) *clusterpb.IngestionStatusResponse {
	status := &clusterpb.IngestionStatusResponse{}
	t := d.tenants.find(tenant)
	if t == nil {
		return status
	}
	now := d.now()
	status.OtlpRejections = t.otlpRejections.messages(now)
	status.Lost = t.losses.list(now)
	t.recent.mu.Lock()
	defer t.recent.mu.Unlock()
	status.SamplesPerSecond = float64(t.recent.accepted.sum(now)) / rateWindow.Seconds()
	for reason, r := range t.recent.rejected {
		if now.Sub(r.last) >= rejectionExpiry {
			continue
		}
		status.Rejected = append(status.Rejected, &clusterpb.RejectedSamples{
			Reason:       string(reason),
			Samples:      r.samples.sum(now),
			Requests:     r.requests.sum(now),
			Example:      strings.ToValidUTF8(r.example, "\uFFFD"), // Protobuf refuses anything else.
			LastRejected: r.last.UnixMilli(),
		})
	}
	return status
}
