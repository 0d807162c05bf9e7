package distributor

import (
	"context"
	"maps"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/series"
)

// A sample is late if it is older than Config.LateAfter when it is stored, so that rules may have been evaluated
// without it. noteLate summarizes such samples in memory by cluster, time range and metric name. ReportLate moves the
// summaries to a queue in the bucket (see package late), from which rulers learn what to evaluate again. Until then,
// a claim makes them durable; see lateclaim.go.

// lateSamples holds the summaries that have not been reported yet.
type lateSamples struct {
	mu       sync.Mutex
	byTenant map[string]*lateTenant

	reporting sync.Mutex // Serializes ReportLate.
}

// lateTenant is a tenant's part of lateSamples.
type lateTenant struct {
	name string

	// lateSamples.mu guards these.
	windows  *lateWindows
	inReport *lateWindows // Those that ReportLate is writing, or nil.
	changes  int64        // Counts the events that call for a new claim.
	claim    claim        // INVARIANT: It is stored in objects.
	next     claim        // The one that is being written to replace claim, or else the same.
	growth   int          // See maxClaimGrowth.

	writing  sync.Mutex // Guards the rest, and is taken before lateSamples.mu.
	objects  []claimObject
	claimed  int64 // The value of changes at the last attempt to write a claim.
	claimErr error // The outcome of that attempt.
}

func (l *lateTenant) unreported() []*lateWindow {
	windows := slices.Collect(maps.Values(l.windows.byKey))
	if l.inReport != nil {
		windows = slices.AppendSeq(windows, maps.Values(l.inReport.byKey))
	}
	return windows
}

// lateWindows divides late samples by cluster and time, so that an old and a recent one say nothing about the time
// between them.
type lateWindows struct {
	byKey     map[lateKey]*lateWindow
	nameBytes int // The size of the metric names that have been added to the windows.
}

type lateKey struct {
	cluster string
	index   int64 // The timestamp divided by lateWindowWidth.
	wide    bool  // The window is the whole day that starts at index.
}

type lateWindow struct {
	late.Samples
	anyMetric bool            // Any metric may be late, because there was no room for their names.
	metrics   map[string]bool // Otherwise, the names of the late metrics.
}

// widen makes the window apply to all metrics.
func (w *lateWindow) widen() {
	w.anyMetric = true
	w.metrics = nil
}

const (
	lateWindowWidth = int64(10 * time.Minute / time.Millisecond)
	windowsPerDay   = 24 * 6
	// maxLateWindows limits the detailed windows of a tenant. As many again span a day each, and further ones also
	// lack their cluster and metrics. That only makes rulers compute more.
	maxLateWindows = 1024
	// maxLateMetrics limits the metrics that a window names. Beyond it, the window applies to all metrics.
	maxLateMetrics = 2048
	// maxLateNameBytes does the same for the names in all windows of a tenant. The report repeats a name for each
	// window, so a few samples of each series would otherwise multiply the size of a request.
	maxLateNameBytes = 4 << 20
)

// of returns a tenant's part. The caller must hold l.mu.
func (l *lateSamples) of(tenant string) *lateTenant {
	if l.byTenant[tenant] == nil {
		l.byTenant[tenant] = &lateTenant{name: tenant, windows: newLateWindows()}
	}
	return l.byTenant[tenant]
}

func newLateWindows() *lateWindows { return &lateWindows{byKey: map[lateKey]*lateWindow{}} }

// window returns the window for a key, creating it if necessary.
func (l *lateWindows) window(key lateKey, example func() string) *lateWindow {
	windows := l.byKey
	if len(windows) >= maxLateWindows && windows[key] == nil {
		key.index -= key.index % windowsPerDay
		key.wide = true
	}
	full := len(windows) >= 2*maxLateWindows
	if full && windows[key] == nil {
		key.cluster = ""
	}
	if w := windows[key]; w != nil {
		return w
	}

	w := &lateWindow{Samples: late.Samples{MinTime: math.MaxInt64}, anyMetric: full}
	if !full {
		w.Example = example()
		w.metrics = map[string]bool{}
	}
	windows[key] = w
	return w
}

