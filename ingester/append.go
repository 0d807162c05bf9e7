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

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/retention"
	"github.com/varvedb/varve/ingester/exemplars"
	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/series"
)

// appendRequest is the state of one Append call.
type appendRequest struct {
	ctx   context.Context
	head  *tenantHead
	batch *series.Batch
	res   *series.AppendResult

	now         int64 // Arrival time of the request, in Unix ms.
	window      sampleWindow
	oldest      int64 // The oldest timestamp that may be stored.
	backlogFull bool  // Late samples must wait for head checkpoints, cuts or uploads to catch up.
	nearLimit   bool  // The batch may bring the tenant to its series limit.

	// deferred holds the entry indexes of new and inactive series that exceed the series limit. They are retried last,
	// because stale markers later in the batch may free capacity.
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
	// written includes duplicates, because the request that stored the original may not have recorded its hour yet.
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
	a.nearLimit = a.head.limiter.atLimitWith(len(a.batch.Entries))
	a.app.Begin(a.ctx, a.head.db)
	// The watermark may have been raised since it was last checked. From here on, raising the watermark waits for the
	// commit.
	return a.head.watermark.LowerTo(a.ctx, a.oldest)
}

// pause commits the entries so far and calls f, so that neither a head checkpoint nor the requests that wait behind it
// have to wait for f.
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

