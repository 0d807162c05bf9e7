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

	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/ingester/admit"
	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/series"
)

// This file is the write path. A batch consists of entries, each with the samples and exemplars of one series. Unless
// the whole request fails, each sample of an identifiable series is stored, rejected or shed; see
// [series.AppendResult]. A sample also counts as stored if an identical one was stored before.
//
// Checkpoints and cuts wait for every open head.Appender, and hold up new ones meanwhile. Slow steps therefore run
// before batchAppender.begin, or inside batchAppender.pause.

// Append stores b for tenant and records the outcome of each sample in res. If it returns nil, every sample that res
// counts as stored is in the WAL, even if other samples were shed.
//
// An error fails the whole request, although some of it may have been stored. Retrying is safe because samples that are
// already stored are recognized as duplicates.
func (i *Ingester) Append(ctx context.Context, tenant string, b *series.Batch, res *series.AppendResult) error {
	if !i.appendMu.TryRLock() { // Only StopWrites takes the write lock.
		return errLeaving
	}
	defer i.appendMu.RUnlock()
	if err := i.Admit(); err != nil {
		return err
	}
	if err := i.admitHead(tenant); err != nil {
		return err
	}
	if err := i.opts.BeforeAppend(ctx); err != nil {
		return err
	}
	h, err := i.acquire(tenant, forWrite)
	if err != nil {
		return err
	}
	defer h.release()
	return h.append(ctx, b, res)
}

// admitHead returns a retryable error if a write would open the tenant's head, and there is no memory for another one.
func (i *Ingester) admitHead(tenant string) error {
	if admit.DecideHead(i.memory.State()).Verdict == admit.Accept {
		return nil
	}
	h, err := i.acquire(tenant, forRead)
	if err != nil {
		return err
	}
	if h == nil {
		return series.Errorf(series.Unavailable, "open tenant %s: memory is full (limit %d bytes); "+
			"new and idle tenants are rejected until memory is freed", tenant, i.cfg.MemoryLimit)
	}
	h.release()
	return nil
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
	case !i.listed.Load():
		return series.Errorf(series.Unavailable, "ingester is starting")
	case i.stopping.Load():
		return series.Errorf(series.Unavailable, "ingester is stopping")
	case i.leaving.Load():
		return errLeaving
	}
	return i.dataDir.Err()
}

// Dir returns the ingester's directory.
func (i *Ingester) Dir() *dataDir { return i.dataDir }

// append writes a batch to the tenant's head.
func (h *tenantHead) append(ctx context.Context, b *series.Batch, res *series.AppendResult) error {
	defer h.scheduler.triggerWork()
	if err := h.writeErr(); err != nil {
		return err
	}

	if !h.inInventory.Load() { // This is the first write since the head was opened.
		if err := h.saveInventory(); err != nil {
			return err
		}
	}

	h.limiter.observeLimit(h.now())
	now := h.now().UnixMilli()
	h.lastWrite.Store(now)
	if err := h.throttleSampleBackfill(ctx, b, now); err != nil {
		return err
	}
	stats := h.db.Stats()
	// While memory is full, bufferSize is divided by memoryFullDivisor, which the product undoes. So all writes stop at
	// four times the normal threshold of a checkpoint. Late samples are held back earlier; see backlogFull.
	if h.memory.Full() && stats.BufferedBytes >= 4*memoryFullDivisor*h.scheduler.bufferSize() {
		return series.Errorf(series.Unavailable, "tenant %s: memory is full, and samples are outpacing head checkpoints; "+
			"retry later, and check the ingester's log for errors if this persists", h.name)
	}

	window := h.windowFor(b, stats.Newest, now)
	oldest := oldestSince(b, window.oldest())
	// Queriers skip this ingester for times before its watermark, so the watermark must be lowered before older samples
	// are stored. That writes to the bucket, so do it before a checkpoint could have to wait for it.
	if err := h.watermark.LowerTo(ctx, oldest); err != nil {
		return err
	}

	a := h.appenders.Get().(*batchAppender)
	a.appendRequest = appendRequest{
		ctx:         ctx,
		head:        h,
		batch:       b,
		res:         res,
		now:         now,
		window:      window,
		oldest:      oldest,
		backlogFull: h.scheduler.backlogFull(stats),
	}
	defer a.recycle()
	if err := a.begin(); err != nil {
		return err
	}
	for i := range b.Entries {
		if err := a.appendEntry(i); err != nil {
			return err
		}
	}
	if err := a.appendDeferred(); err != nil {
		return err
	}
	if err := a.commit(); err != nil {
		return err
	}

	h.scheduler.progress.observe(h.newest(), h.now().UnixMilli())
	h.metadata.add(b.Metadata, h.memory.Full(), res)
	return nil
}

