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

// lateSamples collects the ranges in which clients have written samples that rules may have missed.
type lateSamples struct {
	mu       sync.Mutex
	byTenant map[string][]late.Range
}

// Beyond maxLateMetrics, a tenant's further metrics are not told apart. The empty name stands for any.
const maxLateMetrics = 10_000

func (l *lateSamples) add(tenant string, ranges ...late.Range) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.byTenant == nil {
		l.byTenant = map[string][]late.Range{}
	}
	all := append(l.byTenant[tenant], ranges...)
	if len(all) > 2*maxLateMetrics {
		all = late.Merge(all)
		for i := maxLateMetrics; i < len(all); i++ {
			all[i].Metric = ""
		}
		all = late.Merge(all)
	}
	l.byTenant[tenant] = all
}

// noteLate records the samples of a request that are older than Config.LateAfter. It runs after they have been stored.
func (d *Distributor) noteLate(tenant string, req *request) {
	now := d.now().UnixMilli()
	threshold := now - d.cfg.LateAfter.Milliseconds()
	isLate := func(s series.Sample) bool { return s.T <= threshold }
	if d.bucket == nil || req.privilege == privilegeRuler ||
		len(req.batch.Histograms) == 0 && !slices.ContainsFunc(req.batch.Samples, isLate) {
		return
	}
	var ranges []late.Range
	var previous *cacheEntry
	for i, e := range req.entries {
		from, to := req.extent(i)
		if from > threshold {
			continue
		}
		// The series of a metric usually follow each other. Relabeling may change their names.
		if previous == nil || e.name != previous.name || e.nonCanonical != nil || previous.nonCanonical != nil {
			ranges = append(ranges, late.Range{Metric: req.metricOf(i), From: from, Seen: now})
		}
		last := &ranges[len(ranges)-1]
		last.From, last.To = min(last.From, from), max(last.To, to)
		previous = e
	}
	d.late.add(tenant, late.Merge(ranges)...)
}

// metricOf returns the metric name of batch entry i.
func (req *request) metricOf(i int) string {
	if e := req.entries[i]; e.nonCanonical == nil {
		return string(series.LabelBytes(e.name.raw).Get(model.MetricNameLabel))
	}
	return string(req.labelsOf(i).Get(model.MetricNameLabel))
}

// extent returns the lowest and the highest timestamp of batch entry i.
func (req *request) extent(i int) (from, to int64) {
	from, to = math.MaxInt64, math.MinInt64
	for _, s := range req.batch.SamplesOf(&req.batch.Entries[i]) {
		from, to = min(from, s.T), max(to, s.T)
	}
	for _, h := range req.batch.HistogramsOf(&req.batch.Entries[i]) {
		from, to = min(from, h.T), max(to, h.T)
	}
	return from, to
}

// lateReportTimeout limits one call of ReportLate.
const lateReportTimeout = 10 * time.Second

// ReportLate adds the late samples since the last call to the queue in the bucket, from which rulers recompute their
// results. What it cannot write is kept for the next call.
func (d *Distributor) ReportLate(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, lateReportTimeout)
	defer cancel()
	d.late.mu.Lock()
	byTenant := d.late.byTenant
	d.late.byTenant = nil
	d.late.mu.Unlock()
	for _, tenant := range slices.Sorted(maps.Keys(byTenant)) {
		ranges := late.Merge(byTenant[tenant])
		if err := late.Add(ctx, d.bucket, tenant, ranges...); err != nil {
			d.logger.Warn("failed to report late samples to the rulers, will retry", "tenant", tenant, "err", err)
			d.late.add(tenant, ranges...)
		}
	}
}
