package ingester

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"

	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
)

// Append stores b for tenant and records the outcome of each sample in res. If it returns nil, every sample that res
// counts as stored is in the WAL, even if other samples were shed, that is, rejected with the retryable res.ShedErr.
//
// An error fails the whole request, although some of it may have been stored. Retrying is safe because samples that are
// already stored are recognized as duplicates.
func (i *Ingester) Append(ctx context.Context, tenant string, b *series.Batch, res *series.AppendResult) error {
	if !i.appendMu.TryRLock() {
		return errLeaving
	}
	defer i.appendMu.RUnlock()
	if err := i.Admit(); err != nil {
		return err
	}
	h, err := i.acquire(tenant, true)
	if err != nil {
		return err
	}
	defer h.release()
	h.limiter.awaitSeriesCreation(ctx, b)
	return h.append(ctx, b, res)
}

// errLeaving is returned to distributors that do not know yet that this ingester is leaving. The write still succeeds
// if the other ingesters form a quorum. Otherwise the client retries.
var errLeaving = series.Errorf(series.Unavailable, "ingester is leaving the cluster")

// StopWrites rejects new writes and waits for those in flight. After it returns, no samples are added until
// ResumeWrites is called. Reads are unaffected.
func (i *Ingester) StopWrites() {
	i.leaving.Store(true)
	i.appendMu.Lock() // Any Append that gets the lock after this sees leaving.
	defer i.appendMu.Unlock()
}

// ResumeWrites undoes StopWrites.
func (i *Ingester) ResumeWrites() { i.leaving.Store(false) }

// Admit returns an Unavailable error if the ingester currently rejects all writes, regardless of their content.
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

// DiskErr returns the reason why the disk is not writable, or nil.
func (i *Ingester) DiskErr() error {
	if err := i.diskErr.Load(); err != nil {
		return *err
	}
	return i.failed()
}

// append writes a batch to the tenant's head. It normally uses a single appender and commit; see batchAppender.pending
// for the main exception.
func (h *tenantHead) append(ctx context.Context, b *series.Batch, res *series.AppendResult) error {
	now := h.ing.now()
	h.lastWrite.Store(now.UnixMilli())
	h.limiter.observeLimit(now)
	if err := h.throttleBackfill(ctx, b, now.UnixMilli()); err != nil {
		return err
	}
	defer h.compactor.trigger()
	if err := h.lowerWatermarkFor(ctx, b); err != nil {
		return err
	}
	if err := h.gate.enter(ctx, b); err != nil {
		return fmt.Errorf("tenant %s: %w", h.name, err)
	}
	defer h.gate.leave()

	a := h.ing.appenders.Get().(*batchAppender)
	defer a.recycle()
	a.start(ctx, h, b, res, now.UnixMilli())
	for i := range b.Entries {
		if err := a.appendEntry(i); err != nil {
			return errors.Join(err, a.rollback())
		}
	}
	if err := a.appendDeferred(); err != nil {
		return errors.Join(err, a.rollback())
	}
	if err := a.commit(); err != nil {
		return err
	}
	h.progress.observe(h.db.Head().MaxTime(), h.ing.now().UnixMilli())
	h.tenant.metadata.add(b.Metadata, res)
	return nil
}

// appendRequest is the state of one Append call. A batch consists of entries, each with the samples and exemplars of
// one series.
type appendRequest struct {
	ctx   context.Context
	head  *tenantHead
	batch *series.Batch
	res   *series.AppendResult
	now   int64 // Arrival time of the request, in Unix ms.
	app   storage.AppenderV2

	// holdsCreateMu is set while this request holds the tenant's createMu.
	holdsCreateMu bool
	// minTime is the oldest timestamp appended so far, in Unix ms.
	minTime int64
	// ooo counts the uncommitted out-of-order samples.
	ooo Tally
	// oooAdmitted is set once the out-of-order head is known to have room for this request.
	oooAdmitted bool

	// deferred holds the entry indexes of new series that exceed the series limit. They are retried last, because
	// staleness markers later in the batch may free capacity.
	deferred  []int
	finalPass bool // The deferred entries are being retried.

	// The current series and sample. ref is 0 if unknown, and lset is empty until it is needed.
	entryIdx  int
	origin    uint64
	ref       storage.SeriesRef
	lset      labels.Labels
	sampleIdx int
}

