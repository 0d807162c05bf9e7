package ingester

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/pkg/series"
)

// Append stores b for tenant and says in res what became of it. When it returns
// nil, all that res counts as stored is in the WAL, whether or not res.ShedBy wants the
// request again. An error means that the
// request failed as a whole (nothing, or an unknown part, is stored) and that the
// same request may be sent again: what is stored already is recognised.
func (i *Ingester) Append(ctx context.Context, tenant string, b *series.Batch, res *series.AppendResult) error {
	if !i.appends.TryRLock() {
		return errLeaving
	}
	defer i.appends.RUnlock()
	if err := i.Admit(); err != nil {
		return err
	}
	t, err := i.acquire(tenant, true)
	if err != nil {
		return err
	}
	defer t.release()
	return t.append(ctx, b, res)
}

// errLeaving is said to a distributor that has not heard of it yet: the others have its batch, or its sender sends it again.
var errLeaving = series.Errorf(series.Unavailable, "this ingester is leaving")

// StopWrites refuses writes from now on, and returns when those under way have ended: what is here then is all that there
// will be, until TakeWrites is called. Reads go on.
func (i *Ingester) StopWrites() {
	i.leaving.Store(true)
	i.appends.Lock() // whoever comes after this finds it set
	defer i.appends.Unlock()
}

// TakeWrites makes an end of what StopWrites began.
func (i *Ingester) ResumeWrites() { i.leaving.Store(false) }

// Admit refuses writes while the ingester cannot take any, whatever is in them.
func (i *Ingester) Admit() error {
	switch {
	case !i.ready.Load():
		return series.Errorf(series.Unavailable, "ingester is starting")
	case i.stopping.Load():
		return series.Errorf(series.Unavailable, "ingester is stopping")
	case i.leaving.Load():
		return errLeaving
	}
	return i.DiskErr()
}

// DiskFault returns why the disk takes no writes, nil if it does.
func (i *Ingester) DiskErr() error {
	if fault := i.noDisk.Load(); fault != nil {
		return *fault
	}
	return nil
}

// append is one request's way into one tenant's head: one appender and one WAL
// record group for all of it, unless the request names a series twice.
func (t *tenantDB) append(ctx context.Context, b *series.Batch, res *series.AppendResult) error {
	now := t.owner.now()
	t.lastWrite.Store(now.UnixMilli())
	if err := t.pace(ctx, b, now.UnixMilli()); err != nil {
		return err
	}
	defer t.cutDue()
	if err := t.expect(ctx, b); err != nil {
		return err
	}
	if !t.gate.TryRLock() {
		return series.Errorf(series.Unavailable, "tenant %s: its head is being cut", t.name)
	}
	defer t.gate.RUnlock()
	t.appending.RLock()
	defer t.appending.RUnlock()
	if err := t.followClock(now); err != nil {
		return err
	}

	w := t.owner.writes.Get().(*write)
	defer w.recycle()
	w.start(ctx, t, b, res, now.UnixMilli())
	for i := range b.Entries {
		if err := w.entry(i); err != nil {
			return errors.Join(err, w.rollback())
		}
	}
	if err := w.beyondLimit(); err != nil {
		return errors.Join(err, w.rollback())
	}
	if err := w.commit(); err != nil {
		return err
	}
	t.metadata.add(b.Metadata, res)
	return nil
}

// write is the state of one Append call; it is pooled.
type write struct {
	ctx context.Context
	t   *tenantDB
	b   *series.Batch
	res *series.AppendResult
	now int64 // Unix ms: when the request came
	app storage.AppenderV2

	// pending holds the references with samples in app that are not committed yet.
	// TSDB checks a sample against what is committed, so a series that comes twice
	// is committed in between.
	pending refSet
	// creating tells that this request holds the tenant's lock of that name.
	creating bool
	// oldest is the time (Unix ms) of the oldest sample that app has got.
	oldest int64

	// postponed are the places of new series that are beyond the tenant's limit, unless what stands behind them in
	// the batch ends others.
	postponed []int
	last      bool // nothing is behind them any more

	// The series at hand: its place in the batch, its reference if known, and its labels
	// once they were needed; and which one of its samples is.
	at     int
	ref    storage.SeriesRef
	lset   labels.Labels
	sample int

	builder   labels.ScratchBuilder // with the tenant's symbols
	refused   labels.ScratchBuilder // with the symbols own
	own       *labels.SymbolTable
	scratch   []byte // of labels
	exemplars []exemplar.Exemplar
	sent      []sentExemplar
	late      lateReader
}

