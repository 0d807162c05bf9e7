package ingester

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"slices"
	"sync"

	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/encoding"
	"github.com/prometheus/prometheus/tsdb/wlog"
	"github.com/prometheus/prometheus/util/compression"

	"github.com/varvedb/varve/pkg/series"
)

// exemplarsDir holds the log of an exemplarStore.
const exemplarsDir = "exemplars"

// anyAge is an out-of-order window, in ms, that is long enough never to apply.
const anyAge = 1 << 50

// exemplarStore holds a tenant's latest exemplars in a circular buffer, and in a log that restores it after a restart.
// It is safe for concurrent use.
type exemplarStore struct {
	capacity int
	log      *wlog.WL

	mu sync.Mutex // Guards the fields below.
	// buffer is nil until the first exemplar. Most tenants never send one, and the buffer is allocated in full.
	buffer  tsdb.ExemplarStorage
	builder labels.ScratchBuilder // Its symbol table keeps the strings of all exemplars since the last rewrite.
	// added counts the exemplars that the symbol table and the log may hold. rewrite keeps it near twice the capacity.
	added int
	// pending holds the encoded exemplars that the next commit logs.
	//
	// INVARIANT: Each exemplar in buffer is in log or in pending.
	pending encoding.Encbuf
	failed  bool // The log may end in an incomplete record, after which nothing could be read.
}

// openExemplarStore restores the exemplars in dir, except those before mint (Unix ms).
func openExemplarStore(dir string, capacity int, mint int64, log *slog.Logger) (*exemplarStore, error) {
	wal, err := wlog.New(log, nil, dir, compression.Snappy)
	if err != nil {
		return nil, fmt.Errorf("open exemplar log: %w", err)
	}
	s := &exemplarStore{capacity: capacity, log: wal}
	if err := s.replayLog(dir, mint); err != nil {
		log.Warn("failed to read exemplar log, dropping the rest of it", "err", err)
	}
	// The rewrite discards any unreadable record, at which the next replay would stop before it reaches newer ones.
	if err := s.rewrite(); err != nil {
		return nil, errors.Join(err, wal.Close())
	}
	return s, nil
}

// replayLog inserts the exemplars of the log in dir, except those before mint. It stops at the first unreadable record.
func (s *exemplarStore) replayLog(dir string, mint int64) error {
	segments, err := wlog.NewSegmentsReader(dir)
	if err != nil {
		return err
	}
	defer segments.Close()
	r := wlog.NewReader(segments)
	for r.Next() {
		s.replay(r.Record(), mint)
	}
	return r.Err()
}

// add stores an exemplar of the given series. Call commit before acknowledging it. Duplicates are ignored.
func (s *exemplarStore) add(ls series.LabelBytes, x series.Exemplar) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.insert(ls, x); err != nil {
		return err
	}
	s.encode(ls, x)
	return nil
}

func (s *exemplarStore) insert(ls series.LabelBytes, x series.Exemplar) (err error) {
	if s.buffer == nil {
		s.builder = labels.NewScratchBuilder(0)
		s.buffer, err = tsdb.NewCircularExemplarStorage(int64(s.capacity), tsdb.NewExemplarMetrics(nil), anyAge)
		if err != nil {
			return err
		}
	}
	s.added++
	e := exemplar.Exemplar{Labels: x.Labels.Labels(&s.builder).WithoutEmpty(), Value: x.V, Ts: x.T, HasTs: true}
	return s.buffer.AddExemplar(ls.Labels(&s.builder), e)
}

func (s *exemplarStore) encode(ls series.LabelBytes, x series.Exemplar) {
	s.pending.PutUvarintBytes(ls)
	s.pending.PutUvarintBytes(x.Labels)
	s.pending.PutVarint64(x.T)
	s.pending.PutBEFloat64(x.V)
}

// replay inserts the exemplars of a log record, except those before mint (Unix ms).
func (s *exemplarStore) replay(rec []byte, mint int64) {
	d := encoding.Decbuf{B: rec}
	for d.Len() > 0 {
		ls := d.UvarintBytes()
		x := series.Exemplar{Labels: d.UvarintBytes(), T: d.Varint64(), V: d.Be64Float64()}
		if d.Err() != nil {
			return
		}
		if x.T >= mint {
			_ = s.insert(ls, x) // It fails only for duplicates, or if exemplars have been disabled.
		}
	}
}