// appendRequest is the state of one Append call.
type appendRequest struct {
	ctx   context.Context
	head  *tenantHead
	batch *series.Batch
	res   *series.AppendResult

	now         int64 // Arrival time of the request, in Unix ms.
	window      sampleWindow
	oldest      int64 // The oldest timestamp that may be stored.
	backlogFull bool  // Late samples must wait for checkpoints, cuts or uploads to catch up.

	// deferred holds the entry indexes of new series that exceed the series limit. They are retried last, because
	// stale markers later in the batch may free capacity.
	deferred  []int
	finalPass bool // The deferred entries are being retried.

	// The current entry and sample.
	entryIdx  int
	origin    uint64       // See origins.go.
	series    *head.Series // Nil until the series exists in the head.
	sampleIdx int          // Position in the entry, counting floats and then histograms.
}

// batchAppender runs an appendRequest. Instances are pooled for the sake of their buffers.
type batchAppender struct {
	appendRequest
	app head.Appender
	// written includes duplicates, because the request that stored the original may not have recorded it yet.
	written writtenHours
	scratch []byte // Buffer for the labels method.
}

// recycle invalidates the cached query results of the hours written (see versions.go), and returns a to the pool. It
// must run even after a panic, because an open appender would stall the head.
func (a *batchAppender) recycle() {
	pool := &a.head.appenders
	_ = a.app.Commit() // A no-op unless the request has failed already.
	a.written.flush(&a.head.versions)
	a.appendRequest = appendRequest{}
	pool.Put(a)
}

// begin starts appending to the head.
func (a *batchAppender) begin() error {
	a.app.Begin(a.ctx, a.head.db)
	// The watermark may have been raised since it was last checked. From here on, raising it waits for the commit.
	return a.head.watermark.LowerTo(a.ctx, a.oldest)
}

// pause commits the entries so far and calls f, so that a checkpoint, and all requests behind it, need not wait.
func (a *batchAppender) pause(f func()) error {
	if err := a.commit(); err != nil {
		return err
	}
	f()
	return a.begin()
}

// commit logs the samples and exemplars.
func (a *batchAppender) commit() error {
	err := a.app.Commit()
	if len(a.batch.Exemplars) > 0 {
		a.head.exemplars.Commit(a.head.now())
	}
	if err != nil {
		a.head.log.Error("failed to log a write request", "err", err)
		return series.Errorf(series.Unavailable, "tenant %s: %w", a.head.name, err)
	}
	return a.head.writeErr()
}

// appendDeferred retries the new series that exceeded the series limit, which may have room by now. When labels change,
// as after a driver upgrade, a scrape has the new series first and the stale markers of the old ones last.
func (a *batchAppender) appendDeferred() error {
	if len(a.deferred) == 0 {
		return nil
	}
	a.finalPass = true
	limiter := a.head.limiter
	newest := max(a.head.newest(), batchMaxTime(a.batch))
	for _, i := range a.deferred {
		// A rejection for the series limit is permanent, so it must not rest on an outdated count of idle series.
		if limiter.idleCountOutdated(newest) && limiter.describe().AtLimit() {
			if err := a.pause(func() { limiter.updateIdleCount(newest) }); err != nil {
				return err
			}
		}
		if err := a.appendEntry(i); err != nil {
			return err
		}
	}
	return nil
}

// appendEntry appends the i-th entry of the batch. An error fails the request; rejected samples are counted in res.
func (a *batchAppender) appendEntry(i int) error {
	// Yield to a waiting checkpoint or cut, which holds up all new requests.
	if i > 0 && a.app.Awaited() {
		if err := a.pause(func() {}); err != nil {
			return err
		}
	}

	e := &a.batch.Entries[i]
	a.entryIdx = i
	a.origin = e.Origin
	a.series = nil

	// Find the series by its reference, or else by its labels. An entry with neither must be resent with labels.
	// The epoch identifies this opening of the head. An ID from an earlier one may belong to another series by now.
	if e.Ref.Epoch == a.head.epoch {
		a.series = a.app.ByID(e.Ref.ID)
	}
	if a.series == nil {
		e.Ref = series.Ref{}
		ls := a.batch.Labels(i)
		if ls == nil {
			a.res.Unknown = append(a.res.Unknown, i)
			return nil
		}
		a.series = a.app.ByLabels(ls)
	}
	if a.series == nil && !a.finalPass && a.head.limiter.describe().AtLimit() {
		a.deferred = append(a.deferred, i)
		return nil
	}
	if a.series == nil && a.head.memory.HasGrown() {
		if err := a.pause(a.head.memory.CheckIfGrown); err != nil {
			return err
		}
	}

	if err := a.appendFloats(e); err != nil {
		return err
	}
	if err := a.appendHistograms(e); err != nil {
		return err
	}
	a.appendExemplars(e)
	if a.series != nil {
		e.Ref = series.Ref{Epoch: a.head.epoch, ID: a.series.ID()}
	}
	return nil
}