func (w *write) start(ctx context.Context, t *tenantDB, b *series.Batch, res *series.AppendResult, now int64) {
	w.ctx, w.t, w.b, w.res, w.now = ctx, t, b, res, now
	w.app = t.db.AppenderV2(ctx)
	symbols := t.symbols.Load()
	w.builder.SetSymbolTable(symbols)
	w.late.builder.SetSymbolTable(symbols)
	w.late.readers = &t.readers
	w.pending.reset(len(b.Entries))
	w.oldest = math.MaxInt64
	w.postponed, w.last = w.postponed[:0], false
}

// keepSymbols is how many strings of series that were refused a request hands to the next.
const keepSymbols = 4 << 10

// recycle ends the request, also where it panicked half-way: an appender that stays open
// holds up TSDB, and the tenant's lock every other sender.
func (w *write) recycle() {
	owner := w.t.owner
	_ = w.rollback() // nothing is left to roll back unless it panicked
	w.late.close()
	w.ctx, w.t, w.b, w.res, w.app = nil, nil, nil, nil, nil
	w.lset = labels.EmptyLabels()
	if w.own != nil && w.own.Len() > keepSymbols {
		w.own, w.refused = nil, labels.ScratchBuilder{}
	}
	clear(w.exemplars)
	owner.writes.Put(w)
}

// commit writes the WAL and makes the samples visible. A WAL that cannot be
// written leaves series in memory that no replay would know, so the tenant takes
// no more writes until it was opened anew.
func (w *write) commit() error {
	defer w.created()
	if err := w.t.owner.floor.admit(w.ctx, w.oldest); err != nil {
		return errors.Join(err, w.rollback())
	}
	var err error
	if w.creating {
		err = w.t.copy.write(w.app.(storage.GetRef))
	}
	err = errors.Join(err, w.app.Commit())
	w.app = nil
	if err != nil {
		w.t.fail(err)
	}
	// Also if it failed for another request: what this one built on may be gone.
	if err := w.t.failure(); err != nil {
		return err
	}
	return nil
}

// rollback gives up what is pending. Series that were made get their record all the same.
func (w *write) rollback() error {
	defer w.created()
	app := w.app
	w.app = nil
	if app == nil {
		return nil
	}
	return app.Rollback()
}

// flush commits what is pending and goes on with a new appender.
func (w *write) flush() error {
	if err := w.commit(); err != nil {
		return err
	}
	w.app = w.t.db.AppenderV2(w.ctx)
	w.pending.reset(len(w.b.Entries))
	return nil
}

// create waits until no other request has made series whose records are not in the
// WAL yet, or found a place for late samples that are not committed, and holds others
// off until commit. Requests whose series are all known by reference and whose samples
// come in order never come here: references are handed out after the commit.
func (w *write) create() error {
	if w.creating {
		return nil
	}
	if err := w.t.creating.lock(w.ctx); err != nil {
		return err
	}
	w.creating = true
	return w.t.failure()
}

func (w *write) created() {
	if w.creating {
		w.creating = false
		w.t.creating.unlock()
	}
}

// creating is a lock for which nobody waits longer than he wants. It has room for one.
type creating chan struct{}

func (c creating) lock(ctx context.Context) error {
	select {
	case c <- struct{}{}:
		return nil
	case <-ctx.Done():
		return series.Errorf(series.Unavailable, "wait until other requests have made their series: %w", errors.Join(ctx.Err(), context.Cause(ctx)))
	}
}

func (c creating) unlock() { <-c }

// beyondLimit appends the series that were postponed. A scrape after an upgrade brings new series first, and then
// the markers of those whose place they take.
func (w *write) beyondLimit() error {
	if len(w.postponed) == 0 {
		return nil
	}
	if err := w.flush(); err != nil { // TSDB counts what has ended when it is committed
		return err
	}
	if (seriesLimit{w.t}).tooMany() != nil {
		if err := w.t.findSilent(w.ctx, w.b); err != nil {
			return err
		}
	}
	w.last = true
	for _, i := range w.postponed {
		if err := w.entry(i); err != nil {
			return err
		}
	}
	return nil
}

