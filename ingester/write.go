package ingester

import (
	"context"
	"time"

	"github.com/varvedb/varve/ingester/admit"
	"github.com/varvedb/varve/pkg/series"
)

// The write path begins here. A batch consists of entries, each with the samples and exemplars of one series. Unless
// the whole request fails, each sample of an identifiable series is stored, rejected or shed; see
// [series.AppendResult]. A sample also counts as stored if an identical one was stored before.
//
// Head checkpoints and cuts wait for every open head.Appender, and hold up new appenders meanwhile. Slow steps
// therefore run before batchAppender.begin, or inside batchAppender.pause.

// Append stores b for tenant and records the outcome of each sample in res. If it returns nil, every sample that res
// counts as stored is on disk, even if other samples were shed.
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

// admitHead returns a retryable error if a write would open the tenant's head, and there is no memory for another head.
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
	if b.HasGPUs {
		h.limiter.hasGPUs.Store(true)
	}
	now := h.now().UnixMilli()
	h.lastWrite.Store(now)
	if err := h.throttleSampleBackfill(ctx, b, now); err != nil {
		return err
	}
	stats := h.db.Stats()
	// While memory is full, bufferSize is divided by memoryFullDivisor, and the multiplication below undoes that division.
	// So all writes stop at four times the normal threshold of a checkpoint. Late samples are held back earlier; see
	// backlogFull.
	if h.memory.Full() && stats.BufferedBytes >= 4*memoryFullDivisor*h.scheduler.bufferSize() {
		return series.Errorf(series.Unavailable, "tenant %s: memory is full, and samples are outpacing head checkpoints; "+
			"retry later, and check the ingester's log for errors if this persists", h.name)
	}

	window := h.windowFor(b, stats.Newest, now)
	oldest := oldestSince(b, window.oldest())
	// Queriers skip this ingester for times before its watermark, so the watermark must be lowered before older samples
	// are stored. Lowering it writes to the bucket, so it is done before the appender begins, or a head checkpoint could
	// have to wait for the bucket.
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
	if err := h.db.Sync(); err != nil {
		h.log.Error("failed to sync a write request", "err", err)
		return series.Errorf(series.Unavailable, "tenant %s: %w", h.name, err)
	}

	h.scheduler.progress.observe(h.newest(), h.now().UnixMilli())
	h.metadata.add(b.Metadata, h.memory.Full(), res)
	return nil
}

// Most cuts finish within backfillTimeout, so a sample backfill request waits that long before it fails with a
// retryable error.
const (
	backfillTimeout      = time.Second
	backfillPollInterval = 10 * time.Millisecond
)

// throttleSampleBackfill delays a request whose samples are all more than a day old while backfillMustWait holds. It
// never delays other requests.
func (h *tenantHead) throttleSampleBackfill(ctx context.Context, b *series.Batch, now int64) error {
	if !h.scheduler.backfillMustWait() {
		return nil
	}
	newest := batchMaxTime(b)
	if !isHistorical(newest, now) {
		return nil
	}
	if newest < h.windowFor(b, h.newest(), now).oldest() {
		return nil // All samples will be rejected as too old, so there is no point in delaying them.
	}

	deadline := time.Now().Add(backfillTimeout)
	for h.scheduler.backfillMustWait() {
		if ctx.Err() != nil || time.Now().After(deadline) {
			return series.Errorf(series.Unavailable,
				"tenant %s: backfill is outpacing compaction and upload (head starts at %s, %d local blocks); "+
					"send more slowly, and check the ingester's log for errors if this persists",
				h.name, series.FormatTime(h.db.Stats().Times.Min), len(h.db.Blocks()))
		}
		h.scheduler.triggerWork()
		time.Sleep(backfillPollInterval)
	}
	return nil
}