// moveToSample sets sampleIdx. An entry can have millions of samples, so it yields between them as appendEntry does.
func (a *batchAppender) moveToSample(k int) error {
	a.sampleIdx = k
	if k == 0 || !a.app.Awaited() {
		return nil
	}
	if err := a.pause(func() {}); err != nil {
		return err
	}
	if a.series != nil && a.app.ByID(a.series.ID()) == nil {
		return series.Errorf(series.Unavailable, "series %s was evicted during the request; retry", a.labels())
	}
	return nil
}

// labels returns the labels of the current series. The result is valid until the next call.
func (a *batchAppender) labels() series.LabelBytes {
	if a.series == nil {
		return a.batch.Labels(a.entryIdx)
	}
	a.scratch = a.series.Name().AppendLabelBytes(a.scratch[:0])
	return a.scratch
}

func (a *batchAppender) appendFloats(e *series.Entry) error {
	samples := a.batch.SamplesOf(e)
	if !slices.IsSortedFunc(samples, byTime) {
		slices.SortStableFunc(samples, byTime) // Stable, so that the first of several duplicates wins.
	}
	for k, s := range samples {
		if err := a.moveToSample(k); err != nil {
			return err
		}
		stored, err := a.appendSample(&head.Sample{ST: s.ST, T: s.T, V: s.V})
		if err != nil {
			return err
		}
		if stored {
			a.res.Samples++
		}
	}
	return nil
}

func byTime(a, b series.Sample) int { return cmp.Compare(a.T, b.T) }

func (a *batchAppender) appendHistograms(e *series.Entry) error {
	samples := a.batch.HistogramsOf(e)
	if len(samples) == 0 {
		return nil
	}
	slices.SortStableFunc(samples, func(a, b series.Histogram) int { return cmp.Compare(a.T, b.T) })
	for k, s := range samples {
		if err := a.moveToSample(e.Samples.Len() + k); err != nil {
			return err
		}
		if err := validateHistogram(s); err != nil {
			a.reject(series.ReasonInvalidHistogram, func() string {
				return fmt.Sprintf("native histogram at %s: %v", series.FormatTime(s.T), err)
			})
			continue
		}
		sample := &head.Sample{ST: s.ST, T: s.T, H: s.H, FH: s.FH}
		if refused := a.head.limiter.admitHistogram(sample); refused != nil {
			a.refuse(refused)
			continue
		}
		stored, err := a.appendSample(sample)
		if err != nil {
			return err
		}
		if stored {
			a.res.Histograms++
		}
		if stored && a.series != nil { // A resent sample that was found in a block has no series in the head.
			a.head.histograms.observe(a.series.ID(), sample)
		}
	}
	return nil
}

func validateHistogram(s series.Histogram) error {
	if s.H != nil {
		if err := validateZeroThreshold(s.H.ZeroThreshold); err != nil {
			return err
		}
		return s.H.Validate()
	}
	if err := validateZeroThreshold(s.FH.ZeroThreshold); err != nil {
		return err
	}
	return s.FH.Validate()
}

// validateZeroThreshold requires a finite threshold that is not negative. Prometheus does not check this, and
// loops forever when it adds a histogram whose threshold is NaN.
func validateZeroThreshold(threshold float64) error {
	if threshold >= 0 && !math.IsInf(threshold, 1) {
		return nil
	}
	return fmt.Errorf("invalid zero threshold %v", threshold)
}

