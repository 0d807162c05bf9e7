package ingester

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/varvedb/varve/ingester/head"
)

// The series limit applies to active series. Inactive series stay in the head until they are cut or evicted, but
// do not count. A series is inactive if it is stale or idle. The head counts the stale series, which end in a staleness
// marker. Idle series simply stopped receiving samples, because the client was killed or, as with OTLP, sends no
// markers. Finding idle series takes a scan of the head, so it is only done for a tenant at its limit.
//
// INVARIANT: A series becomes active only under limiter.createMu, and if the limit has room for it. That holds for an
// inactive series that returns as it does for a new one, because another may have taken its place.

// seriesIdleTimeout is how long a series stays active after its last sample. It matches PromQL's default lookback.
const seriesIdleTimeout = 5 * time.Minute

// idleCountTTL is how long the result of a scan for idle series is cached.
const idleCountTTL = time.Minute

type idleCountCache struct {
	scanMu sync.Mutex // Held during a scan.
	count  atomic.Pointer[idleCount]
}

// idleCount describes a scan for idle series. The head counts those that the scan has marked.
type idleCount struct {
	moved   uint64 // An estimate of the idle series in slots that have moved away, which are not marked.
	expires time.Time
	// The conditions of the scan.
	cutoff     int64 // See idleCutoff.
	headSeries uint64
	created    uint64 // See limiter.created.
}

// idleCountOutdated reports whether idle series must be counted again, given the tenant's newest timestamp. A
// backlog replays hours of churn per minute, so a count also expires by sample time, and when 1% of the series are
// new. The size of the head does not show how many are new, because a cut may have removed as many series.
func (l *limiter) idleCountOutdated(newest int64) bool {
	c := l.idle.count.Load()
	if c == nil || !l.now().Before(c.expires) {
		return true
	}
	cutoffAdvanced := l.idleCutoff(newest)-c.cutoff >= idleCountTTL.Milliseconds()
	manyCreated := l.created.Load() > c.created+c.headSeries/100
	return cutoffAdvanced || manyCreated
}

// activeSeries returns the number of active series in the head. Unless idleCounted is set, it may include idle ones.
func (l *limiter) activeSeries() (active int, idleCounted bool) {
	// A cut lowers both numbers. In this order, the result can only be too high meanwhile.
	total := l.head.NumSeries()
	inactive := l.head.NumInactiveSeries()
	if idle := l.idle.count.Load(); idle != nil && l.now().Before(idle.expires) {
		inactive += idle.moved
		idleCounted = true
	}
	return int(total - min(total, inactive)), idleCounted
}

// updateIdleCount counts the series that are idle as of the tenant's newest timestamp, unless the cached count is still
// valid.
func (l *limiter) updateIdleCount(newest int64) {
	l.idle.scanMu.Lock()
	defer l.idle.scanMu.Unlock()
	if !l.idleCountOutdated(newest) {
		return
	}

	count := &idleCount{
		expires:    l.now().Add(idleCountTTL),
		cutoff:     l.idleCutoff(newest),
		headSeries: l.head.NumSeries(),
		created:    l.created.Load(),
	}
	owned, inCluster := l.slots.Owned()
	var idle, moved uint64
	for s := range l.head.AllSeries() {
		switch {
		case inCluster && !owned.Has(l.slots.OfSeries(l.tenant, s)):
			// The slot's new owner receives the samples now, so this head cannot tell whether the series is idle.
			moved++
		case l.head.MarkIdle(s, count.cutoff):
			idle++
		}
	}

	if moved < count.headSeries {
		// Extrapolate to the whole head, to be comparable with the number of stale series. If 200 of 1,000
		// series have moved, and 80 of the other 800 are idle, so are 20 of the 200.
		count.moved = idle * moved / (count.headSeries - moved)
	}
	l.idle.count.Store(count)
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
	return head.Before(min(newest, l.now().UnixMilli()), seriesIdleTimeout.Milliseconds())
}
