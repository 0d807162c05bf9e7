// Package querystats counts what a request reads, for query statistics, the slow-query log and the list of active
// queries.
package querystats

import (
	"context"
	"sync/atomic"
)

// Stats holds the counters of one request. They may be read while the request runs.
type Stats struct {
	// Series and Samples count what selectors have read. A row of aggregates counts as one sample.
	Series, Samples atomic.Int64
	// BucketRequests and BucketBytes count bucket reads, including those from a filesystem bucket.
	BucketRequests, BucketBytes atomic.Int64
	// CacheBytes counts bytes served from the disk cache instead of the bucket.
	CacheBytes atomic.Int64
	// IngesterBytes counts the labels and chunks received from other processes, including every replica.
	IngesterBytes atomic.Int64
	// Steps counts the steps that were looked up in the results cache, and CachedSteps those that it served.
	Steps, CachedSteps atomic.Int64
}

// reads lists the counters of what has been read. Queriers exchange them in this order.
func (s *Stats) reads() []*atomic.Int64 {
	return []*atomic.Int64{&s.Series, &s.Samples, &s.BucketRequests, &s.BucketBytes, &s.CacheBytes, &s.IngesterBytes}
}

// Reads returns what has been read, for Add.
func (s *Stats) Reads() (values []int64) {
	for _, c := range s.reads() {
		values = append(values, c.Load())
	}
	return values
}

// Add adds the Reads of other Stats, which may come from another process.
func (s *Stats) Add(values []int64) {
	for i, c := range s.reads() {
		if i < len(values) {
			c.Add(values[i])
		}
	}
}

// Bytes returns the bytes read from all sources.
func (s *Stats) Bytes() int64 {
	return s.BucketBytes.Load() + s.CacheBytes.Load() + s.IngesterBytes.Load()
}

type contextKey struct{}

// NewContext returns a context whose reads are counted in the returned Stats.
func NewContext(ctx context.Context) (context.Context, *Stats) {
	s := &Stats{}
	return WithStats(ctx, s), s
}

// WithStats returns a context whose reads are counted in s.
func WithStats(ctx context.Context, s *Stats) context.Context {
	return context.WithValue(ctx, contextKey{}, s)
}

// FromContext returns the Stats of ctx, or new Stats if it has none.
func FromContext(ctx context.Context) *Stats {
	if s, ok := ctx.Value(contextKey{}).(*Stats); ok {
		return s
	}
	return &Stats{}
}
