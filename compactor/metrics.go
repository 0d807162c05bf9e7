package compactor

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

type metrics struct {
	blocksWritten, samplesWritten prometheus.Counter
	jobSeconds, failures          prometheus.Counter
	ties                          prometheus.Counter
	lastSuccess, pendingJobs      prometheus.Gauge
	heldDays, unevaluable         prometheus.Gauge
	mixedDays                     prometheus.Gauge
	overdueDays, overdueErasures  prometheus.Gauge
}

func newMetrics(reg prometheus.Registerer) *metrics {
	counter := func(name, help string) prometheus.Counter {
		return promauto.With(reg).NewCounter(prometheus.CounterOpts{Name: name, Help: help})
	}
	gauge := func(name, help string) prometheus.Gauge {
		return promauto.With(reg).NewGauge(prometheus.GaugeOpts{Name: name, Help: help})
	}
	return &metrics{
		blocksWritten:  counter("varve_compactor_blocks_written_total", "Total number of blocks written."),
		samplesWritten: counter("varve_compactor_samples_total", "Total number of samples in written blocks."),
		jobSeconds:     counter("varve_compactor_seconds_total", "Total time spent running jobs, including bucket I/O."),
		failures:       counter("varve_compactor_failures_total", "Total number of failed compaction attempts."),
		ties: counter("varve_compactor_replica_ties_total",
			"Total number of merged series whose replicas disagreed on a sample without a majority."),
		lastSuccess: gauge("varve_compactor_last_success_timestamp_seconds",
			"Unix timestamp of the last pass over all tenants that had no failures."),
		pendingJobs: gauge("varve_compactor_todo_compactions", "Number of pending jobs across all compactors."),
		heldDays: gauge("varve_compactor_days_with_late_samples",
			"Number of days that cannot be compacted because samples arrived for a series whose raw samples had expired."),
		mixedDays: gauge("varve_compactor_days_with_mixed_series",
			"Number of days that keep their HA replicas because a series arrived both with and without a replica label."),
		overdueDays: gauge("varve_compactor_overdue_days",
			"Number of days that are not compacted three days after their end and their last upload."),
		overdueErasures: gauge("varve_compactor_overdue_erasures",
			"Number of deletions that are unfinished three days after their undo window, or that end in the future."),
		unevaluable: gauge("varve_compactor_retention_unevaluable_blocks",
			"Number of blocks that retention preserves because deduplication removed a label that a rule matches on."),
	}
}

func (m *metrics) observeTenants(tenants map[string]*tenantState) {
	var heldDays, unevaluable, mixedDays, overdueDays, overdueErasures int
	for _, t := range tenants {
		heldDays += len(t.heldDays)
		unevaluable += t.unevaluable
		overdueDays += len(t.overdue.days)
		overdueErasures += len(t.overdue.erasures)
		for _, m := range t.Raw {
			if len(m.MixedMetrics) > 0 {
				mixedDays++
			}
		}
	}
	m.overdueDays.Set(float64(overdueDays))
	m.overdueErasures.Set(float64(overdueErasures))
	m.mixedDays.Set(float64(mixedDays))
	m.heldDays.Set(float64(heldDays))
	m.unevaluable.Set(float64(unevaluable))
}
