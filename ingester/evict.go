package ingester

import (
	"context"
	"sync/atomic"
	"time"
)

// When memory is full or a tenant has too many series, inactive series are evicted: the whole head is cut early, after
// which the inactive series can leave the head. A series is inactive if it is stale (it ends in a stale marker) or idle
// (it has had no sample for seriesIdleTimeout).
//
// Idleness is measured from the tenant's newest sample, so a head can stall: a sample backfill fills the memory, its
// next series are rejected, its newest timestamp stops advancing, and no series ever becomes idle. The type progress
// detects this, and evictInactive then measures idleness by the clock.

func (s *scheduler) needsEviction() bool {
	return s.memory.Full() || s.limiter.describe().NeedsEviction()
}

// progress detects that a head's newest timestamp has stopped advancing, so that no more of its series become idle.
// Times are in Unix ms.
type progress struct {
	newest       atomic.Int64
	advancedAt   atomic.Int64 // When newest last grew, by the clock.
	blocked      atomic.Bool  // Lack of memory has rejected a sample at least blockedAfter since advancedAt.
	emptiedAtLag atomic.Int64 // The lag when the head was last emptied, or 0 if it has caught up since.
}

const (
	// blockedAfter is how long a head must have made no progress before a rejection marks it as stalled.
	blockedAfter = 5 * time.Second
	// silentAfter is how long a head without rejections must have made no progress to count as stalled. It is short enough
	// to free the memory of a finished sample backfill before other tenants reach admit.RetryPeriod.
	silentAfter = time.Minute
)

// observe records the head's newest timestamp.
func (p *progress) observe(newest, now int64) {
	if newest <= p.newest.Load() {
		return
	}
	p.newest.Store(newest)
	p.advancedAt.Store(now)
	p.blocked.Store(false)
	caughtUp := p.lag() < seriesIdleTimeout.Milliseconds()
	if caughtUp {
		p.emptiedAtLag.Store(0)
	}
}

// refuse records a rejection for lack of memory, and reports whether the head has thereby become stalled.
func (p *progress) refuse(now int64) bool {
	if now-p.advancedAt.Load() < blockedAfter.Milliseconds() {
		return false
	}
	wasBlocked := p.blocked.Swap(true)
	return !wasBlocked
}

// lag returns how old the newest sample was when it arrived, in ms.
func (p *progress) lag() int64 { return p.advancedAt.Load() - p.newest.Load() }

// shouldEmpty reports whether the head is stalled, and evicting all its series would help. Evicting does not help a
// live sender that has fallen further behind since the last eviction: the sender's series do not fit, and it would
// never catch up. If the sender's lag is unchanged, the last eviction failed, and is tried again.
func (p *progress) shouldEmpty(now int64) bool {
	if !p.blocked.Load() {
		return now-p.advancedAt.Load() >= silentAfter.Milliseconds()
	}
	previous := p.emptiedAtLag.Load()
	fellBehind := previous != 0 && p.lag() > previous
	// A sender that is more than a day behind counts as a backfill, not as live.
	return !fellBehind || isHistorical(p.newest.Load(), now)
}

// minEvictionDivisor sets the minimum size of an eviction to 1/20 of the head. Each eviction writes a block, so smaller
// numbers of inactive series are left to the regular cut.
const minEvictionDivisor = 20

// evictInactive evicts the series that are inactive as of the newest sample. If those series are too few to relieve a
// stalled head, it measures idleness by the clock instead. The clock selects all series of a sample backfill, but never
// a series with current samples, which could lose its place to a flood of new series.
func (s *scheduler) evictInactive(ctx context.Context) error {
	newest := s.db.Stats().Newest
	if cutoff := s.limiter.idleCutoff(newest); s.worthEvicting(cutoff) {
		return s.evict(ctx, cutoff)
	}

	now := s.now().UnixMilli()
	cutoff := s.limiter.idleCutoff(now)
	stalled := s.memory.Full() && s.progress.shouldEmpty(now)
	if !stalled || !s.worthEvicting(cutoff) {
		return nil
	}
	if newest < cutoff { // Every series is idle, so the eviction empties the head.
		s.progress.emptiedAtLag.Store(s.progress.lag())
	}
	return s.evict(ctx, cutoff)
}

// worthEvicting reports whether enough series are stale, or have had no sample since cutoff, to justify a block.
func (s *scheduler) worthEvicting(cutoff int64) bool {
	var inactive uint64
	for inHead := range s.db.AllSeries() {
		if last, stale := inHead.Last(); stale || last < cutoff {
			inactive++
		}
	}
	return inactive > 0 && inactive >= s.db.NumSeries()/minEvictionDivisor
}

func (s *scheduler) evict(ctx context.Context, cutoff int64) error {
	end := s.memory.BeginEviction()
	defer end()

	before := s.db.NumSeries()
	// Move all samples to blocks, and drop the series that are inactive as of cutoff.
	if err := s.cut(ctx, allSamples, cutoff); err != nil {
		return err
	}
	s.log.Info("evicted inactive series", "series_before", before, "series_after", s.db.NumSeries())
	return nil
}