// appendEntry appends the i-th entry of the batch. An error fails the request; rejected samples are counted in res.
func (a *batchAppender) appendEntry(i int) error {
	// Yield to a waiting head checkpoint or cut, which holds up all new requests.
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
	// The epoch identifies this opening of the head. An ID from an earlier epoch may belong to another series by now.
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
	needsRoom := a.series == nil || (a.nearLimit && a.series.IsInactive())
	if needsRoom && !a.finalPass && a.head.limiter.atLimit() {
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

// appendDeferred retries the series that exceeded the series limit, which may have room by now. When labels change,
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
		if limiter.idleCountOutdated(newest) && limiter.atLimit() {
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
			a.head.limiter.countHistogram(a.series, sample)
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

// appendSample appends one float or histogram sample unless it collides with another origin, and reports whether it
// counts as stored.
func (a *batchAppender) appendSample(s *head.Sample) (stored bool, err error) {
	origins := &a.head.origins
	if a.origin == notRelabeled && origins.n.Load() == 0 {
		return a.storeSample(s)
	}

	var state *originState
	if a.series != nil {
		state = origins.get(a.series.ID())
	}
	if state == nil {
		stored, err := a.storeSample(s)
		// A resent sample that was found in a block counts as stored, although the head has no series for it.
		if stored && a.origin != notRelabeled && a.series != nil {
			origins.add(a.series.ID(), a.origin, s.T, s.IsStale())
		}
		return stored, err
	}

	switch state.admit(a.origin, s.T, s.IsStale()) {
	case originIgnored:
		return true, nil
	case originCollides:
		a.reject(series.ReasonRelabelCollision, func() string {
			return "metric_relabel_configs give several concurrent series these labels, and only one can be stored; " +
				"keep the label that distinguishes them, or drop the metric"
		})
		return false, nil
	}
	return a.storeSample(s)
}

// storeSample appends one sample to the current series, which it creates if necessary. It reports whether the sample is
// now stored, and has rejected it otherwise.
// Samples reach it through appendSample, which rejects collisions that relabeling has caused.
func (a *batchAppender) storeSample(s *head.Sample) (stored bool, _ error) {
	// current and oldestLate are timestamps, and either may be the later one; see sampleWindow. A sample before current is
	// late, and a sample before oldestLate is outside the out-of-order window.
	ageMayMatter := s.T < a.window.current || s.T < a.window.oldestLate || a.backlogFull
	if ageMayMatter && !a.checkAge(s.T) {
		return false, nil
	}
	if a.series == nil {
		ls := a.labels()
		if ls.Get(model.MetricNameLabel) == nil {
			a.reject(series.ReasonMissingName, func() string { return "missing metric name" })
			return false, nil
		}
		// The series may have been evicted since an earlier attempt stored the sample. Creating it again would take the
		// room that the eviction has made for the rest of the request, so no retry would get any further.
		isResent, err := a.app.InBlocks(ls, s)
		if err != nil {
			return false, a.rejectOrFail(s, err)
		}
		if isResent {
			return true, nil
		}
		var refused *refusal
		a.series, refused = a.head.limiter.create(&a.app, ls, s)
		if refused != nil {
			a.refuse(refused)
			return false, nil
		}
	}

	outcome, err := a.app.AppendUnlessReviving(a.series, s)
	if outcome == head.Withheld {
		var refused *refusal
		outcome, refused, err = a.head.limiter.revive(&a.app, a.series, a.labels(), s)
		if refused != nil {
			a.refuse(refused)
			return false, nil
		}
	}
	if err != nil {
		return false, a.rejectOrFail(s, err)
	}
	if outcome == head.Late || (outcome == head.InOrder && s.T < a.window.current) {
		a.head.metrics.oooSamples.Inc()
	}
	a.written.add(s.T)
	return true, nil
}

// checkAge reports whether the current sample may be stored despite its age, and rejects it if not.
func (a *batchAppender) checkAge(at int64) bool {
	late := at < a.window.current || a.seriesHasNewer(at)
	if !late {
		return true
	}
	if at < a.window.oldestLate {
		a.rejectOutsideWindow(at)
		return false
	}
	if rule := a.expiredBy(at); rule != nil {
		a.rejectExpired(at, rule)
		return false
	}
	if a.backlogFull {
		a.shed("append late sample of", func() error { return errBacklogFull })
		return false
	}
	return true
}

func (a *batchAppender) seriesHasNewer(at int64) bool {
	if a.series == nil {
		return false
	}
	last, _ := a.series.Last()
	return last > at
}

// expiredBy returns the retention rule under which a late sample of the current series has already expired, or nil. The
// day's other raw samples may be gone, so its aggregates could not be updated.
func (a *batchAppender) expiredBy(at int64) *retention.Rule {
	day := block.Ranges(a.head.cfg.BlockDuration.Milliseconds()).Day(at)
	label := func(name string) string { return string(a.labels().Get(name)) }
	return a.head.retention.For(a.head.name).RawExpired(label, day.To, time.UnixMilli(a.window.reference))
}

var errBacklogFull = errors.New("backlog is outpacing compaction and upload; retry later, " +
	"and check the ingester's log for errors if this persists")

// appendExemplars stores the valid exemplars of e. Invalid ones are counted as dropped and never affect the samples.
func (a *batchAppender) appendExemplars(e *series.Entry) {
	sent := a.batch.ExemplarsOf(e)
	if len(sent) == 0 {
		return
	}
	slices.SortStableFunc(sent, func(a, b series.Exemplar) int { return cmp.Compare(a.T, b.T) })
	ls := a.labels()
	valid := make([]series.Exemplar, 0, len(sent))
	for k, x := range sent {
		reason, err := a.checkExemplar(ls, x)
		if err == nil {
			valid = append(valid, x)
			continue
		}
		// Positions in an entry count its floats, then its histograms, and then its exemplars.
		position := e.Samples.Len() + e.Histograms.Len() + k
		a.res.NotStored(a.entryIdx, position, reason)
		a.res.Dropped.Add(reason, 1, func() string { return fmt.Sprintf("exemplar of %s: %v", ls, err) })
	}
	a.head.exemplars.Add(ls, valid, a.head.memory.Full())
	a.res.Exemplars += len(valid)
}

// checkExemplar returns why an exemplar of the current series must be dropped, or no error.
func (a *batchAppender) checkExemplar(ls series.LabelBytes, x series.Exemplar) (series.Reason, error) {
	cfg := a.head.cfg
	switch {
	case cfg.MaxExemplars == 0:
		return series.ReasonExemplarsDisabled, errors.New("exemplar storage is disabled")
	case a.series == nil:
		return series.ReasonExemplarNoSeries, errors.New("series has no samples")
	case x.T == 0:
		return series.ReasonExemplarInvalid, errors.New("missing timestamp")
	case x.T > a.now+cfg.CreationGracePeriod.Milliseconds():
		return series.ReasonTooFarInFuture, fmt.Errorf("timestamp %s is in the future", series.FormatTime(x.T))
	case len(ls) > exemplars.MaxSeriesLen:
		return series.ReasonExemplarTooLong,
			fmt.Errorf("series has %d bytes of labels, limit for exemplars is %d", len(ls), exemplars.MaxSeriesLen)
	}
	return exemplars.CheckLabels(x.Labels)
}