// batchAppender runs an appendRequest. Instances are pooled for the sake of their buffers.
type batchAppender struct {
	appendRequest

	// pending holds the series with uncommitted samples in app. TSDB checks a sample only against committed data, so if
	// a series appears twice in a batch, the first occurrence is committed before the second is appended.
	pending refSet
	// written includes duplicates, because the request that stored the original may not have recorded it yet.
	written writtenHours

	builder         labels.ScratchBuilder // Uses the tenant's symbol table.
	rejectedBuilder labels.ScratchBuilder // Uses rejectedSymbols.
	rejectedSymbols *labels.SymbolTable
	scratch         []byte // Buffer for the labels method.
	finder          sampleFinder
}

func (a *batchAppender) start(
	ctx context.Context, h *tenantHead, b *series.Batch, res *series.AppendResult, now int64,
) {
	a.appendRequest = appendRequest{
		ctx: ctx, head: h, batch: b, res: res, now: now, app: h.db.AppenderV2(ctx), minTime: math.MaxInt64,
	}
	symbols := h.symbols.Load()
	a.builder.SetSymbolTable(symbols)
	a.finder.head = h
	a.pending.reset(len(b.Entries))
}

// maxPooledSymbols is the largest rejectedSymbols table that a pooled batchAppender keeps.
const maxPooledSymbols = 4 << 10

// recycle updates the versions of the hours written, and returns a to the pool. It must run even after a panic: an open
// appender would stall TSDB, and a held createMu would block other requests.
func (a *batchAppender) recycle() {
	ing := a.head.ing
	_ = a.rollback() // A no-op unless the request panicked.
	a.written.flush(&a.head.versions)
	a.finder.close()
	a.appendRequest = appendRequest{}
	if a.rejectedSymbols != nil && a.rejectedSymbols.Len() > maxPooledSymbols {
		a.rejectedSymbols, a.rejectedBuilder = nil, labels.ScratchBuilder{}
	}
	ing.appenders.Put(a)
}

// commit writes the pending samples to the WAL and makes them visible. A failed WAL write leaves series in memory that
// a replay would not restore, so the tenant then rejects writes until it is reopened.
func (a *batchAppender) commit() error {
	defer a.unlockCreate()
	if err := a.head.ing.watermark.lowerTo(a.ctx, a.minTime); err != nil {
		return errors.Join(err, a.rollback())
	}
	if a.ooo.Samples > 0 {
		if err := a.head.markBacklog(a.ooo.MinTime); err != nil {
			return errors.Join(err, a.rollback())
		}
		a.head.ooo.add(a.ooo, a.now)
		a.ooo = Tally{}
	}
	var err error
	if a.holdsCreateMu {
		err = a.head.backup.write(a.app.(storage.GetRef))
	}
	if a.ref != 0 { // The current entry may have samples already.
		a.pending.add(uint64(a.ref))
	}
	err = errors.Join(err, a.head.commits.run(&a.pending, a.app.Commit))
	a.app = nil
	if len(a.batch.Exemplars) > 0 {
		err = errors.Join(err, a.head.exemplars.commit())
	}
	if err != nil {
		a.head.failWrites(err)
	}
	// Also fail if another request's write failed, because these samples may refer to its series records.
	return a.head.writeErr()
}

// rollback discards the pending samples. TSDB still logs the series that were created.
func (a *batchAppender) rollback() error {
	defer a.unlockCreate()
	app := a.app
	a.app = nil
	if app == nil {
		return nil
	}
	return app.Rollback()
}

// commitPending commits the pending samples and starts a new appender for the rest of the batch.
func (a *batchAppender) commitPending() error {
	if err := a.commit(); err != nil {
		return err
	}
	a.app = a.head.db.AppenderV2(a.ctx)
	a.pending.reset(len(a.batch.Entries))
	return nil
}

