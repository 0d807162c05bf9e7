package ingester

import (
	"cmp"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"sync"

	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/series"
)

// exemplarsFile is an empty file that records that the tenant has sent an exemplar.
const exemplarsFile = "has-exemplars"

// minExemplarCapacity is the buffer size until a tenant sends an exemplar. Most never do, and TSDB allocates the whole
// buffer up front.
const minExemplarCapacity = 1

// exemplarCapacity returns the size that the tenant's exemplar buffer should currently have.
func (t *tenantDB) exemplarCapacity() int64 {
	if t.hasExemplars.Load() {
		return int64(t.ing.cfg.MaxExemplars)
	}
	return min(int64(t.ing.cfg.MaxExemplars), minExemplarCapacity)
}

// growExemplarStorage grows the exemplar buffer to its full size, if necessary. It writes exemplarsFile first, so that
// a replay has capacity for all the exemplars in the WAL.
func (t *tenantDB) growExemplarStorage() error {
	if t.hasExemplars.Load() {
		return nil
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.hasExemplars.Load() {
		return nil
	}
	if err := disk.WriteFile(filepath.Join(t.dir, exemplarsFile), nil); err != nil {
		return fmt.Errorf("write exemplar marker file: %w", err)
	}
	if err := t.setExemplarCapacity(int64(t.ing.cfg.MaxExemplars)); err != nil {
		return fmt.Errorf("resize exemplar storage: %w", err)
	}
	t.hasExemplars.Store(true)
	return nil
}

// sentExemplar maps an exemplar's position in its batch entry (counting floats, then histograms, then exemplars) to its
// index in batchAppender.exemplars. Duplicates share an index.
type sentExemplar struct{ pos, index int }

// appendExemplars stores the valid exemplars of e. Invalid ones are counted as dropped and never affect the samples.
func (a *batchAppender) appendExemplars(e *series.Entry) {
	sent := a.batch.ExemplarsOf(e)
	if len(sent) == 0 {
		return
	}
	first := e.Samples.Len() + e.Histograms.Len()
	switch {
	case a.tenant.ing.cfg.MaxExemplars == 0:
		for k := range sent {
			a.dropExemplar(first+k, series.ReasonExemplarsDisabled, "exemplar storage is disabled")
		}
		return
	case a.ref == 0:
		for k := range sent {
			a.dropExemplar(first+k, series.ReasonExemplarNoSeries, "series has no samples")
		}
		return
	}
	a.collectExemplars(sent, first)
	if len(a.exemplars) == 0 {
		return
	}
	errs := a.storeExemplars()
	for _, x := range a.sentExemplars {
		if err := errs[x.index]; err != nil {
			a.dropExemplar(x.pos, exemplarReason(err), err.Error())
			continue
		}
		a.res.Exemplars++
	}
}

// collectExemplars validates, sorts and deduplicates sent into a.exemplars. first is the position of sent[0] in its
// batch entry.
func (a *batchAppender) collectExemplars(sent []series.Exemplar, first int) {
	latest := a.tenant.ing.now().Add(a.tenant.ing.cfg.CreationGracePeriod).UnixMilli()
	slices.SortStableFunc(sent, func(a, b series.Exemplar) int { return cmp.Compare(a.T, b.T) })
	a.exemplars, a.sentExemplars = a.exemplars[:0], a.sentExemplars[:0]
	builder, done := a.tenant.exemplarSymbols.builder()
	defer done()
	for k, x := range sent {
		switch {
		case x.T == 0:
			a.dropExemplar(first+k, series.ReasonExemplarInvalid, "missing timestamp")
			continue
		case x.T > latest:
			a.dropExemplar(first+k, series.ReasonTooFarInFuture, "timestamp "+formatTime(x.T)+" is in the future")
			continue
		}
		next := exemplar.Exemplar{Labels: x.Labels.Labels(builder), Value: x.V, Ts: x.T, HasTs: true}
		if n := len(a.exemplars); n == 0 || !a.exemplars[n-1].Equals(next) {
			a.exemplars = append(a.exemplars, next)
		}
		a.sentExemplars = append(a.sentExemplars, sentExemplar{pos: first + k, index: len(a.exemplars) - 1})
	}
}

// storeExemplars appends a.exemplars and returns the errors of those that failed, by index.
func (a *batchAppender) storeExemplars() map[int]error {
	err := a.tenant.growExemplarStorage()
	if err == nil {
		a.tenant.symbolRebuildMu.RLock()
		_, err = a.app.(storage.ExemplarAppenderV2).AppendExemplars(a.ref, a.lset, a.exemplars)
		a.tenant.symbolRebuildMu.RUnlock()
	}
	if err == nil {
		return nil
	}
	errs := map[int]error{}
	var partial *storage.AppendPartialError
	if errors.As(err, &partial) {
		for _, bad := range partial.ExemplarErrors {
			errs[bad.Index] = bad.Err
		}
		return errs
	}
	for i := range a.exemplars {
		errs[i] = err
	}
	return errs
}

// dropExemplar counts the exemplar at position pos of the current entry as dropped.
func (a *batchAppender) dropExemplar(pos int, reason series.Reason, cause string) {
	if a.res.OnDropped != nil {
		a.res.OnDropped(a.entryIdx, pos, reason)
	}
	a.res.Dropped.Add(reason, 1, func() string { return fmt.Sprintf("exemplar of %s: %s", a.labels(), cause) })
}

func exemplarReason(err error) series.Reason {
	switch {
	case errors.Is(err, storage.ErrNotFound):
		return series.ReasonExemplarNoSeries
	case errors.Is(err, storage.ErrExemplarLabelLength):
		return series.ReasonExemplarTooLong
	case errors.Is(err, storage.ErrOutOfOrderExemplar):
		return series.ReasonExemplarOutOfOrder
	case errors.Is(err, tsdb.ErrInvalidExemplar):
		return series.ReasonExemplarInvalid
	default:
		return series.ReasonExemplarNotStored
	}
}

// exemplarSymbols is a symbol table for exemplar labels. Trace IDs never repeat, so they would grow the table of the
// series labels without bound. Exemplars share this table instead, and it is replaced when full. An old table is
// garbage collected once the last exemplar that uses it has left the buffer.
type exemplarSymbols struct {
	mu      sync.Mutex
	table   *labels.SymbolTable
	scratch labels.ScratchBuilder
}

// maxExemplarSymbols is the size at which the table is replaced.
const maxExemplarSymbols = 8 << 10

func (s *exemplarSymbols) reset() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.table, s.scratch = nil, labels.ScratchBuilder{}
}

// builder returns a builder for the caller's exclusive use until it calls done.
func (s *exemplarSymbols) builder() (b *labels.ScratchBuilder, done func()) {
	s.mu.Lock()
	if s.table == nil || s.table.Len() >= maxExemplarSymbols {
		s.table = labels.NewSymbolTable()
		s.scratch.SetSymbolTable(s.table)
	}
	return &s.scratch, s.mu.Unlock
}