// errPostponed is about an entry of which no sample was looked at yet, as its series is beyond the tenant's limit.
var errPostponed = errors.New("the series is new and beyond the tenant's limit")

// errUnknownRef is about an entry that came by reference alone: the head does not know it.
var errUnknownRef = errors.New("the reference is not known, and there are no labels")

// entry appends one series of the request. Its error fails the request; what is
// wrong with single samples is counted in res.
func (w *write) entry(i int) error {
	w.at, w.sample = i, 0
	e := &w.b.Entries[i]
	samples, histograms := w.res.Samples, w.res.Histograms
	err := w.append(e)
	switch {
	case err == nil:
	case errors.Is(err, errPostponed):
		w.postponed = append(w.postponed, i)
		return nil
	case errors.Is(err, errUnknownRef):
		w.res.Unknown = append(w.res.Unknown, i)
		w.res.Samples, w.res.Histograms = samples, histograms
		e.Ref = series.Ref{}
		return nil
	}
	return err
}

func (w *write) append(e *series.Entry) error {
	if err := w.identify(e); err != nil {
		return err
	}
	if err := w.floats(e); err != nil {
		return err
	}
	if err := w.histograms(e); err != nil {
		return err
	}
	w.appendExemplars(e)
	if w.ref == 0 {
		e.Ref = series.Ref{}
		return nil
	}
	w.pending.add(uint64(w.ref))
	e.Ref = series.Ref{Epoch: w.t.epoch, ID: uint64(w.ref)}
	return nil
}

// identify finds the head's reference of e: from the caller's hint, else by labels.
func (w *write) identify(e *series.Entry) error {
	w.lset = labels.EmptyLabels()
	w.ref = 0
	if e.Ref.Epoch == w.t.epoch && e.Ref.ID != 0 {
		w.ref = storage.SeriesRef(e.Ref.ID)
		return w.settle()
	}
	return w.identifyByLabels()
}

func (w *write) identifyByLabels() error {
	ls := w.labels()
	if ls == nil {
		return errUnknownRef
	}
	if err := w.create(); err != nil {
		return err
	}
	w.lset = ls.Labels(w.symbols())
	w.ref, _ = w.app.(storage.GetRef).GetRef(w.lset, w.lset.Hash())
	if w.ref == 0 && w.sample == 0 && !w.last && (seriesLimit{w.t}).tooMany() != nil {
		return errPostponed
	}
	return w.settle()
}

// symbols returns the builder for the series at hand. What goes into the tenant's table stays
// there for hours, so while new series are refused, which may be without end, their strings
// go into a table of the request.
func (w *write) symbols() *labels.ScratchBuilder {
	if (seriesLimit{w.t}).check() == nil {
		return &w.builder
	}
	if w.own == nil {
		w.own = labels.NewSymbolTable()
		w.refused.SetSymbolTable(w.own)
	}
	return &w.refused
}

// labels returns the labels of the series at hand, valid until it is called again: nil if it
// came by reference alone and the head does not know that.
func (w *write) labels() series.LabelBytes {
	if ls := w.b.Labels(w.at); ls != nil || w.ref == 0 {
		return ls
	}
	index, err := w.t.db.Head().Index()
	if err != nil {
		return nil
	}
	defer index.Close()
	if err := index.Series(w.ref, &w.builder, nil); err != nil {
		return nil
	}
	w.scratch = series.AppendLabels(w.scratch[:0], w.builder.Labels())
	return w.scratch
}

// settle commits if the series at hand has samples pending.
func (w *write) settle() error {
	if w.ref != 0 && w.pending.has(uint64(w.ref)) {
		return w.flush()
	}
	return nil
}

func (w *write) floats(e *series.Entry) error {
	samples := w.b.SamplesOf(e)
	if !slices.IsSortedFunc(samples, byTime) {
		slices.SortStableFunc(samples, byTime) // the first of equal times stays first
	}
	last, kept := series.Sample{}, false // the sample before, and whether it is stored
	for k, s := range samples {
		w.sample = k
		if kept && s.T == last.T {
			// TSDB sees what is committed; what this entry just brought is compared here.
			if math.Float64bits(s.V) == math.Float64bits(last.V) {
				w.res.Samples++
			} else {
				w.refuseConflict(s.T, describe(last.V, nil, nil), describe(s.V, nil, nil))
			}
			continue
		}
		verdict, err := w.put(s.ST, s.T, s.V, nil, nil)
		if err != nil {
			return err
		}
		last, kept = s, verdict == stored
		if kept {
			w.res.Samples++
		}
	}
	return nil
}