// storeSample appends one sample to the current series, which it creates if necessary. It reports whether the sample is
// now stored, and has rejected it otherwise.
// Samples reach it through appendSample (origins.go), which rejects collisions that relabeling has caused.
func (a *batchAppender) storeSample(s *head.Sample) (stored bool, _ error) {
	// current and oldestLate are timestamps, and either may be the later one; see sampleWindow. A sample before the
	// first is late, and one before the second is outside the out-of-order window.
	ageMayMatter := s.T < a.window.current || s.T < a.window.oldestLate || a.backlogFull
	if ageMayMatter && !a.admitIfLate(s.T) {
		return false, nil
	}
	if a.series == nil {
		ls := a.labels()
		if ls.Get(model.MetricNameLabel) == nil {
			a.reject(series.ReasonMissingName, func() string { return "missing metric name" })
			return false, nil
		}
		var refused *refusal
		a.series, refused = a.head.limiter.create(&a.app, ls, s.T)
		if refused != nil {
			return a.refuseUnlessResent(ls, s, refused)
		}
	}

	outcome, err := a.app.Append(a.series, s)
	if err != nil {
		return false, a.rejectOrFail(s, err)
	}
	if outcome == head.Late || (outcome == head.InOrder && s.T < a.window.current) {
		a.head.metrics.oooSamples.Inc()
	}
	a.written.add(s.T)
	return true, nil
}

// rejectOrFail rejects the current sample if the head's error is a conflict. Any other error fails the request.
func (a *batchAppender) rejectOrFail(s *head.Sample, err error) error {
	if conflict, ok := errors.AsType[*head.ConflictError](err); ok {
		a.rejectConflict(conflict.Stored, *s)
		return nil
	}
	return series.Errorf(series.KindOf(err), "append %s at %s: %w", a.labels(), series.FormatTime(s.T), err)
}

// refuseUnlessResent handles a sample whose series the limiter has refused. The series may have been evicted since an
// earlier attempt stored the sample, and a resend needs no room in the head.
func (a *batchAppender) refuseUnlessResent(ls series.LabelBytes, s *head.Sample, r *refusal) (stored bool, _ error) {
	stored, err := a.app.InBlocks(ls, s)
	if err != nil {
		return false, a.rejectOrFail(s, err)
	}
	if !stored {
		a.refuse(r)
	}
	return stored, nil
}

// refuse passes the limiter's verdict on the current sample to the sender.
func (a *batchAppender) refuse(r *refusal) {
	var reason series.Reason
	switch r.Limit {
	case admit.LabelNames:
		reason = series.ReasonTooManyLabels
	case admit.ActiveSeries:
		reason = series.ReasonSeriesLimit
	case admit.FullMemory, admit.HeadSize:
		reason = series.ReasonMemoryFull
		a.head.metrics.memoryRejections.Inc()
		// If refusals keep the head's newest timestamp from advancing, no series becomes idle, so request an eviction.
		stalled := a.head.scheduler.progress.refuse(a.now)
		if stalled || r.Limit == admit.HeadSize {
			a.head.requestEviction()
		}
	}
	if r.Verdict == admit.Retry {
		a.shed("create series", r.explain)
		return
	}
	a.reject(reason, func() string { return r.explain().Error() })
}

// shed refuses the current sample, because the named operation on its series is not possible yet, and asks the sender
// to retry. cause is only called if its result is needed.
func (a *batchAppender) shed(operation string, cause func() error) {
	a.res.Shed++
	a.res.NotStored(a.entryIdx, a.sampleIdx, series.NotRejected)
	if a.res.ShedErr == nil {
		a.res.ShedErr = series.Errorf(series.Unavailable, "%s %s: %w", operation, a.labels(), cause())
	}
}

func (a *batchAppender) rejectOutsideWindow(at int64) {
	a.head.tooOld.add(at, a.now)
	a.reject(series.ReasonTooOld, func() string {
		newest := a.window.reference
		from := "the tenant's newest sample"
		if newest == a.now {
			from = "the current time"
		}
		behind := model.Duration(time.Duration(newest-at) * time.Millisecond)
		return fmt.Sprintf("timestamp %s is %s behind %s, outside the out-of-order time window of %s",
			series.FormatTime(at), behind, from, model.Duration(a.head.cfg.OutOfOrderTimeWindow))
	})
}

func (a *batchAppender) rejectExpired(at int64, rule *retention.Rule) {
	a.head.tooOld.add(at, a.now)
	a.reject(series.ReasonTooOld, func() string {
		return fmt.Sprintf("timestamp %s is past the raw retention of rule %s", series.FormatTime(at), rule.Text)
	})
}

func (a *batchAppender) rejectConflict(stored, sent head.Sample) {
	a.reject(series.ReasonConflict, func() string {
		return fmt.Sprintf("duplicate sample for timestamp %s: stored value %s, new value %s",
			series.FormatTime(sent.T), stored.String(), sent.String())
	})
}

// reject permanently rejects the current sample. message is only called if its text is needed.
func (a *batchAppender) reject(reason series.Reason, message func() string) {
	a.res.NotStored(a.entryIdx, a.sampleIdx, reason)
	a.res.Rejected.Add(reason, 1, func() string { return a.labels().String() + ": " + message() })
}
