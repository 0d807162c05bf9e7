package distributor

import (
	"sync"
	"time"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/proto/clusterpb"
)

// A loss is a sample of a priority metric (see Config.HasPriority) that is rejected, or that relabeling drops or
// renames. Rulers ask for them, and tell the tenant which alerts cannot fire.

// lossExpiry is how long a loss is reported. It exceeds the longest scrape interval that the GPU model supports.
const lossExpiry = 15 * time.Minute

// lostSeries is a series of a request that has lost samples. It may lack priority.
type lostSeries struct {
	entry  *cacheEntry
	reason series.Reason
}

// noteLoss notes that a sample of e is not stored, or not under the name that it was sent with.
func (req *request) noteLoss(e *cacheEntry, reason series.Reason) {
	l := lostSeries{entry: e, reason: reason}
	if n := len(req.lost); n == 0 || req.lost[n-1] != l {
		req.lost = append(req.lost, l)
	}
}

// keepsSeriesOut reports whether the appender's reason for a rejection also applies to the series' next samples, unlike
// that for a duplicate or an old backlog.
func keepsSeriesOut(reason series.Reason) bool {
	switch reason {
	case series.ReasonSeriesLimit, series.ReasonMemoryFull, series.ReasonTooManyLabels, series.ReasonRelabelCollision:
		return true
	default:
		return false
	}
}

// recentLosses holds the time of a tenant's latest loss for each metric and reason. It is safe for concurrent use.
type recentLosses struct {
	latest sync.Map // From lossKey to time.Time. The sets of priority metrics and of reasons bound it.
}

type lossKey struct {
	metric string
	reason series.Reason
}

// recordLosses adds the losses of a sender's request to those of its tenant.
func (d *Distributor) recordLosses(t *tenantState, req *request) {
	if d.cfg.HasPriority == nil || req.privilege == privilegeRuler {
		return
	}
	now := d.now()
	var values valuePool
	for _, l := range req.lost {
		sent := l.entry.name.firstValue(&values, model.MetricNameLabel)
		metric := sent
		if x := l.entry.nonCanonical; x != nil && x.renamed {
			metric = firstValue(x.labels, model.MetricNameLabel)
		}
		if l.reason == series.ReasonRelabeled {
			if metric != sent && d.cfg.HasPriority(t.name, metric) { // The rule translates one input into another.
				continue
			}
			metric = sent
		}
		// A sender can make up any number of reserved names, and none of them is its to write.
		if d.cfg.HasPriority(t.name, metric) && !series.IsModelMetric(metric) {
			t.losses.latest.Store(lossKey{metric: metric, reason: l.reason}, now)
		}
	}
}

// list returns the losses that have not expired.
func (r *recentLosses) list(now time.Time) (lost []*clusterpb.LostMetric) {
	for key, at := range r.latest.Range {
		if k := key.(lossKey); now.Sub(at.(time.Time)) < lossExpiry {
			lost = append(lost, &clusterpb.LostMetric{Name: k.metric, Reason: string(k.reason)})
		}
	}
	return lost
}