// lockCreate acquires createMu until the next commit or rollback. It thereby waits for other requests that have
// uncommitted new series or out-of-order samples. In-order samples of a series whose record is in the WAL need no lock.
// That holds for a cached reference, which a caller only learns after the commit, and for any up to loggedRef.
func (a *batchAppender) lockCreate() error {
	if a.holdsCreateMu {
		return nil
	}
	if err := a.head.createMu.Acquire(a.ctx, 1); err != nil {
		return series.Errorf(series.Unavailable, "wait for series creation lock: %w", errors.Join(err, context.Cause(a.ctx)))
	}
	a.holdsCreateMu = true
	return a.head.writeErr()
}

func (a *batchAppender) unlockCreate() {
	if a.holdsCreateMu {
		a.holdsCreateMu = false
		a.head.loggedRef.Store(max(a.head.loggedRef.Load(), a.head.eviction.lastRef.Load()))
		a.head.createMu.Release(1)
	}
}

// appendDeferred retries the new series that exceeded the series limit, which may have room by now. When labels change,
// as after a driver upgrade, a scrape has the new series first and the staleness markers of the old ones last.
func (a *batchAppender) appendDeferred() error {
	if len(a.deferred) == 0 {
		return nil
	}
	if err := a.commitPending(); err != nil { // TSDB counts stale series on commit.
		return err
	}
	a.finalPass = true
	newest := batchMaxTime(a.batch)
	for _, i := range a.deferred {
		if err := a.recountAtLimit(newest); err != nil {
			return err
		}
		if err := a.appendEntry(i); err != nil {
			return err
		}
	}
	return nil
}

// recountAtLimit makes sure that an outdated count of idle series does not cause a rejection.
func (a *batchAppender) recountAtLimit(newest int64) error {
	if !a.head.limiter.idleCountOutdated(newest) || a.head.limiter.checkLimit() == nil {
		return nil
	}
	if err := a.commitPending(); err != nil { // The scan sees only committed samples, and must not hold createMu.
		return err
	}
	return a.head.limiter.updateIdleCount(a.ctx, newest)
}

// errDeferred means that the series limit was reached, so a batch entry was left untouched for appendDeferred to retry.
var errDeferred = errors.New("new series exceeds the tenant's limit")

// errUnknownRef means that a batch entry identifies its series only by a reference, which the head does not know.
var errUnknownRef = errors.New("unknown series reference without labels")

// appendEntry appends the i-th entry of the batch. An error fails the request; rejected samples are counted in res.
func (a *batchAppender) appendEntry(i int) error {
	a.entryIdx, a.sampleIdx = i, 0
	e := &a.batch.Entries[i]
	a.origin = e.Origin
	samples, histograms := a.res.Samples, a.res.Histograms
	err := a.appendSeries(e)
	switch {
	case err == nil:
	case errors.Is(err, errDeferred):
		a.deferred = append(a.deferred, i)
		return nil
	case errors.Is(err, errUnknownRef):
		a.res.Unknown = append(a.res.Unknown, i)
		a.res.Samples, a.res.Histograms = samples, histograms
		e.Ref = series.Ref{}
		return nil
	}
	return err
}

func (a *batchAppender) appendSeries(e *series.Entry) error {
	if err := a.resolveRef(e); err != nil {
		return err
	}
	if err := a.appendFloats(e); err != nil {
		return err
	}
	if err := a.appendHistograms(e); err != nil {
		return err
	}
	a.appendExemplars(e)
	if a.ref == 0 {
		e.Ref = series.Ref{}
		return nil
	}
	a.pending.add(uint64(a.ref))
	e.Ref = series.Ref{Epoch: a.head.epoch, ID: uint64(a.ref)}
	return nil
}

