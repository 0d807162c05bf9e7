// Package exemplars stores the latest exemplars of a tenant.
package exemplars

import (
	"log/slog"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"time"
	"unicode/utf8"
	"unique"

	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/invariants"
	"github.com/varvedb/varve/pkg/series"
)

// Limits on the memory of a tenant's exemplars, in bytes.
const (
	bytesPerExemplar   = 1 << 10  // For each exemplar of the capacity, including the labels of its series.
	minExemplarBytes   = 4 << 20  // For all exemplars together, however low the capacity is.
	smallExemplarBytes = 64 << 10 // What exemplars may use even while memory is full.
	// MaxSeriesLen limits the labels of a series that has exemplars, because the log repeats the labels for each exemplar.
	MaxSeriesLen = 4 << 10
	// exemplarOverhead approximates a storedExemplar and its map entry, without labels.
	exemplarOverhead = 140
)

// logRetryInterval is the time between attempts to write a log that has failed.
const logRetryInterval = 10 * time.Second

// Store holds a tenant's latest exemplars in memory, and in a log that restores them after a restart. It is
// safe for concurrent use.
//
// Exemplars never stand in the way of samples, so a failure of the log is only logged. The exemplars then stay in
// memory until it can be written again.
//
// Prometheus' circular buffer is not used, because it is bounded only by the number of exemplars, and processes the
// labels of the series for each of them.
type Store struct {
	logger *slog.Logger
	bytes  atomic.Int64 // A copy of queue.bytes, which can be read while the log is being written.

	mu       sync.Mutex // Guards the fields below.
	queue    exemplarQueue
	log      exemplarLog
	unlogged int       // The exemplars added since the log was last written. Some may have left the queue again.
	retryAt  time.Time // The log is left alone until then, because it has failed.
}

// Open restores the exemplars in dir, except those before mint (Unix ms) and those that cannot be read.
func Open(dir string, capacity int, mint int64, now time.Time, logger *slog.Logger) *Store {
	s := &Store{logger: logger, queue: newExemplarQueue(capacity), log: exemplarLog{dir: dir}}
	found, err := s.log.replay(&s.queue)
	if err != nil {
		logger.Warn("failed to read exemplar log, dropping some exemplars", "err", err)
	}
	s.queue.removeBefore(mint)
	s.bytes.Store(s.queue.bytes)
	if found { // The exemplars that have just been dropped must leave the disk too.
		s.writeLog(now)
	}
	return s
}

// Add stores valid exemplars of one series, and ignores duplicates. Call Commit before acknowledging them. While memory
// is full, new exemplars only replace older exemplars.
func (s *Store) Add(ls series.LabelBytes, exemplars []series.Exemplar, memoryFull bool) {
	of := unique.Make(string(ls))
	s.mu.Lock()
	defer s.mu.Unlock()
	maxBytes := s.queue.maxBytes
	if memoryFull {
		maxBytes = max(s.queue.bytes, smallExemplarBytes)
	}
	for _, x := range exemplars {
		if s.queue.push(of, x, maxBytes) {
			s.unlogged++
		}
	}
	s.bytes.Store(s.queue.bytes)
}

// Commit logs the exemplars added so far, if it can.
func (s *Store) Commit(now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.unlogged > 0 && !now.Before(s.retryAt) {
		s.writeLog(now)
	}
}

// writeLog brings the log up to date. The caller must hold mu.
func (s *Store) writeLog(now time.Time) {
	if err := s.log.update(&s.queue, s.unlogged); err != nil {
		s.logger.Warn("failed to write exemplar log, keeping exemplars only in memory", "err", err)
		s.retryAt = now.Add(logRetryInterval)
		return
	}
	s.unlogged = 0
}

// Size returns the approximate memory of the exemplars in bytes.
func (s *Store) Size() int64 { return s.bytes.Load() }