// commit logs the exemplars added so far.
func (s *exemplarStore) commit() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	var err error
	if s.failed || s.added > 2*s.capacity {
		err = s.rewrite()
	} else {
		err = s.logPending()
	}
	s.failed = err != nil
	return err
}

func (s *exemplarStore) logPending() error {
	if s.pending.Len() == 0 {
		return nil
	}
	if err := s.log.Log(s.pending.Get()); err != nil {
		return fmt.Errorf("write exemplar log: %w", err)
	}
	s.pending.B = nil
	return nil
}

// rewrite drops the exemplars that have left the buffer from the log and from the symbol table.
func (s *exemplarStore) rewrite() error {
	s.pending.Reset()
	if s.buffer != nil {
		_ = s.buffer.IterateExemplars(func(ls labels.Labels, e exemplar.Exemplar) error {
			x := series.Exemplar{Labels: series.AppendLabels(nil, e.Labels), T: e.Ts, V: e.Value}
			s.encode(series.AppendLabels(nil, ls), x)
			return nil
		})
	}

	// Without a buffer, insert starts over with a new one and a new symbol table.
	s.buffer = nil
	s.added = 0
	s.replay(s.pending.Get(), math.MinInt64)

	// The old segments are deleted last, so that a crash leaves duplicates at worst.
	segment, err := s.log.NextSegment()
	if err != nil {
		return fmt.Errorf("rewrite exemplar log: %w", err)
	}
	if err := s.logPending(); err != nil {
		return err
	}
	return s.log.Truncate(segment)
}

func (s *exemplarStore) close() error {
	if s == nil {
		return nil
	}
	return s.log.Close()
}

// Select implements storage.ExemplarQuerier.
func (s *exemplarStore) Select(start, end int64, matchers ...[]*labels.Matcher) ([]exemplar.QueryResult, error) {
	s.mu.Lock()
	buffer := s.buffer
	s.mu.Unlock()
	if buffer == nil {
		return nil, nil
	}
	// The buffer has a lock of its own, and rewrite replaces it instead of changing it.
	q, err := buffer.ExemplarQuerier(context.Background())
	if err != nil {
		return nil, err
	}
	return q.Select(start, end, matchers...)
}

// appendExemplars stores the valid exemplars of e. Invalid ones are counted as dropped and never affect the samples.
func (a *batchAppender) appendExemplars(e *series.Entry) {
	sent := a.batch.ExemplarsOf(e)
	if len(sent) == 0 {
		return
	}
	slices.SortStableFunc(sent, func(a, b series.Exemplar) int { return cmp.Compare(a.T, b.T) })
	ls := a.labels()
	for k, x := range sent {
		reason, err := a.appendExemplar(ls, x)
		if err == nil {
			a.res.Exemplars++
			continue
		}
		// Positions in an entry count its floats, then its histograms, and then its exemplars.
		position := e.Samples.Len() + e.Histograms.Len() + k
		a.res.NotStored(a.entryIdx, position, reason)
		a.res.Dropped.Add(reason, 1, func() string { return fmt.Sprintf("exemplar of %s: %v", ls, err) })
	}
}

// appendExemplar stores an exemplar of the current series, or returns why it must be dropped.
func (a *batchAppender) appendExemplar(ls series.LabelBytes, x series.Exemplar) (series.Reason, error) {
	cfg := &a.head.ing.cfg
	switch {
	case cfg.MaxExemplars == 0:
		return series.ReasonExemplarsDisabled, errors.New("exemplar storage is disabled")
	case a.series == nil:
		return series.ReasonExemplarNoSeries, errors.New("series has no samples")
	case x.T == 0:
		return series.ReasonExemplarInvalid, errors.New("missing timestamp")
	case x.T > a.now+cfg.CreationGracePeriod.Milliseconds():
		return series.ReasonTooFarInFuture, fmt.Errorf("timestamp %s is in the future", formatTime(x.T))
	}

	err := a.head.exemplars.add(ls, x)
	switch {
	case err == nil:
		return "", nil
	case errors.Is(err, storage.ErrExemplarLabelLength):
		return series.ReasonExemplarTooLong, err
	case errors.Is(err, storage.ErrOutOfOrderExemplar):
		return series.ReasonExemplarOutOfOrder, err
	case errors.Is(err, tsdb.ErrInvalidExemplar):
		return series.ReasonExemplarInvalid, err
	default:
		return series.ReasonExemplarNotStored, err
	}
}
