package ingester

import (
	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/pkg/series"
)

// A priority metric is one that Config.HasPriority selects. Each limit on new series has a reserve beyond it for such
// metrics, so that a flood of others cannot keep them out. They count toward the limits like any metric.

const (
	// seriesReserveFactor is the reserve beyond both the series limit and the hard limit, as a multiple of the former.
	seriesReserveFactor = 1
	// labelNamesReserve is the reserve beyond maxLabelNames.
	labelNamesReserve = 1000
)

func (l *limiter) hasPriority(metric string) bool {
	hasPriority := l.ing.cfg.HasPriority
	return hasPriority != nil && hasPriority(l.name, metric)
}

// reservesAdmit reports whether a new series has priority, and fits into all reserves.
func (l *limiter) reservesAdmit(ls series.LabelBytes) bool {
	metric := string(ls.Get(model.MetricNameLabel))
	if !l.hasPriority(metric) {
		return false
	}
	if l.checkLabelNames(ls, maxLabelNames+labelNamesReserve) != nil {
		return false
	}
	if l.ing.usesReserve() && !l.ing.memory.reserve.admits(reserveAccount{tenant: l.name, priorityMetric: metric}) {
		return false
	}
	return l.seriesLimitReserveAdmits(metric)
}

// seriesLimitReserveAdmits reports whether a metric has fewer series than there is room for in the reserve beyond the
// series limit. The largest metric is thus the first to be refused, and leaves room for all smaller ones.
//
// For example, with a limit of 1,000, the reserve ends at 2,000. If other metrics have filled the limit, a flood of one
// priority metric stops at 500 series. The rule needs no record of who has used the reserve, so it holds across
// restarts, and under any amount of churn.
func (l *limiter) seriesLimitReserveAdmits(metric string) bool {
	limit := float64(l.maxSeries())
	if limit == 0 {
		return true
	}
	reserve := seriesReserveFactor * limit
	ofMetric := l.head.NumSeriesOf(metric)
	active, _ := l.activeSeries()
	if l.reachesShare(active+ofMetric, limit+reserve) {
		return false
	}
	return !l.reachesShare(l.head.NumSeries()+ofMetric, hardLimitFactor*limit+reserve)
}