func byTime(a, b series.Sample) int { return cmp.Compare(a.T, b.T) }

func (w *write) histograms(e *series.Entry) error {
	samples := w.b.HistogramsOf(e)
	if len(samples) > 0 && e.Samples.Len() > 0 {
		// A float and a histogram may stand at one time, too.
		if err := w.flush(); err != nil {
			return err
		}
	}
	slices.SortStableFunc(samples, func(a, b series.Histogram) int { return cmp.Compare(a.T, b.T) })
	var last *series.Histogram // the sample before, if it is stored
	for k := range samples {
		s := &samples[k]
		w.sample = e.Samples.Len() + k
		if last != nil && s.T == last.T {
			if (sample{h: last.H, fh: last.FH}).equal(0, s.H, s.FH) {
				w.res.Histograms++
			} else {
				w.refuseConflict(s.T, describe(0, last.H, last.FH), describe(0, s.H, s.FH))
			}
			continue
		}
		verdict, err := w.put(s.ST, s.T, 0, s.H, s.FH)
		if err != nil {
			return err
		}
		last = nil
		if verdict == stored {
			w.res.Histograms++
			last = s
		}
	}
	return nil
}

// verdict is what became of one sample.
type verdict int

const (
	stored verdict = iota
	refused
)

// put appends one sample. In-order samples go straight in; for others it first
// looks whether that moment is taken: TSDB would let a second value in silently.
func (w *write) put(st, at int64, v float64, h *histogram.Histogram, fh *histogram.FloatHistogram) (verdict, error) {
	if threshold, ok := zeroThreshold(h, fh); !ok {
		w.count(series.ReasonInvalidHistogram, func() string {
			return fmt.Sprintf("native histogram at %s: its zero threshold is %v", formatTime(at), threshold)
		})
		return refused, nil
	}
	err := w.try(st, at, v, h, fh, true)
	switch {
	case err == nil:
		return stored, nil
	case errors.Is(err, errMayBeEvicted):
		return w.putCompared(st, at, v, h, fh)
	case errors.Is(err, storage.ErrOutOfOrderSample):
		return w.putLate(st, at, v, h, fh)
	case value.IsStaleNaN(v) && errors.Is(err, storage.ErrDuplicateSampleForTimestamp):
		// The marker that ends a series of histograms is sent as a float and stored
		// as a histogram: TSDB does not know it again.
		return w.putLate(st, at, v, h, fh)
	}
	return w.refuse(at, err)
}

// zeroThreshold tells whether a histogram's zero bucket has a width that can be.
// Prometheus does not check it, and adding two histograms one of which has NaN there
// never ends.
func zeroThreshold(h *histogram.Histogram, fh *histogram.FloatHistogram) (threshold float64, ok bool) {
	switch {
	case h != nil:
		threshold = h.ZeroThreshold
	case fh != nil:
		threshold = fh.ZeroThreshold
	}
	return threshold, threshold >= 0 && !math.IsInf(threshold, 1)
}

// try calls the appender, and once more with labels where the head does not know
// the reference any more (its series was garbage-collected).
func (w *write) try(st, at int64, v float64, h *histogram.Histogram, fh *histogram.FloatHistogram, inOrder bool) error {
	if inOrder && w.t.mayBeEvicted(w.ref, at) {
		return errMayBeEvicted
	}
	opts := storage.AOptions{RejectOutOfOrder: inOrder}
	ref, err := w.app.Append(w.ref, w.lset, st, at, v, h, fh, opts)
	if err != nil && w.lset.IsEmpty() && errors.Is(err, tsdb.ErrInvalidSample) {
		if err := w.identifyByLabels(); err != nil {
			return err
		}
		if inOrder && w.t.mayBeEvicted(w.ref, at) {
			return errMayBeEvicted
		}
		ref, err = w.app.Append(w.ref, w.lset, st, at, v, h, fh, opts)
	}
	if err == nil {
		if w.ref == 0 {
			w.t.made(ref)
		}
		w.ref = ref
		w.oldest = min(w.oldest, at)
	}
	return err
}

