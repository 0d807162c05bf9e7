package ingester

import (
	"context"
	"maps"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/ingester/admit"
)

// A live step of the GPU model reads the series of its inputs that have a sample within admit.ReadWindow. Those are not
// the series in the head: the head keeps older ones for hours, and an eviction moves recent ones to a block.

// recentInput describes the recent series of one input.
type recentInput struct {
	evicted map[int64]int64 // The bytes of the series that have left the head, by the minute of their last sample.

	// The last scan of the input's series in the head.
	scannedAt    time.Time
	scanned, old int
}

// rescanDivisor makes a scan outdated once the number of series has changed by a part of this size.
const rescanDivisor = 64

// recentBytes returns admit.Series.RecentBytes for a new series whose sample has the time at, in Unix ms. It may return
// more as long as that stays below limit. The caller must hold createMu.
func (l *limiter) recentBytes(metric string, at, limit int64) int64 {
	now := l.now()
	since := now.Add(-admit.ReadWindow).UnixMilli()
	isRead := at >= since && !strings.HasPrefix(metric, "ALERTS") // Those have priority, but the model only writes them.
	if !isRead || l.classOf(metric) != admit.Input {
		return 0
	}

	l.mu.Lock()
	own := l.priority[metric]
	input := l.recentInput(metric)
	evicted := input.evictedSince(since)
	l.mu.Unlock()
	if own.Series == 0 || own.Bytes+evicted < limit {
		return own.Bytes + evicted
	}

	change := max(own.Series-input.scanned, input.scanned-own.Series)
	if change > input.scanned/rescanDivisor || now.Sub(input.scannedAt).Abs() >= idleCountTTL {
		input.scannedAt, input.scanned, input.old = now, own.Series, l.countOld(metric, since)
	}
	return own.Bytes - int64(input.old)*(own.Bytes/int64(own.Series)) + evicted
}

// recentInput returns the entry of a metric, which it adds if necessary. The caller must hold mu.
func (l *limiter) recentInput(metric string) *recentInput {
	if l.recent == nil {
		l.recent = map[string]*recentInput{}
	}
	if l.recent[metric] == nil {
		l.recent[metric] = &recentInput{evicted: map[int64]int64{}}
	}
	return l.recent[metric]
}

// noteEvicted accounts for a series of an input that leaves the head. last is the time of its last sample, in Unix ms.
// The caller must hold mu.
func (l *limiter) noteEvicted(metric string, last, bytes int64) {
	if last >= l.now().Add(-admit.ReadWindow).UnixMilli() {
		l.recentInput(metric).evicted[last-last%time.Minute.Milliseconds()] += bytes
	}
}

func (r *recentInput) evictedSince(since int64) (bytes int64) {
	maps.DeleteFunc(r.evicted, func(minute, _ int64) bool { return minute < since })
	for _, ofMinute := range r.evicted {
		bytes += ofMinute
	}
	return bytes
}

// countOld returns how many series of a metric in the head have no sample since the given time.
func (l *limiter) countOld(metric string, since int64) (n int) {
	named := []*labels.Matcher{labels.MustNewMatcher(labels.MatchEqual, model.MetricNameLabel, metric)}
	for s := range l.head.MatchingSeries(context.Background(), named) {
		if last, _ := s.Last(); last < since {
			n++
		}
	}
	return n
}