// addMetric names a metric in w, one of the windows of l.
func (l *lateWindows) addMetric(w *lateWindow, name string) {
	if w.anyMetric || w.metrics[name] {
		return
	}
	if len(w.metrics) >= maxLateMetrics || l.nameBytes >= maxLateNameBytes {
		w.widen()
		return
	}
	const entryBytes = 32
	w.metrics[name] = true
	l.nameBytes += entryBytes + len(name)
}

// addSamples adds a summary that could not be reported.
func (l *lateWindows) addSamples(s late.Samples) {
	w := l.window(lateKey{cluster: s.Cluster, index: s.MinTime / lateWindowWidth}, func() string { return s.Example })
	w.MinTime = min(w.MinTime, s.MinTime)
	w.MaxTime = max(w.MaxTime, s.MaxTime)
	w.Stored = max(w.Stored, s.Stored)
	if len(s.Metrics) == 0 {
		w.widen()
	}
	for _, name := range s.Metrics {
		l.addMetric(w, name)
	}
}

// noteLate records the samples of a request that have been stored, and are older than Config.LateAfter. If it fails,
// the request must not be acknowledged. Its retry is noted in turn, because a repeated sample counts as stored.
// It ignores rule results, and does nothing unless SetCatalog has been called, which also creates d.late.byTenant.
func (d *Distributor) noteLate(ctx context.Context, tenant string, req *request) error {
	now := d.now().UnixMilli()
	threshold := now - d.cfg.LateAfter.Milliseconds()
	if d.catalog == nil || req.privilege == privilegeRuler || !req.hasSamplesUpTo(threshold) {
		return nil
	}
	d.late.mu.Lock()
	l := d.late.of(tenant)
	isClaimed := l.add(req, threshold, now, d.cfg.ClusterLabels)
	l.changes++
	change := l.changes
	d.late.mu.Unlock()
	if isClaimed {
		return nil
	}
	return d.renewClaim(ctx, l, change)
}

// add summarizes the stored samples of a request up to the threshold, and reports whether they are claimed. The
// stored claim must cover them, and so must the next one, because the stored one is deleted once that is written.
func (l *lateTenant) add(req *request, threshold, now int64, clusterLabels []string) (isClaimed bool) {
	isClaimed = true
	remaining := l.claim.expires - now
	isValid := remaining > 0 && remaining <= late.ClaimLife.Milliseconds() // The clock may have been set back.

	// Consecutive samples usually share their window and metric, so remembering the last ones saves map lookups. The
	// zero key matches no sample, because timestamps before minTimestamp are rejected.
	var (
		key        lateKey
		w          *lateWindow // The window of key.
		lastMetric string      // The metric that was last added to w.
		times      []int64
	)
	for i, e := range req.entries {
		times = req.storedTimes(times[:0], i)
		metric, cluster := e.metricAndCluster(clusterLabels)
		for _, t := range times {
			if t > threshold {
				continue
			}
			if index := t / lateWindowWidth; index != key.index || cluster != key.cluster {
				key = lateKey{cluster: cluster, index: index}
				w = l.windows.window(key, e.String)
				isClaimed = isClaimed && isValid && l.claim.coversWindow(index) && l.next.coversWindow(index)
				lastMetric = ""
			}
			w.MinTime = min(w.MinTime, t)
			w.MaxTime = max(w.MaxTime, t)
			w.Stored = now
			if metric != lastMetric {
				l.windows.addMetric(w, metric)
				isClaimed = isClaimed && l.claim.coversMetric(metric) && l.next.coversMetric(metric)
				lastMetric = metric
			}
		}
	}
	return isClaimed
}

func (req *request) hasSamplesUpTo(t int64) bool {
	return slices.ContainsFunc(req.batch.Samples, func(s series.Sample) bool { return s.T <= t }) ||
		slices.ContainsFunc(req.batch.Histograms, func(h series.Histogram) bool { return h.T <= t })
}

