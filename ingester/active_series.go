package ingester

import (
	"context"
	"fmt"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunks"

	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/slots"
)

// The series limit applies to active series. Inactive series stay in the head until they are compacted or evicted, but
// do not count. A series is inactive if it is stale or idle. TSDB counts the stale ones, which end in a staleness
// marker. Idle series simply stopped receiving samples, because the client was killed or, as with OTLP, sends no
// markers. Counting them takes a scan of the head (0.15 s per million series), so it is only done for a tenant at its
// limit.

// seriesIdleTimeout is how long a series stays active after its last sample. It matches PromQL's default lookback.
const seriesIdleTimeout = 5 * time.Minute

// idleCountTTL is how long the result of a scan for idle series is cached.
const idleCountTTL = time.Minute

type idleCountCache struct {
	scanMu sync.Mutex // Held during a scan.
	count  atomic.Pointer[idleCount]
}

// idleCount is the number of idle series that are not also stale.
type idleCount struct {
	series  uint64
	expires time.Time
	// The conditions of the scan.
	cutoff     int64 // See idleCutoff.
	headSeries uint64
	created    uint64 // See limiter.seriesCreated.
}

// idleCountOutdated reports whether idle series must be counted again, given the newest timestamp of a request. A
// backlog replays hours of churn per minute, so a count also expires by sample time, and when 1% of the series are
// new. The size of the head does not show that, because a compaction may have removed as many.
func (l *limiter) idleCountOutdated(newest int64) bool {
	c, head := l.idleCache.count.Load(), l.head.Load()
	return c == nil || !l.ing.now().Before(c.expires) ||
		l.idleCutoff(max(head.MaxTime(), newest))-c.cutoff >= idleCountTTL.Milliseconds() ||
		l.seriesCreated.Load() > c.created+c.headSeries/100
}

// activeSeries returns an estimate of the number of active series in the head. Unless idleCounted is set, it includes
// the idle ones.
func (l *limiter) activeSeries(head *tsdb.Head) (active uint64, idleCounted bool) {
	total, inactive := head.NumSeries(), head.NumStaleSeries()
	if s := l.idleCache.count.Load(); s != nil && l.ing.now().Before(s.expires) {
		inactive, idleCounted = inactive+s.series, true
	}
	return total - min(total, inactive), idleCounted
}

// updateIdleCount counts the series that are idle as of a request whose newest timestamp is given, unless the cached
// count is still valid.
func (l *limiter) updateIdleCount(ctx context.Context, newest int64) error {
	s, now := &l.idleCache, l.ing.now()
	s.scanMu.Lock()
	defer s.scanMu.Unlock()
	if !l.idleCountOutdated(newest) {
		return nil
	}
	head := l.head.Load()
	// stale is subtracted from the idle count below. Read it before the scan, because a staleness marker that arrives
	// during the scan would otherwise lower the idle count and free no capacity until the next scan.
	stale, headSeries, created := head.NumStaleSeries(), head.NumSeries(), l.seriesCreated.Load()
	since := l.idleCutoff(max(head.MaxTime(), newest))
	owned := slots.All()
	if l.seriesBySlot != nil {
		owned = l.ing.opts.OwnedSlots() // Series that moved to another ingester look idle here, so skip them.
	}
	total, idle := uint64(0), uint64(0)
	recent := tsdb.NewRangeHead(head, since, math.MaxInt64)
	var recentChunks []chunks.Meta
	err := bucket.EachSeries(ctx, recent, &recentChunks, func(_ storage.SeriesRef, ls labels.Labels) error {
		if l.seriesBySlot != nil && !owned.Has(l.slotOf(ls)) {
			return nil
		}
		total++
		if len(recentChunks) == 0 {
			idle++
		}
		return nil
	})
	if err != nil {
		return series.Errorf(series.Unavailable, "count idle series of tenant %s: %w", l.name, err)
	}
	if total > 0 {
		idle = idle * head.NumSeries() / total // Extrapolate to the whole head, to be comparable with stale.
	}
	// A series can be both stale and idle. Assume that all stale series are, to avoid counting any twice.
	s.count.Store(&idleCount{idle - min(idle, stale), now.Add(idleCountTTL), since, headSeries, created})
	return nil
}

// invalidate discards the cached count, including the result of a scan in progress.
func (s *idleCountCache) invalidate() {
	s.scanMu.Lock()
	defer s.scanMu.Unlock()
	s.count.Store(nil)
}

// idleCutoff returns the time before which a series' last sample makes it idle. It is relative to the tenant's newest
// timestamp, capped at now, because the tenant may be backfilling. Times are in Unix ms.
func (l *limiter) idleCutoff(newest int64) int64 {
	return min(newest, l.ing.now().UnixMilli()) - seriesIdleTimeout.Milliseconds()
}

// idleSeries returns the series that are idle as of the given Unix ms.
func (l *limiter) idleSeries(ctx context.Context, asOf int64) (refs []storage.SeriesRef, err error) {
	recent := tsdb.NewRangeHead(l.head.Load(), l.idleCutoff(asOf), math.MaxInt64)
	var recentChunks []chunks.Meta
	err = bucket.EachSeries(ctx, recent, &recentChunks, func(ref storage.SeriesRef, _ labels.Labels) error {
		if len(recentChunks) == 0 {
			refs = append(refs, ref)
		}
		return nil
	})
	if err != nil {
		return nil, fmt.Errorf("find idle series of tenant %s: %w", l.name, err)
	}
	return refs, nil
}