// resolveRef sets a.ref to the reference cached by the caller. If there is none, or the TSDB has been reopened since it
// was issued (the epoch differs), it looks the series up by its labels.
func (a *batchAppender) resolveRef(e *series.Entry) error {
	a.lset = labels.EmptyLabels()
	a.ref = 0
	if e.Ref.Epoch == a.head.epoch && e.Ref.ID != 0 {
		a.ref = storage.SeriesRef(e.Ref.ID)
		return a.commitIfPending()
	}
	return a.resolveByLabels()
}

// resolveByLabels sets a.ref, or 0 if the series is not in the head. It sets a.lset, with which TSDB creates a missing
// series, only under createMu.
func (a *batchAppender) resolveByLabels() error {
	encoded := a.labels()
	if encoded == nil {
		return errUnknownRef
	}
	ls := encoded.Labels(a.labelBuilder())
	hash := ls.Hash()
	if !a.holdsCreateMu {
		a.ref, _ = a.app.(storage.GetRef).GetRef(ls, hash)
		if a.ref != 0 && uint64(a.ref) <= a.head.loggedRef.Load() {
			return a.commitIfPending()
		}
	}
	if err := a.lockCreate(); err != nil {
		return err
	}
	a.lset = ls
	a.ref, _ = a.app.(storage.GetRef).GetRef(ls, hash)
	if a.ref == 0 && a.sampleIdx == 0 && !a.finalPass && a.head.limiter.checkLimit() != nil {
		return errDeferred
	}
	return a.commitIfPending()
}

// labelBuilder returns the builder for the current series. Strings stay in the tenant's symbol table for hours, and the
// number of rejected series is unbounded, so a temporary table is used while new series are being rejected.
func (a *batchAppender) labelBuilder() *labels.ScratchBuilder {
	if a.head.limiter.checkCapacity() == nil {
		return &a.builder
	}
	if a.rejectedSymbols == nil {
		a.rejectedSymbols = labels.NewSymbolTable()
		a.rejectedBuilder.SetSymbolTable(a.rejectedSymbols)
	}
	return &a.rejectedBuilder
}

// labels returns the labels of the current series, or nil if the entry has only an unknown reference. The result is
// valid until the next call.
func (a *batchAppender) labels() series.LabelBytes {
	if ls := a.batch.Labels(a.entryIdx); ls != nil || a.ref == 0 {
		return ls
	}
	index, err := a.head.db.Head().Index()
	if err != nil {
		return nil
	}
	defer index.Close()
	if err := index.Series(a.ref, &a.builder, nil); err != nil {
		return nil
	}
	a.scratch = series.AppendLabels(a.scratch[:0], a.builder.Labels())
	return a.scratch
}

func (a *batchAppender) commitIfPending() error {
	if a.ref != 0 && a.pending.has(uint64(a.ref)) {
		return a.commitPending()
	}
	return nil
}

func (a *batchAppender) appendFloats(e *series.Entry) error {
	samples := a.batch.SamplesOf(e)
	if !slices.IsSortedFunc(samples, byTime) {
		slices.SortStableFunc(samples, byTime) // Stable, so that the first of several duplicates wins.
	}
	last, stored := series.Sample{}, false // The previous sample, and whether it was stored.
	for k, s := range samples {
		a.sampleIdx = k
		if stored && s.T == last.T {
			// TSDB detects duplicates only among committed samples.
			if math.Float64bits(s.V) == math.Float64bits(last.V) {
				a.res.Samples++
			} else {
				a.rejectConflict(s.T, formatValue(last.V, nil, nil), formatValue(s.V, nil, nil))
			}
			continue
		}
		var err error
		if stored, err = a.appendSample(s.ST, s.T, s.V, nil, nil); err != nil {
			return err
		}
		last = s
		if stored {
			a.res.Samples++
			a.written.add(s.T)
		}
	}
	return nil
}

func byTime(a, b series.Sample) int { return cmp.Compare(a.T, b.T) }