// metricAndCluster returns the metric name of the series, and the first of the cluster labels that it has.
func (e *cacheEntry) metricAndCluster(clusterLabels []string) (metric, cluster string) {
	// Rewritten labels, as after relabeling, are the ones that are stored.
	if e.nonCanonical != nil && e.nonCanonical.labels != nil {
		ls := e.nonCanonical.labels
		return string(ls.Get(model.MetricNameLabel)), string(firstValue(ls, clusterLabels))
	}
	return e.class.metric, e.class.cluster
}

// samplePosition identifies a sample in a batch, as in series.AppendResult.OnNotStored.
type samplePosition struct{ entry, pos int }

// markNotStored records a sample that the appender did not store. It is a series.AppendResult.OnNotStored.
func (req *request) markNotStored(entry, pos int, reason series.Reason) {
	req.noteRefusal(entry, reason)
	if req.notStored == nil {
		req.notStored = map[samplePosition]bool{}
	}
	req.notStored[samplePosition{entry: entry, pos: pos}] = true
}

// storedTimes fills buf with the timestamps of those samples of batch entry i that have been stored.
func (req *request) storedTimes(buf []int64, i int) []int64 {
	e := &req.batch.Entries[i]
	for _, s := range req.batch.SamplesOf(e) {
		buf = append(buf, s.T)
	}
	for _, h := range req.batch.HistogramsOf(e) {
		buf = append(buf, h.T)
	}
	if req.notStored == nil {
		return buf
	}

	// The appender's positions count floats first and then histograms, each in timestamp order.
	floats := e.Samples.Len()
	slices.Sort(buf[:floats])
	slices.Sort(buf[floats:])
	stored := buf[:0]
	for pos, t := range buf {
		if !req.notStored[samplePosition{entry: i, pos: pos}] {
			stored = append(stored, t)
		}
	}
	return stored
}

const (
	// lateReportTimeout limits the reports of one call of ReportLate, which a shutdown waits for.
	lateReportTimeout    = 10 * time.Second
	maxConcurrentReports = 16
)

// ReportLate adds the late samples since the last call to the rulers' queue in the bucket. What it cannot write is kept
// for the next call.
func (d *Distributor) ReportLate(ctx context.Context) {
	d.late.reporting.Lock()
	defer d.late.reporting.Unlock()
	ctx, cancel := context.WithTimeout(ctx, lateReportTimeout)
	defer cancel()
	d.late.mu.Lock()
	tenants := slices.Collect(maps.Values(d.late.byTenant))
	d.late.mu.Unlock()

	loop.All(maxConcurrentReports, tenants, func(_ int, l *lateTenant) {
		if err := d.reportTenant(ctx, l); err != nil {
			d.logger.Warn("failed to report late samples to the rulers, will retry", "tenant", l.name, "err", err)
		}
	})
}

func (d *Distributor) reportTenant(ctx context.Context, l *lateTenant) error {
	d.late.mu.Lock()
	windows := l.windows
	l.inReport, l.windows = windows, newLateWindows()
	d.late.mu.Unlock()

	var e late.Entries
	for key, w := range windows.byKey {
		s := w.Samples
		s.Cluster = key.cluster
		// A nil map gives an empty list, which rulers also take to mean any metric.
		s.Metrics = slices.Sorted(maps.Keys(w.metrics))
		e.Samples = append(e.Samples, s)
	}
	_, err := late.Add(ctx, d.catalog.Bucket, l.name, e)

	d.late.mu.Lock()
	l.inReport = nil
	if err != nil {
		defer d.late.mu.Unlock()
		for _, s := range e.Samples {
			l.windows.addSamples(s)
		}
		return err
	}
	l.growth = 0
	l.changes++
	change := l.changes
	if len(l.windows.byKey) == 0 { // The renewal only deletes the claim, and the next late sample starts afresh.
		delete(d.late.byTenant, l.name)
	}
	d.late.mu.Unlock()
	return d.renewClaim(ctx, l, change)
}