// errMayBeEvicted is about a sample that has to be compared with blocks before it is stored.
var errMayBeEvicted = errors.New("a block may have a sample of that time already")

// putLate is put for a sample that is not newer than its series.
func (w *write) putLate(st, at int64, v float64, h *histogram.Histogram, fh *histogram.FloatHistogram) (verdict, error) {
	if at < w.t.oldest(w.now) {
		return w.refuseTooOld(at), nil
	}
	verdict, err := w.putCompared(st, at, v, h, fh)
	if verdict == stored && err == nil {
		w.t.owner.metrics.late.Inc()
	}
	return verdict, err
}

// putCompared stores a sample unless there is one of that time, in the head or in a block.
func (w *write) putCompared(st, at int64, v float64, h *histogram.Histogram, fh *histogram.FloatHistogram) (verdict, error) {
	if err := w.late.wait(w.ctx); err != nil { // before others have to wait for this request
		return refused, err
	}
	// One at a time from the look-up to the commit: two requests that both find the
	// moment free would both be acknowledged.
	if err := w.create(); err != nil {
		return refused, err
	}
	if w.ref == 0 || w.lset.IsEmpty() {
		// The first attempt created the series, or the head does not know the reference any more.
		if err := w.identifyByLabels(); err != nil {
			return refused, err
		}
	}
	old, found, err := w.late.find(w.ctx, w.t.db, w.ref, w.lset, at)
	if err != nil {
		return refused, series.Errorf(series.KindOf(err), "look up %s at %s: %w", w.labels(), formatTime(at), err)
	}
	if found {
		if old.equal(v, h, fh) {
			return stored, nil
		}
		return w.refuseConflict(at, old.String(), describe(v, h, fh)), nil
	}
	if err := w.try(st, at, v, h, fh, false); err != nil {
		return w.refuse(at, err)
	}
	return stored, nil
}

// refuse counts a sample that TSDB did not take, or returns the error if it is not
// the sample's fault.
func (w *write) refuse(at int64, err error) (verdict, error) {
	var limit *seriesLimitError
	var memory *memoryFullError
	var early *unannouncedError
	switch {
	case errors.Is(err, errUnknownRef), errors.Is(err, errPostponed):
		return refused, err
	case errors.As(err, &memory):
		w.t.owner.metrics.shed.Inc()
		if memory.lasting { // a sender that waits would hold up its known series
			w.count(series.ReasonMemoryFull, memory.Error)
		} else {
			w.shed(memory)
		}
	case errors.As(err, &early):
		w.shed(early)
	case errors.Is(err, storage.ErrDuplicateSampleForTimestamp):
		w.count(series.ReasonConflict, func() string { return err.Error() })
	case errors.Is(err, storage.ErrTooOldSample), errors.Is(err, storage.ErrOutOfBounds), errors.Is(err, storage.ErrOutOfOrderSample):
		return w.refuseTooOld(at), nil
	case errors.As(err, &limit):
		w.count(series.ReasonSeriesLimit, limit.Error)
	case isHistogramError(err):
		w.count(series.ReasonInvalidHistogram, func() string { return fmt.Sprintf("native histogram at %s: %v", formatTime(at), err) })
	default:
		return refused, series.Errorf(series.KindOf(err), "append %s at %s: %w", w.labels(), formatTime(at), err)
	}
	return refused, nil
}

// shed refuses a sample of a new series for now.
func (w *write) shed(err error) {
	w.res.Shed++
	if w.res.OnShed != nil {
		w.res.OnShed(w.at, w.sample)
	}
	if w.res.ShedErr == nil {
		w.res.ShedErr = series.Errorf(series.Unavailable, "series %s is new: %w", w.labels(), err)
	}
}

func (w *write) refuseTooOld(at int64) verdict {
	w.count(series.ReasonTooOld, func() string {
		newest, from := w.t.newest(w.now), "the tenant's newest sample"
		if newest == w.now {
			from = "the present"
		}
		behind := time.Duration(newest-at) * time.Millisecond
		return fmt.Sprintf("timestamp %s is %s behind %s, at most %s is accepted",
			formatTime(at), behind, from, w.t.owner.cfg.OutOfOrderTimeWindow)
	})
	return refused
}