func (a *batchAppender) appendHistograms(e *series.Entry) error {
	samples := a.batch.HistogramsOf(e)
	if len(samples) > 0 && e.Samples.Len() > 0 {
		// Commit the floats, so that a histogram with the same timestamp is detected as a conflict.
		if err := a.commitPending(); err != nil {
			return err
		}
	}
	slices.SortStableFunc(samples, func(a, b series.Histogram) int { return cmp.Compare(a.T, b.T) })
	var last *series.Histogram // The previous sample, if it was stored.
	for k := range samples {
		s := &samples[k]
		a.sampleIdx = e.Samples.Len() + k
		if last != nil && s.T == last.T {
			if (sample{h: last.H, fh: last.FH}).equal(0, s.H, s.FH) {
				a.res.Histograms++
			} else {
				a.rejectConflict(s.T, formatValue(0, last.H, last.FH), formatValue(0, s.H, s.FH))
			}
			continue
		}
		if err := a.head.limiter.checkHistogramMemory(s); err != nil {
			if err := a.handleAppendErr(s.T, err); err != nil {
				return err
			}
			continue
		}
		stored, err := a.appendSample(s.ST, s.T, 0, s.H, s.FH)
		if err != nil {
			return err
		}
		last = nil
		if stored {
			a.res.Histograms++
			a.written.add(s.T)
			last = s
		}
	}
	return nil
}

// storeSample appends one float or histogram sample, and reports whether it is now stored. An out-of-order sample is
// first checked against the stored ones, because TSDB would silently accept a second value for a timestamp.
func (a *batchAppender) storeSample(
	st, at int64, v float64, h *histogram.Histogram, fh *histogram.FloatHistogram,
) (stored bool, err error) {
	if threshold, ok := zeroThreshold(h, fh); !ok {
		a.reject(series.ReasonInvalidHistogram, func() string {
			return fmt.Sprintf("native histogram at %s: invalid zero threshold %v", formatTime(at), threshold)
		})
		return false, nil
	}
	err = a.tryAppend(st, at, v, h, fh, true)
	switch {
	case err == nil:
		return true, nil
	case errors.Is(err, errMaybeEvicted) && at >= a.head.minInOrderTime():
		return a.appendIfAbsent(st, at, v, h, fh, false)
	case errors.Is(err, errMaybeEvicted), errors.Is(err, storage.ErrOutOfOrderSample):
		return a.appendOOO(st, at, v, h, fh)
	case value.IsStaleNaN(v) && errors.Is(err, storage.ErrDuplicateSampleForTimestamp):
		// The staleness marker of a histogram series is sent as a float but stored as a histogram, so TSDB does not
		// recognize a resend.
		return a.appendOOO(st, at, v, h, fh)
	}
	return false, a.handleAppendErr(at, err)
}

// zeroThreshold returns a histogram's zero threshold and whether it is valid. Prometheus does not validate it, and
// loops forever when it adds a histogram whose threshold is NaN.
func zeroThreshold(h *histogram.Histogram, fh *histogram.FloatHistogram) (threshold float64, ok bool) {
	switch {
	case h != nil:
		threshold = h.ZeroThreshold
	case fh != nil:
		threshold = fh.ZeroThreshold
	}
	return threshold, threshold >= 0 && !math.IsInf(threshold, 1)
}

// tryAppend calls the TSDB appender. If the referenced series has been garbage collected, it retries with labels.
func (a *batchAppender) tryAppend(
	st, at int64, v float64, h *histogram.Histogram, fh *histogram.FloatHistogram, inOrder bool,
) error {
	if inOrder && a.head.eviction.maybeEvicted(a.ref, at) {
		return errMaybeEvicted
	}
	opts := storage.AOptions{RejectOutOfOrder: inOrder}
	ref, err := a.app.Append(a.ref, a.lset, st, at, v, h, fh, opts)
	if err != nil && a.lset.IsEmpty() && errors.Is(err, tsdb.ErrInvalidSample) {
		if err := a.resolveByLabels(); err != nil {
			return err
		}
		if inOrder && a.head.eviction.maybeEvicted(a.ref, at) {
			return errMaybeEvicted
		}
		ref, err = a.app.Append(a.ref, a.lset, st, at, v, h, fh, opts)
	}
	if err == nil {
		if a.ref == 0 {
			a.head.eviction.trackNewSeries(ref)
		}
		a.ref = ref
		a.minTime = min(a.minTime, at)
	}
	return err
}