// Select implements storage.ExemplarQuerier.
func (s *Store) Select(start, end int64, selectors ...[]*labels.Matcher) ([]exemplar.QueryResult, error) {
	s.mu.Lock()
	all := slices.Clone(s.queue.exemplars) // Matchers may be slow, and must not hold up writes.
	s.mu.Unlock()

	bySeries := map[unique.Handle[string]][]storedExemplar{}
	for _, x := range all {
		if x.t >= start && x.t <= end {
			bySeries[x.series] = append(bySeries[x.series], x)
		}
	}

	var results []exemplar.QueryResult
	builder := labels.NewScratchBuilder(0)
	for of, stored := range bySeries {
		seriesLabels := series.LabelBytes(of.Value())
		if !matchesAny(seriesLabels, selectors) {
			continue
		}
		r := exemplar.QueryResult{SeriesLabels: seriesLabels.Labels(&builder)}
		for _, x := range stored {
			ls := series.LabelBytes(x.labels).Labels(&builder)
			r.Exemplars = append(r.Exemplars, exemplar.Exemplar{
				Labels: ls, Value: math.Float64frombits(x.valueBits), Ts: x.t, HasTs: true,
			})
		}
		slices.SortFunc(r.Exemplars, exemplar.Compare)
		results = append(results, r)
	}
	slices.SortFunc(results, func(a, b exemplar.QueryResult) int { return labels.Compare(a.SeriesLabels, b.SeriesLabels) })
	return results, nil
}

func matchesAny(ls series.LabelBytes, selectors [][]*labels.Matcher) bool {
	name := source.ParseName(ls)
	rejects := func(m *labels.Matcher) bool { return !m.Matches(name.Get(m.Name)) }
	matches := func(selector []*labels.Matcher) bool { return !slices.ContainsFunc(selector, rejects) }
	return slices.ContainsFunc(selectors, matches)
}

// exemplarQueue holds the exemplars that have arrived last, up to a number and a size.
type exemplarQueue struct {
	capacity int
	maxBytes int64

	exemplars []storedExemplar            // In order of arrival.
	stored    map[storedExemplar]struct{} // INVARIANT: The map has the elements of exemplars.
	bytes     int64
}

// storedExemplar is equal to its duplicates. Its labels are encoded as series.LabelBytes.
type storedExemplar struct {
	series    unique.Handle[string]
	labels    string
	t         int64  // Unix ms.
	valueBits uint64 // Unlike a float, it equals itself even if it is NaN.
}

// size is an upper bound of the bytes that x takes, in memory and in the log.
func (x storedExemplar) size() int64 {
	return int64(exemplarOverhead + len(x.series.Value()) + len(x.labels))
}

func newExemplarQueue(capacity int) exemplarQueue {
	return exemplarQueue{
		capacity: capacity,
		maxBytes: max(int64(capacity)*bytesPerExemplar, minExemplarBytes),
		stored:   map[storedExemplar]struct{}{},
	}
}

// push adds an exemplar of a series, and reports whether it is new. It then removes the oldest ones until the rest fit
// into maxBytes. It does not retain x.
func (q *exemplarQueue) push(of unique.Handle[string], x series.Exemplar, maxBytes int64) bool {
	stored := storedExemplar{series: of, labels: string(x.Labels), t: x.T, valueBits: math.Float64bits(x.V)}
	if _, duplicate := q.stored[stored]; duplicate {
		return false
	}
	q.exemplars = append(q.exemplars, stored)
	q.stored[stored] = struct{}{}
	q.bytes += stored.size()

	for len(q.exemplars) > q.capacity || q.bytes > maxBytes {
		q.release(q.exemplars[0])
		q.exemplars[0] = storedExemplar{} // The array would keep its labels alive.
		q.exemplars = q.exemplars[1:]
	}
	if invariants.Enabled && len(q.stored) != len(q.exemplars) {
		invariants.Failf("%d exemplars are indexed, but %d are queued", len(q.stored), len(q.exemplars))
	}
	return true
}

// removeBefore removes the exemplars before mint (Unix ms).
func (q *exemplarQueue) removeBefore(mint int64) {
	q.exemplars = slices.DeleteFunc(q.exemplars, func(x storedExemplar) bool {
		if x.t >= mint {
			return false
		}
		q.release(x)
		return true
	})
}

// release accounts for an exemplar that is leaving q.exemplars.
func (q *exemplarQueue) release(x storedExemplar) {
	delete(q.stored, x)
	q.bytes -= x.size()
}

// CheckLabels returns why the labels of an exemplar, which may be empty, are invalid, or no error.
func CheckLabels(ls series.LabelBytes) (series.Reason, error) {
	if len(ls) == 0 {
		return "", nil
	}
	if err := ls.Validate(); err != nil {
		return series.ReasonExemplarInvalid, err
	}
	runes := 0
	for len(ls) > 0 {
		name, value, rest, _ := ls.Next()
		runes += utf8.RuneCount(name) + utf8.RuneCount(value)
		ls = rest
	}
	if runes > exemplar.ExemplarMaxLabelSetLength {
		return series.ReasonExemplarTooLong, storage.ErrExemplarLabelLength
	}
	return "", nil
}
