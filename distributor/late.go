package distributor

import (
	"context"
	"iter"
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
func (d *Distributor) noteLate(tenant string, req *request, res *series.AppendResult) {
	now := d.now().UnixMilli()
	threshold := now - d.cfg.LateAfter.Milliseconds()
	isLate := func(s series.Sample) bool { return s.T <= threshold }
	if d.bucket == nil || req.privilege == privilegeRuler ||
		len(req.batch.Histograms) == 0 && !slices.ContainsFunc(req.batch.Samples, isLate) {
		return
	}
	tooOld := req.newestTooOld(res)
	var ranges []late.Range
	var previous *cacheEntry
	for i, e := range req.entries {
		from, to := req.extent(i, tooOld)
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

// newestTooOld returns the time up to which samples have been rejected for their age, which ingesters only count. One
// from a sender with a wrong clock would otherwise have years of results computed again.
func (req *request) newestTooOld(res *series.AppendResult) int64 {
	n := res.Rejected.Count(series.ReasonTooOld)
	if n == 0 {
		return math.MinInt64
	}
	var times []int64
	for i := range req.entries {
		times = slices.AppendSeq(times, req.timestamps(i))
	}
	slices.Sort(times)
	if n >= len(times) {
		return math.MaxInt64
	}
	return times[n] - 1 // Retention can reject only some of the samples with one timestamp.
}

// timestamps yields those of batch entry i.
func (req *request) timestamps(i int) iter.Seq[int64] {
	return func(yield func(int64) bool) {
		for _, s := range req.batch.SamplesOf(&req.batch.Entries[i]) {
			if !yield(s.T) {
				return
			}
		}
		for _, h := range req.batch.HistogramsOf(&req.batch.Entries[i]) {
			if !yield(h.T) {
				return
			}
		}
	}
}

// extent returns the lowest and the highest timestamp of batch entry i that are later than after.
func (req *request) extent(i int, after int64) (from, to int64) {
	from, to = math.MaxInt64, math.MinInt64
	for t := range req.timestamps(i) {
		if t > after {
			from, to = min(from, t), max(to, t)
		}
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