// errMaybeEvicted means that the series may have been moved from the head to a block early (see evict.go), so the
// sample must be checked for a duplicate in the local blocks.
var errMaybeEvicted = errors.New("sample may already exist in a block")

// appendOOO appends a sample that is not newer than the latest sample of its series, or is older than minInOrderTime.
func (a *batchAppender) appendOOO(
	st, at int64, v float64, h *histogram.Histogram, fh *histogram.FloatHistogram,
) (stored bool, err error) {
	if at < a.head.minOOOTime(a.now) {
		a.rejectOutsideWindow(at)
		return false, nil
	}
	return a.appendIfAbsent(st, at, v, h, fh, true)
}

// appendIfAbsent appends a sample unless the head or a local block has one with the same timestamp. An identical sample
// counts as stored, and a different one is a conflict. late is set if the sample is known to be out of order.
func (a *batchAppender) appendIfAbsent(
	st, at int64, v float64, h *histogram.Histogram, fh *histogram.FloatHistogram, late bool,
) (stored bool, err error) {
	if !a.holdsCreateMu { // Do not hold up other requests while waiting.
		if err := a.finder.wait(a.ctx); err != nil {
			return false, err
		}
	}
	// Hold createMu from the lookup to the commit. Otherwise, two requests could both find the timestamp unused and
	// both be acknowledged.
	if err := a.lockCreate(); err != nil {
		return false, err
	}
	free := a.head.lookups.gaps[a.ref]
	if !free.contains(at) {
		// The rejected in-order append may have created the series, or the caller's cached reference may be outdated.
		if a.ref == 0 || a.lset.IsEmpty() {
			if err := a.resolveByLabels(); err != nil {
				return false, err
			}
		}
		if rule := a.head.expiredBy(a.lset, at, a.now); rule != nil {
			a.rejectExpired(at, rule)
			return false, nil
		}
		next, err := a.findNext(at)
		if err != nil {
			return false, err
		}
		if next.found && next.first.t == at {
			return a.checkDuplicate(next.first, v, h, fh), nil
		}
		free = timeRange{at, next.first.t}
		if !next.found { // In-order samples do not update the gap, so it must end where they can begin.
			free.to = min(free.to, a.head.minInOrderTime())
		}
	}
	if late && !a.admitOOO() {
		return false, nil
	}
	if err := a.tryAppend(st, at, v, h, fh, false); err != nil {
		return false, a.handleAppendErr(at, err)
	}
	a.head.lookups.recordSample(a.ref, at, free)
	if late {
		a.ooo.Add(oneSampleAt(at))
		a.head.ing.metrics.oooSamples.Inc()
	}
	return true, nil
}

// findNext searches for the current series' first sample within a block range from the given time.
func (a *batchAppender) findNext(at int64) (search, error) {
	if err := a.finder.wait(a.ctx); err != nil {
		return search{}, err
	}
	if a.ctx.Err() != nil { // Lookups in a series with many overlapping chunks can take long, and hold createMu.
		return search{}, series.Errorf(series.Unavailable, "look up late samples: %w", context.Cause(a.ctx))
	}
	next, err := a.finder.first(a.ref, a.lset, at, at+a.head.ing.cfg.BlockDuration.Milliseconds())
	if err != nil {
		return search{}, series.Errorf(series.KindOf(err), "look up %s at %s: %w", a.labels(), formatTime(at), err)
	}
	return next, nil
}

// checkDuplicate reports whether old has the given value, and rejects the current sample if not.
func (a *batchAppender) checkDuplicate(
	old sample, v float64, h *histogram.Histogram, fh *histogram.FloatHistogram,
) bool {
	if old.equal(v, h, fh) {
		return true
	}
	a.rejectConflict(old.t, old.String(), formatValue(v, h, fh))
	return false
}

