package distributor

import (
	"sync"
	"time"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/proto/clusterpb"
)

// A loss is a sample of a priority metric (see Config.Priority) that is refused, or that relabeling drops or
// renames. Rulers ask for them, and tell the tenant which alerts cannot fire.

const (
	// lossExpiry is how long a loss is reported. It exceeds the longest scrape interval that the GPU model supports.
	lossExpiry = 15 * time.Minute
	// briefLoss is how long a reason that oftenPasses must last to be reported. A longer pause ends it.
	briefLoss = 90 * time.Second
	// backfillAge is the age from which samples may have to wait without delaying an alert.
	backfillAge = 24 * time.Hour
)

// lostSeries is a series of a request that has lost samples. It may lack priority.
type lostSeries struct {
	*traits
	reason series.Reason
}

// noteLoss notes that a sample of e is not stored, or not under the name that it was sent with.
func (req *request) noteLoss(e *cacheEntry, reason series.Reason) {
	l := lostSeries{traits: e.traits, reason: reason}
	if n := len(req.lost); n == 0 || req.lost[n-1] != l {
		req.lost = append(req.lost, l)
	}
}

// noteRefusal notes that the appender has refused a sample of batch entry i.
func (req *request) noteRefusal(i int, reason series.Reason) {
	samples := req.batch.SamplesOf(&req.batch.Entries[i])
	isBackfill := len(samples) > 0 && samples[0].T < req.now-backfillAge.Milliseconds()
	switch {
	case reason == series.NotRejected && !isBackfill:
		req.noteLoss(req.entries[i], series.ReasonRetryLater)
	case keepsSeriesOut(reason):
		req.noteLoss(req.entries[i], reason)
	}
}

// keepsSeriesOut reports whether the appender's reason for a refusal may also apply to the series' next samples, unlike
// that for a duplicate or an old backlog.
func keepsSeriesOut(reason series.Reason) bool {
	switch reason {
	case series.ReasonSeriesLimit, series.ReasonMemoryFull, series.ReasonTooManyLabels, series.ReasonRelabelCollision:
		return true
	default:
		return false
	}
}

// oftenPasses reports whether a reason is common for a moment, as during a restart or a burst.
func oftenPasses(reason series.Reason) bool {
	return reason == series.ReasonRetryLater || reason == series.ReasonRateLimited
}

// recentLosses holds a tenant's losses. It is safe for concurrent use.
type recentLosses struct {
	mu    sync.Mutex
	times map[lossKey]lossTimes // The sets of priority metrics and of reasons bound it.
}

type lossKey struct {
	metric string // Empty for series.ReasonRateLimited, which hits all metrics.
	reason series.Reason
}

type lossTimes struct {
	first, last time.Time // Of the latest losses that came without a pause.
	reportUntil time.Time
}

// recordLosses adds the losses of a sender's request to those of its tenant.
func (d *Distributor) recordLosses(t *tenantState, req *request) {
	if d.cfg.Priority == nil || req.privilege == privilegeRuler {
		return
	}
	hasPriority := func(metric string) bool {
		// A sender can make up any number of reserved names, and none of them is its to write.
		return d.cfg.Priority(t.name, metric) && !series.IsModelMetric(metric)
	}
	now := d.now()
	for _, l := range req.lost {
		sent, stored := l.metricNames()
		metric := stored
		if l.reason == series.ReasonRelabeled {
			metric = sent
		}
		isTranslated := metric != stored && hasPriority(stored) // A rule has renamed one input to another.
		if isTranslated || !hasPriority(metric) {
			continue
		}
		t.losses.add(lossKey{metric: metric, reason: l.reason}, now)
		if l.reason == series.ReasonSeriesLimit && d.cfg.RetrySeriesLimit {
			t.losses.add(lossKey{metric: metric, reason: series.ReasonRetryLater}, now)
		}
	}
}

// metricNames returns the name of the series before and after relabeling. They are equal if it is dropped.
func (l lostSeries) metricNames() (sent, stored string) {
	sent = l.class.metric
	if x := l.nonCanonical; x != nil && x.renamed {
		return sent, string(x.labels.Get(model.MetricNameLabel))
	}
	return sent, sent
}

func (r *recentLosses) add(key lossKey, now time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	times := r.times[key]
	if now.Sub(times.last) >= briefLoss {
		times.first = now
	}
	times.last = now
	if !oftenPasses(key.reason) || now.Sub(times.first) >= briefLoss {
		times.reportUntil = now.Add(lossExpiry)
	}
	if r.times == nil {
		r.times = map[lossKey]lossTimes{}
	}
	r.times[key] = times
}

// list returns the losses to report.
func (r *recentLosses) list(now time.Time) (lost []*clusterpb.LostMetric) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for key, times := range r.times {
		if now.Before(times.reportUntil) {
			lost = append(lost, &clusterpb.LostMetric{Name: key.metric, Reason: string(key.reason)})
		}
	}
	return lost
}
