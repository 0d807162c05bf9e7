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

// Add adds what other has read to s.
func (s *Stats) Add(other *Stats) {
	s.Series.Add(other.Series.Load())
	s.Samples.Add(other.Samples.Load())
	s.BucketRequests.Add(other.BucketRequests.Load())
	s.BucketBytes.Add(other.BucketBytes.Load())
	s.CacheBytes.Add(other.CacheBytes.Load())
	s.IngesterBytes.Add(other.IngesterBytes.Load())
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
