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

// lateSamples collects where clients have written samples that rules may have missed.
type lateSamples struct {
	mu       sync.Mutex
	byTenant map[string]lateWindows
}

// lateWindows divides late samples by cluster and time, so that an old and a recent one say nothing about the time
// between them.
type lateWindows map[lateKey]*lateWindow

type lateKey struct {
	cluster string
	index   int64 // The timestamp divided by lateWindowWidth.
}

type lateWindow struct {
	late.Samples
	metrics map[string]bool // Nil stands for any.
}

const (
	lateWindowWidth = int64(10 * time.Minute / time.Millisecond)
	// Beyond these limits, the clusters and metrics of a tenant's further windows, and the metrics of a window, are not
	// told apart. That only makes rulers compute more.
	maxLateWindows = 1024
	maxLateMetrics = 2048
)

// window returns the window for a key. The caller must hold l.mu.
func (l *lateSamples) window(tenant string, key lateKey, example func() string) *lateWindow {
	if l.byTenant[tenant] == nil {
		l.byTenant[tenant] = lateWindows{}
	}
	all := l.byTenant[tenant]
	if all[key] == nil && len(all) >= maxLateWindows {
		key.cluster = ""
	}
	if all[key] == nil {
		all[key] = &lateWindow{Samples: late.Samples{From: math.MaxInt64, Example: example()}}
		if len(all) <= maxLateWindows {
			all[key].metrics = map[string]bool{}
		}
	}
	return all[key]
}

func (w *lateWindow) addMetric(name string) {
	if len(w.metrics) >= maxLateMetrics {
		w.metrics = nil
	} else if w.metrics != nil && !w.metrics[name] {
		w.metrics[name] = true
	}
}

// putBack adds windows that could not be reported.
func (l *lateSamples) putBack(tenant string, windows lateWindows) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for key, old := range windows {
		w := l.window(tenant, key, func() string { return old.Example })
		w.From, w.To, w.Stored = min(w.From, old.From), max(w.To, old.To), max(w.Stored, old.Stored)
		if old.metrics == nil {
			w.metrics = nil
		}
		for name := range old.metrics {
			w.addMetric(name)
		}
	}
}

// noteLate records the samples of a request that have been stored, and are older than Config.LateAfter.
func (d *Distributor) noteLate(tenant string, req *request) {
	now := d.now().UnixMilli()
	threshold := now - d.cfg.LateAfter.Milliseconds()
	if d.catalog == nil || req.privilege == privilegeRuler || !req.hasSamplesUpTo(threshold) {
		return
	}
	d.late.mu.Lock()
	defer d.late.mu.Unlock()
	var times []int64
	var key lateKey
	var w *lateWindow // That of key.
	var noted string  // The metric that was last added to w.
	for i, e := range req.entries {
		times = req.storedTimes(times[:0], i)
		metric, cluster := e.metricAndCluster(d.cfg.ClusterLabels)
		for _, t := range times {
			if t > threshold {
				continue
			}
			if index := t / lateWindowWidth; index != key.index || cluster != key.cluster {
				key = lateKey{cluster, index}
				w, noted = d.late.window(tenant, key, e.String), ""
			}
			w.From, w.To, w.Stored = min(w.From, t), max(w.To, t), now
			if metric != noted {
				w.addMetric(metric)
				noted = metric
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
	if e.nonCanonical != nil && e.nonCanonical.labels != nil {
		return firstValue(e.nonCanonical.labels, model.MetricNameLabel), firstValue(e.nonCanonical.labels, clusterLabels...)
	}
	return e.name.firstValue(model.MetricNameLabel), e.rest.firstValue(clusterLabels...)
}

// firstValue caches its result, so the names must always be the same. Parsing would cost more than the rest of a write.
func (f *fragment) firstValue(names ...string) string {
	if f.value.Load() == nil {
		f.value.Store(new(firstValue(f.raw, names...)))
	}
	return *f.value.Load()
}

func firstValue(ls series.LabelBytes, names ...string) string {
	for _, name := range names {
		if value := ls.Get(name); len(value) > 0 {
			return string(value)
		}
	}
	return ""
}

// markNotStored is a series.AppendResult.OnNotStored.
func (req *request) markNotStored(entry, pos int, _ series.Reason) {
	if req.notStored == nil {
		req.notStored = map[[2]int]bool{}
	}
	req.notStored[[2]int{entry, pos}] = true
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
	if req.notStored != nil {
		slices.Sort(buf[:e.Samples.Len()]) // Positions refer to this order.
		slices.Sort(buf[e.Samples.Len():])
		all := buf
		buf = buf[:0]
		for pos, t := range all {
			if !req.notStored[[2]int{i, pos}] {
				buf = append(buf, t)
			}
		}
	}
	return buf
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
	d.late.byTenant = map[string]lateWindows{}
	d.late.mu.Unlock()
	for tenant, windows := range byTenant {
		var e late.Entries
		for key, w := range windows {
			w.Cluster, w.Metrics = key.cluster, slices.Sorted(maps.Keys(w.metrics))
			e.Samples = append(e.Samples, w.Samples)
		}
		if _, err := late.Add(ctx, d.catalog.Bucket, tenant, e); err != nil {
			d.logger.Warn("failed to report late samples to the rulers, will retry", "tenant", tenant, "err", err)
			d.late.putBack(tenant, windows)
		}
	}
}