// admitOOO reports whether the out-of-order head has room for this request, and rejects the current sample if not.
func (a *batchAppender) admitOOO() bool {
	a.oooAdmitted = a.oooAdmitted || !a.head.oooFull()
	if !a.oooAdmitted {
		a.rejectRetryable("append late sample of", errOOOHeadFull)
	}
	return a.oooAdmitted
}

// handleAppendErr records why TSDB rejected a sample. It returns an error if the cause is not specific to the sample.
func (a *batchAppender) handleAppendErr(at int64, err error) error {
	var limit *seriesLimitError
	var memory *memoryFullError
	var unannounced *unannouncedError
	var invalid histogram.Error
	switch {
	case errors.Is(err, errUnknownRef), errors.Is(err, errDeferred):
		return err
	case errors.As(err, &memory):
		a.head.ing.metrics.memoryRejections.Inc()
		if a.head.progress.refuse(a.now) {
			loop.Notify(a.head.ing.evictCh)
		}
		// Once memory has been full for a while, more retries would hold up existing series. A backfill can wait.
		if memory.permanent && !isHistorical(at, a.now) {
			a.reject(series.ReasonMemoryFull, memory.Error)
		} else {
			a.rejectRetryable("create series", memory)
		}
	case errors.As(err, &unannounced):
		a.rejectRetryable("create series", unannounced)
	case errors.Is(err, storage.ErrDuplicateSampleForTimestamp):
		a.reject(series.ReasonConflict, err.Error)
	case errors.As(err, &limit) && !limit.idleCounted: // The count has expired since recountAtLimit.
		a.rejectRetryable("create series", limit)
	case errors.As(err, &limit):
		a.reject(series.ReasonSeriesLimit, limit.Error)
	case errors.As(err, &invalid):
		a.reject(series.ReasonInvalidHistogram, func() string {
			return fmt.Sprintf("native histogram at %s: %v", formatTime(at), err)
		})
	default:
		return series.Errorf(series.KindOf(err), "append %s at %s: %w", a.labels(), formatTime(at), err)
	}
	return nil
}

// rejectRetryable rejects the current sample, because the named operation on its series is not possible yet, and asks
// the client to retry.
func (a *batchAppender) rejectRetryable(operation string, err error) {
	a.res.Shed++
	a.res.NotStored(a.entryIdx, a.sampleIdx, "")
	if a.res.ShedErr == nil {
		a.res.ShedErr = series.Errorf(series.Unavailable, "%s %s: %w", operation, a.labels(), err)
	}
}

func (a *batchAppender) rejectOutsideWindow(at int64) {
	a.head.tenant.tooOld.add(at, a.now)
	a.reject(series.ReasonTooOld, func() string {
		newest, from := a.head.referenceTime(a.now), "the tenant's newest sample"
		if newest == a.now {
			from = "the current time"
		}
		behind := model.Duration(time.Duration(newest-at) * time.Millisecond)
		return fmt.Sprintf("timestamp %s is %s behind %s, outside the out-of-order time window of %s",
			formatTime(at), behind, from, model.Duration(a.head.ing.cfg.OutOfOrderTimeWindow))
	})
}

func (a *batchAppender) rejectExpired(at int64, rule *retention.Rule) {
	a.head.tenant.tooOld.add(at, a.now)
	a.reject(series.ReasonTooOld, func() string {
		return fmt.Sprintf("timestamp %s is past the raw retention of rule %s", formatTime(at), rule.Text)
	})
}

func (a *batchAppender) rejectConflict(at int64, old, sent string) {
	a.reject(series.ReasonConflict, func() string {
		return fmt.Sprintf("duplicate sample for timestamp %s: stored value %s, new value %s",
			formatTime(at), old, sent)
	})
}

// reject permanently rejects the current sample. message is only called if its text is needed.
func (a *batchAppender) reject(reason series.Reason, message func() string) {
	a.res.NotStored(a.entryIdx, a.sampleIdx, reason)
	a.res.Rejected.Add(reason, 1, func() string { return a.labels().String() + ": " + message() })
}

func formatTime(ms int64) string { return time.UnixMilli(ms).UTC().Format("2006-01-02T15:04:05.000Z") }
