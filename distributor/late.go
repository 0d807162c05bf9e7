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
	"github.com/varvedb/varve/pkg/series"
)

// A sample is late if it is older than Config.LateAfter when it is stored, so that rules may have been evaluated
// without it. noteLate summarizes such samples in memory by cluster, time range and metric name. ReportLate moves the
// summaries to a queue in the bucket (see package late), from which rulers learn what to evaluate again.

// lateSamples holds the summaries that have not been reported yet.
type lateSamples struct {
	mu       sync.Mutex
	byTenant map[string]*lateWindows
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
	// maxLateWindows limits the detailed windows of a tenant. Further ones have only a time range, which
	// only makes rulers compute more.
	maxLateWindows = 1024
	// maxLateMetrics limits the metrics that a window names. Beyond it, the window applies to all metrics.
	maxLateMetrics = 2048
	// maxLateNameBytes does the same for the names in all windows of a tenant. The report repeats a name for each
	// window, so a few samples of each series would otherwise multiply the size of a request.
	maxLateNameBytes = 4 << 20
)

// of returns a tenant's windows. The caller must hold l.mu.
func (l *lateSamples) of(tenant string) *lateWindows {
	if l.byTenant[tenant] == nil {
		l.byTenant[tenant] = &lateWindows{byKey: map[lateKey]*lateWindow{}}
	}
	return l.byTenant[tenant]
}

// window returns the window for a key, creating it if necessary.
func (l *lateWindows) window(key lateKey, example func() string) *lateWindow {
	windows := l.byKey
	full := len(windows) >= maxLateWindows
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

// putBack adds windows that could not be reported.
func (l *lateSamples) putBack(tenant string, unreported *lateWindows) {
	l.mu.Lock()
	defer l.mu.Unlock()
	windows := l.of(tenant)
	for key, old := range unreported.byKey {
		w := windows.window(key, func() string { return old.Example })
		w.MinTime = min(w.MinTime, old.MinTime)
		w.MaxTime = max(w.MaxTime, old.MaxTime)
		w.Stored = max(w.Stored, old.Stored)
		if old.anyMetric {
			w.widen()
		}
		for name := range old.metrics {
			windows.addMetric(w, name)
		}
	}
}

// noteLate records the samples of a request that have been stored, and are older than Config.LateAfter. It ignores rule
// results, and does nothing unless SetCatalog has been called, which also creates d.late.byTenant.
func (d *Distributor) noteLate(tenant string, req *request) {
	now := d.now().UnixMilli()
	threshold := now - d.cfg.LateAfter.Milliseconds()
	if d.catalog == nil || req.privilege == privilegeRuler || !req.hasSamplesUpTo(threshold) {
		return
	}
	d.late.mu.Lock()
	defer d.late.mu.Unlock()
	windows := d.late.of(tenant)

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
		metric, cluster := e.metricAndCluster(d.cfg.ClusterLabels)
		for _, t := range times {
			if t > threshold {
				continue
			}
			if index := t / lateWindowWidth; index != key.index || cluster != key.cluster {
				key = lateKey{cluster: cluster, index: index}
				w = windows.window(key, e.String)
				lastMetric = ""
			}
			w.MinTime = min(w.MinTime, t)
			w.MaxTime = max(w.MaxTime, t)
			w.Stored = now
			if metric != lastMetric {
				windows.addMetric(w, metric)
				lastMetric = metric
			}
		}
	}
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

// lateReportTimeout limits one call of ReportLate, which a shutdown waits for.
const lateReportTimeout = 10 * time.Second

// ReportLate adds the late samples since the last call to the rulers' queue in the bucket. What it cannot write is kept
// for the next call.
func (d *Distributor) ReportLate(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, lateReportTimeout)
	defer cancel()
	d.late.mu.Lock()
	byTenant := d.late.byTenant
	d.late.byTenant = map[string]*lateWindows{}
	d.late.mu.Unlock()

	for tenant, windows := range byTenant {
		var e late.Entries
		for key, w := range windows.byKey {
			w.Cluster = key.cluster
			// A nil map gives an empty list, which rulers also take to mean any metric.
			w.Metrics = slices.Sorted(maps.Keys(w.metrics))
			e.Samples = append(e.Samples, w.Samples)
		}
		if _, err := late.Add(ctx, d.catalog.Bucket, tenant, e); err != nil {
			d.logger.Warn("failed to report late samples to the rulers, will retry", "tenant", tenant, "err", err)
			d.late.putBack(tenant, windows)
		}
	}
}
