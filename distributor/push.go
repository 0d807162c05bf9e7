package distributor

import (
	"context"
	"fmt"
	"slices"

	"github.com/varvedb/varve/pkg/invariants"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// Every write passes through this file in two steps. First, scan (or translate, for OTLP) decodes one series at a time
// and appends its data to request.batch, where processSeries validates it. The current series is always at the end of
// the batch's slices, so invalid data is removed by compacting and truncating them. Then commit passes the batch to the
// Appender and accounts for every sample.

// request holds the state and buffers of one write request. Requests are pooled.
type request struct {
	body    []byte // Compressed.
	decoded []byte

	memory     reservation
	cursor     remotewrite.Cursor
	validator  labelValidator
	batch      series.Batch
	entries    []*cacheEntry   // INVARIANT: Parallel to batch.Entries.
	slab       []cacheEntry    // Backs the latest entries; see newEntry.
	position   cachePosition   // Predicts the next series.
	kept       keptLabels      // The labels of entries, unless the body has them.
	spare      int             // Bytes that memory has reserved, and that hold has yet to use.
	forwarded  []*family       // Families whose metadata is in batch.
	outOfRange []series.Sample // Readings of the current series that are yet to be diverted.
	arena      []byte          // Backs the labels of exemplars.
	scratch    []byte          // Backs temporary labels, such as the result of labelsOf.

	now       int64 // Start of the request, in Unix milliseconds.
	maxTime   int64 // Highest valid sample timestamp.
	protocol  remotewrite.Protocol
	privilege privilege

	tombstones        []mask
	tombstonesPending bool  // The tenant's tombstones are still being listed for the first time.
	minUndeleted      int64 // Lowest timestamp that is valid and after all tombstones.

	lost        []lostSeries
	notStored   map[samplePosition]bool               // What the appender did not store.
	onNotStored func(entry, pos int, _ series.Reason) // markNotStored, bound once to save an allocation per request.

	local         series.AppendResult // What the distributor itself rejected or dropped, before calling the appender.
	relabelDrops  series.AppendResult // What relabeling dropped. Only the counts of items are used.
	labelBytes    int                 // The size of the labels of all series so far; see countLabels.
	received      int                 // Samples and histograms, including invalid ones but not relabelDrops.
	predictedHits int                 // This and the next two fields count label cache lookups by outcome.
	hashHits      int
	misses        int
	droppedStarts int // Invalid start timestamps.
	diverted      int // Out-of-range readings.
}

// Buffers above these sizes are not returned to the pool.
const (
	maxPooledBytes    = 4 << 20
	maxPooledElements = 64 << 10
)

func (d *Distributor) getRequest() *request {
	req, _ := d.requests.Get().(*request)
	if req == nil {
		req = &request{validator: labelValidator{
			maxLabels: d.cfg.MaxLabelNamesPerSeries,
			maxName:   d.cfg.MaxLabelNameLength,
			maxValue:  d.cfg.MaxLabelValueLength,
		}}
		req.onNotStored = req.markNotStored
	}
	req.batch.LabelsOf = req.labelsOf
	req.privilege = privilegeClient
	now := d.now()
	req.now = now.UnixMilli()
	req.maxTime = now.Add(d.cfg.CreationGracePeriod).UnixMilli()
	return req
}

func (d *Distributor) putRequest(req *request) {
	req.memory.release()
	req.cursor.Release()
	req.validator.release()
	req.resetBatch()
	b := &req.batch
	if cap(b.Samples) > 4*maxPooledElements ||
		max(cap(b.Entries), cap(b.Histograms), cap(b.Exemplars), cap(b.Metadata)) > maxPooledElements {
		*b = series.Batch{}
	}
	req.kept.reset()
	req.spare = 0
	req.body = resetBuffer(req.body)
	req.decoded = resetBuffer(req.decoded)
	req.arena = resetBuffer(req.arena)
	req.scratch = resetBuffer(req.scratch)

	req.local.Reset()
	req.predictedHits = 0
	req.hashHits = 0
	req.misses = 0
	d.requests.Put(req)
}

func (req *request) resetBatch() {
	req.batch.Reset()
	clear(req.entries)
	clear(req.forwarded)
	req.entries = req.entries[:0]
	req.forwarded = req.forwarded[:0]
	clear(req.slab)
	req.slab = req.slab[:0]
	req.position = cachePosition{}
	req.labelBytes = 0
	req.received = 0
	req.droppedStarts = 0
	req.diverted = 0
	req.outOfRange = nil
	req.notStored = nil
	req.lost = slices.Delete(req.lost, 0, len(req.lost))
	req.relabelDrops.Reset()
}

// unmarkForwarded undoes family.markIfDue for a batch that was not stored, so that its metadata is forwarded again.
func (req *request) unmarkForwarded() {
	for _, f := range req.forwarded {
		f.lastForwarded.Store(0)
	}
}

func resetBuffer(b []byte) []byte {
	if cap(b) > maxPooledBytes {
		return nil
	}
	return b[:0]
}

// scan parses a decompressed remote write request and adds its valid data to req.batch.
func (d *Distributor) scan(t *tenantState, req *request, p remotewrite.Protocol, body []byte) error {
	req.protocol = p
	req.cursor.Reset(p, body, &req.batch, remotewrite.Limits{
		SeriesLabels: d.cfg.maxRawLabelBytes(),
		Memory:       d.cfg.MaxRequestBytes,
		Resolved:     d.cfg.MaxRequestBytes,
		Grow:         req.memory.grow,
	})

	for req.cursor.Next() {
		s := req.cursor.Series()
		e, err := req.lookup(t, s)
		if err != nil {
			return err
		}
		if err := d.processSeries(t, req, s, e); err != nil {
			return err
		}
	}
	if err := req.cursor.Err(); err != nil {
		return err
	}
	for _, m := range req.cursor.Metadata() {
		d.addMetadata(t, req, nil, &m)
	}
	return nil
}

// countLabels fails once the series of a request have more than limit bytes of labels.
//
// Remote write 2.0 and OTLP send shared labels only once, so 200 kB can describe 4,000 series with 64 kB of labels
// each. Cached series count too: ingesters may still have to be sent their labels, and a retry must fare no better.
// A late or rejected sample makes Varve look at its labels again, so they also count once more for every 64 samples.
func (req *request) countLabels(s *remotewrite.Series, e *cacheEntry, limit int) error {
	const samplesPerCount = 64
	times := 1 + (s.Samples.Len()+s.Histograms.Len())/samplesPerCount
	req.labelBytes += times * e.size
	if req.labelBytes <= limit {
		return nil
	}
	return series.Errorf(series.Invalid, "expanded labels exceed %d bytes at series %s; send smaller batches: %w",
		limit, e, remotewrite.ErrTooLarge)
}

// processSeries validates s, whose cache entry is e, and adds its valid data to the batch.
func (d *Distributor) processSeries(t *tenantState, req *request, s *remotewrite.Series, e *cacheEntry) error {
	if err := req.countLabels(s, e, d.cfg.MaxRequestBytes); err != nil {
		return err
	}
	if e.nonCanonical == droppedByRule {
		req.noteLoss(e, series.ReasonRelabeled)
		req.dropSeries(s)
		return nil
	}
	req.received += s.Samples.Len() + s.Histograms.Len() + s.BadHistograms
	if v := e.validationError(req.privilege); v != nil {
		req.noteLoss(e, v.reason)
		req.rejectSeries(s, v)
		return nil
	}
	if req.protocol == remotewrite.Protocol2 && s.Samples.Len() > 0 && s.Histograms.Len() > 0 {
		req.rejectSeries(s, invalidf(series.ReasonMixedSamples,
			"series %s: has %d floats and %d histograms, but remote write 2.0 allows only one type",
			e, s.Samples.Len(), s.Histograms.Len()))
		return nil
	}
	if s.BadHistograms > 0 {
		err := s.HistogramError
		req.local.Rejected.Add(series.ReasonInvalidHistogram, s.BadHistograms, func() string {
			return fmt.Sprintf("series %s: %s", e, err)
		})
	}
	return d.appendSeries(t, req, s, e)
}

// appendSeries removes the invalid samples, histograms and exemplars of s and adds a batch entry for the rest.
func (d *Distributor) appendSeries(t *tenantState, req *request, s *remotewrite.Series, e *cacheEntry) error {
	var origin uint64
	relabeled := e.nonCanonical != nil && e.nonCanonical.origin != 0
	// Relabeling can map several of the sender's series to one. origin, a hash of the original labels, lets ingesters
	// tell them apart. Stale markers move 1 ms earlier, so as not to conflict with the first sample of a successor.
	if relabeled {
		origin = e.nonCanonical.origin
		req.advanceStaleMarkers(s)
	}
	if relabeled && e.nonCanonical.renamed {
		req.noteLoss(e, series.ReasonRelabeled)
	}

	req.filterSamples(s, e, d.cfg.DivertOutOfRange)
	if len(req.outOfRange) > 0 {
		if err := req.appendOutOfRange(t, e); err != nil {
			return err
		}
	}
	if s.Histograms.Len() > 0 {
		req.filterHistograms(s, e)
	}
	if s.Exemplars.Len() > 0 {
		if err := req.filterExemplars(s, d.cfg.Exemplars); err != nil {
			return err
		}
	}
	if !s.Metadata.IsZero() {
		d.addMetadata(t, req, e, &s.Metadata)
	}

	if s.Samples.Len() == 0 && s.Histograms.Len() == 0 && s.Exemplars.Len() == 0 {
		return nil
	}
	// Filling the entry in place is faster than copying it.
	req.batch.Entries = append(req.batch.Entries, series.Entry{})
	entry := &req.batch.Entries[len(req.batch.Entries)-1]
	entry.Ref, entry.Origin = e.ref, origin
	entry.Samples, entry.Histograms, entry.Exemplars = s.Samples, s.Histograms, s.Exemplars
	if e.nonCanonical == nil && e.symbols == nil { // Otherwise labelsOf builds them on demand.
		entry.Labels = e.raw
	}
	req.entries = append(req.entries, e)
	return nil
}

// labelsOf returns the labels of batch entry i. The result is valid until the next call.
func (req *request) labelsOf(i int) series.LabelBytes {
	req.scratch = req.entries[i].appendLabels(req.scratch[:0])
	return req.scratch
}

// rejectSeries removes s from the batch. Its samples count as rejected, and its exemplars only as dropped.
func (req *request) rejectSeries(s *remotewrite.Series, v *validationError) {
	msg := func() string { return v.message }
	req.local.Rejected.Add(v.reason, s.Samples.Len()+s.Histograms.Len()+s.BadHistograms, msg)
	req.local.Dropped.Add(v.reason, s.Exemplars.Len(), msg)
	req.removeFromBatch(s)
}

// removeFromBatch removes the data of s, which must be the series that was decoded last.
func (req *request) removeFromBatch(s *remotewrite.Series) {
	b := &req.batch
	clear(b.Histograms[s.Histograms.From:])
	clear(b.Exemplars[s.Exemplars.From:])
	b.Samples = b.Samples[:s.Samples.From]
	b.Histograms = b.Histograms[:s.Histograms.From]
	b.Exemplars = b.Exemplars[:s.Exemplars.From]
}

// addMetadata adds m to the batch if it is due to be forwarded. If e is not nil, m was attached to that series and its
// family name is derived from the metric name.
func (d *Distributor) addMetadata(t *tenantState, req *request, e *cacheEntry, m *remotewrite.Metadata) {
	var f *family
	if e != nil {
		f = e.class.cachedFamily(m)
	}
	if f == nil {
		if e != nil {
			m.Family = familyName(bytesOf(e.class.metric), m.Type)
		}
		var reason series.Reason
		f, reason = t.metadata.intern(m, req.now)
		if f == nil {
			req.local.Dropped.Add(reason, 1, nil)
			return
		}
		if e != nil {
			e.class.cacheFamily(f)
		}
	}
	if f.markIfDue(req.now) {
		req.batch.Metadata = append(req.batch.Metadata, f.Metadata)
		req.forwarded = append(req.forwarded, f)
	}
}

// commit passes the batch to the appender. It fills res with the outcome of every sample received, including those that
// the distributor rejected.
func (d *Distributor) commit(ctx context.Context, t *tenantState, req *request, res *series.AppendResult) error {
	// A deletion that this process has yet to learn of may cover the samples from before it started.
	if req.tombstonesPending && req.hasSamplesUpTo(d.started-1) {
		req.unmarkForwarded()
		return errTombstonesPending
	}
	// This cannot reject the request. The balance may go negative, and admit then refuses the tenant's next ones.
	t.limiter.charge(d.now(), req.received)
	d.metrics.countRequest(req)

	if invariants.Enabled && len(req.entries) != len(req.batch.Entries) {
		invariants.Failf("%d cache entries for %d batch entries", len(req.entries), len(req.batch.Entries))
	}
	res.Reset()
	sent := len(req.batch.Samples) + len(req.batch.Histograms)
	if len(req.batch.Entries) > 0 || len(req.batch.Metadata) > 0 {
		var unused []series.Ref
		defer func() { d.forget(t, unused) }()
		res.OnNotStored = req.onNotStored
		req.batch.HasGPUs = t.hasGPUs.Load()
		if err := d.appender.Append(ctx, t.name, &req.batch, res); err != nil {
			req.unmarkForwarded()
			res.Reset()
			// Refund the rate limiter. Otherwise retries of a 503 would end in a 429, which is not retried by default.
			t.limiter.charge(d.now(), -req.received)
			return err
		}
		unused = d.cacheRefs(t, req)
		if err := d.noteLate(ctx, t.name, req); err != nil {
			res.Reset()
			t.limiter.charge(d.now(), -req.received)
			return err
		}
	}

	// Refund the shed samples, because they are charged again when the sender retries them.
	t.limiter.charge(d.now(), -res.Shed)
	accounted := res.Samples + res.Histograms + res.Rejected.Total() + res.Shed
	if accounted != sent {
		d.metrics.unaccounted.Add(float64(max(accounted-sent, sent-accounted)))
		d.logger.Error("BUG: appender miscounted samples", "tenant", t.name, "sent", sent, "accounted", accounted)
	}

	// Merge keeps its receiver's message. Merge into req.local and swap, so that the distributor's own message wins.
	req.local.Rejected.Merge(&res.Rejected)
	req.local.Dropped.Merge(&res.Dropped)
	res.Rejected, req.local.Rejected = req.local.Rejected, res.Rejected
	res.Dropped, req.local.Dropped = req.local.Dropped, res.Dropped

	d.metrics.countAppended(res)
	d.recordLosses(t, req)
	if res.ShedErr == nil { // A request with shed samples is counted when the sender retries it.
		t.usage.count(req, res)
		if req.privilege != privilegeRuler {
			t.recent.add(d.now(), res)
		}
	}

	// Remote write 2.0 senders treat samples that are not reported as written as an error.
	res.Samples += req.relabelDrops.Samples
	res.Histograms += req.relabelDrops.Histograms
	res.Exemplars += req.relabelDrops.Exemplars
	return res.ShedErr
}

// cacheRefs stores the series references that the appender has left in the batch. It returns the references that the
// cache has replaced or cannot keep.
func (d *Distributor) cacheRefs(t *tenantState, req *request) (unused []series.Ref) {
	for i, e := range req.entries {
		ref := req.batch.Entries[i].Ref
		if ref == e.ref {
			continue
		}
		if old := t.cache.setRef(e, ref); old != (series.Ref{}) {
			unused = append(unused, old)
		}
		d.noticeGPU(t, &req.batch, i)
	}
	return unused
}

// forget tells the appender to release series references that the cache does not hold. It must run after every Append:
// if the tenant was dropped during the request, Append recreates its state in the appender, which would leak.
func (d *Distributor) forget(t *tenantState, unused []series.Ref) {
	if d.forgetter == nil {
		return
	}
	switch {
	case t.cache.closed.Load():
		d.forgetter.ForgetTenant(t.name)
	case len(unused) > 0:
		d.forgetter.Forget(t.name, unused)
	}
}