func (w *write) refuseConflict(at int64, old, sent string) verdict {
	w.count(series.ReasonConflict, func() string {
		return fmt.Sprintf("at %s the value %s is stored, the other value %s is refused", formatTime(at), old, sent)
	})
	return refused
}

func (w *write) count(reason series.Reason, message func() string) {
	if w.res.OnRejected != nil {
		w.res.OnRejected(w.at, w.sample, reason)
	}
	w.res.Rejected.Add(reason, 1, func() string { return w.labels().String() + ": " + message() })
}

// sentExemplar is which one of its entry an exemplar is, and which one of write.exemplars stands
// for it: one that came twice is stored once.
type sentExemplar struct{ place, as int }

// appendExemplars keeps the good exemplars of e; bad ones are counted and never
// touch the samples.
func (w *write) appendExemplars(e *series.Entry) {
	sent := w.b.ExemplarsOf(e)
	if len(sent) == 0 {
		return
	}
	first := e.Samples.Len() + e.Histograms.Len()
	switch {
	case w.t.owner.cfg.MaxExemplars == 0:
		for k := range sent {
			w.drop(first+k, series.ReasonExemplarsDisabled, "exemplars are switched off")
		}
		return
	case w.ref == 0:
		for k := range sent {
			w.drop(first+k, series.ReasonExemplarNoSeries, "the series has no samples")
		}
		return
	}
	w.collectExemplars(sent, first)
	if len(w.exemplars) == 0 {
		return
	}
	faults := w.storeExemplars()
	for _, x := range w.sent {
		if err := faults[x.as]; err != nil {
			w.drop(x.place, exemplarReason(err), err.Error())
			continue
		}
		w.res.Exemplars++
	}
}

// collectExemplars turns what was sent into w.exemplars: sorted by time, each once.
func (w *write) collectExemplars(sent []series.Exemplar, first int) {
	latest := w.t.owner.now().Add(w.t.owner.cfg.CreationGracePeriod).UnixMilli()
	slices.SortStableFunc(sent, func(a, b series.Exemplar) int { return cmp.Compare(a.T, b.T) })
	w.exemplars, w.sent = w.exemplars[:0], w.sent[:0]
	builder, done := w.t.traces.builder()
	defer done()
	for k, x := range sent {
		switch {
		case x.T == 0:
			w.drop(first+k, series.ReasonExemplarInvalid, "it has no timestamp")
			continue
		case x.T > latest:
			w.drop(first+k, series.ReasonTooFarInFuture, fmt.Sprintf("its timestamp %s is in the future", formatTime(x.T)))
			continue
		}
		next := exemplar.Exemplar{Labels: x.Labels.Labels(builder), Value: x.V, Ts: x.T, HasTs: true}
		if n := len(w.exemplars); n == 0 || !w.exemplars[n-1].Equals(next) {
			w.exemplars = append(w.exemplars, next)
		}
		w.sent = append(w.sent, sentExemplar{place: first + k, as: len(w.exemplars) - 1})
	}
}

// storeExemplars appends w.exemplars, and returns what is wrong with those that are not taken.
func (w *write) storeExemplars() map[int]error {
	err := w.t.expectExemplars()
	if err == nil {
		w.t.rebuilding.RLock()
		_, err = w.app.(storage.ExemplarAppenderV2).AppendExemplars(w.ref, w.lset, w.exemplars)
		w.t.rebuilding.RUnlock()
	}
	if err == nil {
		return nil
	}
	faults := map[int]error{}
	var partial *storage.AppendPartialError
	if errors.As(err, &partial) {
		for _, bad := range partial.ExemplarErrors {
			faults[bad.Index] = bad.Err
		}
		return faults
	}
	for i := range w.exemplars {
		faults[i] = err
	}
	return faults
}

// drop counts an exemplar that is not kept.
func (w *write) drop(place int, reason series.Reason, why string) {
	if w.res.OnDropped != nil {
		w.res.OnDropped(w.at, place, reason)
	}
	w.res.Dropped.Add(reason, 1, func() string { return fmt.Sprintf("exemplar of %s: %s", w.labels(), why) })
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

func isHistogramError(err error) bool {
	var known histogram.Error
	return errors.As(err, &known)
}

func formatTime(ms int64) string {
	return time.UnixMilli(ms).UTC().Format("2006-01-02T15:04:05.000Z")
}
