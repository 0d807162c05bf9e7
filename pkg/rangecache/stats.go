package ranges

import (
	"context"
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"
)

// Stats counts what one query reads.
type Stats struct {
	// Requests and Bytes are those to and from the bucket, be it a folder or not.
	Requests, Bytes atomic.Int64
	// CacheBytes were read from the cache.
	CacheBytes atomic.Int64
}

type statsKey struct{}

// WithStats returns the context of a query whose reads are counted.
func WithStats(ctx context.Context) (context.Context, *Stats) {
	s := &Stats{}
	return context.WithValue(ctx, statsKey{}, s), s
}

// StatsOf returns what the query of a context has read so far.
func StatsOf(ctx context.Context) *Stats {
	if s, ok := ctx.Value(statsKey{}).(*Stats); ok {
		return s
	}
	return &Stats{}
}

func (o *object) countRequest() {
	o.stats.Requests.Add(1)
	o.r.metrics.requests.Inc()
}

func (o *object) countFetched(bytes int) {
	o.stats.Bytes.Add(int64(bytes))
	o.r.metrics.bytes.Add(float64(bytes))
}

func (o *object) countCached(bytes int) {
	o.stats.CacheBytes.Add(int64(bytes))
	o.r.metrics.cacheBytes.Add(float64(bytes))
}

type metrics struct{ requests, failures, bytes, cacheBytes, damage, unkept prometheus.Counter }

func newMetrics(reg prometheus.Registerer) *metrics {
	counter := func(name, help string) prometheus.Counter {
		c := prometheus.NewCounter(prometheus.CounterOpts{Name: name, Help: help})
		if reg != nil {
			reg.MustRegister(c)
		}
		return c
	}
	return &metrics{
		requests: counter("varve_ranges_requests_total",
			"Requests for parts of objects in the bucket; reads of files where it is a folder."),
		failures: counter("varve_ranges_request_failures_total",
			"Requests for parts of objects that failed or stalled. Most are repeated."),
		bytes: counter("varve_ranges_bytes_total",
			"Bytes of parts of objects that came from the bucket."),
		cacheBytes: counter("varve_ranges_cache_bytes_total",
			"Bytes of parts of objects that came from the cache."),
		damage: counter("varve_ranges_cache_damage_total",
			"Pieces of objects in the cache that were not what had been written."),
		unkept: counter("varve_ranges_cache_write_failures_total",
			"Pieces of objects that could not be written to the cache."),
	}
}
