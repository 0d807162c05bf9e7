package gpu

import (
	"slices"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/outofrange"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/usage"
)

// AlertMetrics returns the names of the series that record alerts.
func AlertMetrics() []string { return []string{"ALERTS", "ALERTS_FOR_STATE", metricWorkloadAlerts} }

// uiMetrics are read by the web UI, besides AlertMetrics. The test web/test/needs.test.js notices if one is missing.
var uiMetrics = []string{
	"DCGM_FI_PROF_NVLINK_RX_BYTES",
	"DCGM_FI_PROF_NVLINK_TX_BYTES",
	"DCGM_FI_PROF_PCIE_RX_BYTES",
	"DCGM_FI_PROF_PCIE_TX_BYTES",
	"node_cpu_seconds_total",
	"node_infiniband_port_data_received_bytes_total",
	"node_infiniband_port_data_transmitted_bytes_total",
	"node_memory_MemAvailable_bytes",
	"node_memory_MemTotal_bytes",
	"node_network_receive_bytes_total",
	"node_network_transmit_bytes_total",
	"node_uname_info",
}

// dashboardMetrics are read by the Grafana dashboards. A test in deploy/grafana notices if one is missing.
var dashboardMetrics = []string{
	"process_cpu_seconds_total",
	"process_resident_memory_bytes",
	"varve_bucket_store_blocks_loaded",
	"varve_bucket_store_blocks_unreadable",
	"varve_bucket_store_sync_failures_total",
	"varve_build_info",
	"varve_cache_bytes",
	"varve_cache_limit_bytes",
	"varve_compactor_failures_total",
	"varve_compactor_todo_compactions",
	"varve_discarded_samples_total",
	"varve_distributor_request_duration_seconds",
	"varve_distributor_request_duration_seconds_bucket",
	"varve_distributor_request_duration_seconds_count",
	"varve_distributor_samples_in_total",
	"varve_ingester_blocks_pending_upload",
	"varve_ingester_disk_full",
	"varve_ingester_memory_full",
	"varve_ingester_memory_series",
	"varve_ingester_shipper_upload_failures_total",
	"varve_queries_memory_bytes",
	"varve_queries_memory_limit_bytes",
	"varve_query_duration_seconds",
	"varve_query_duration_seconds_bucket",
	"varve_query_duration_seconds_count",
	"varve_ruler_evaluations_total",
	"varve_ruler_groups",
	"varve_ruler_missed_evaluations_total",
	"varve_ruler_rule_failures_total",
}

// PageMetrics returns the sorted names of the metrics that the web UI, the dashboards, reports and the doctor read
// directly, without their aliases and without the model's own series. A few are also among [Spec.InputMetrics], but
// the pages read them whatever a tenant's sources say.
func PageMetrics() []string {
	names := slices.Concat(AlertMetrics(), uiMetrics, dashboardMetrics, doctorMetrics)
	return sortedSet(names)
}

// doctorMetrics are read by the doctor, besides the model's inputs. They omit the metrics in the list unread: the hint
// that Varve does not read an exporter is no reason to store its metrics.
var doctorMetrics = []string{"up", metricTargetInfo, outofrange.MetricName}

// NeededMetrics returns the sorted names of all metrics that the GPU features need from senders, and of those that some
// further groups read, with their aliases.
func (s *Spec) NeededMetrics(groups ...*rules.Group) []string {
	ofGroups := sentMetrics(selectorsOf(groups...))
	names := slices.Concat(s.InputMetrics(), PageMetrics(), ofGroups)
	return sortedSet(s.cfg.Aliases.Expand(names...))
}

// OpenSelectors returns the selectors of some groups that no list of names can cover, such as {__name__=~"ipmi_.+"}
// and {job="ipmi"}.
func OpenSelectors(groups ...*rules.Group) (open []rules.Selector) {
	for _, selector := range selectorsOf(groups...) {
		if _, ok := sentMetricsOf(selector); !ok {
			open = append(open, selector)
		}
	}
	return open
}

func selectorsOf(groups ...*rules.Group) (selectors []rules.Selector) {
	for _, g := range groups {
		for _, r := range g.Rules {
			for _, selector := range usage.AppendSelectors(nil, r.Expr) { // r.Inputs lacks what info() implies.
				selectors = append(selectors, selector)
			}
		}
	}
	return selectors
}

// sentMetrics returns the senders' metrics that some selectors name.
func sentMetrics(selectors []rules.Selector) (names []string) {
	for _, selector := range selectors {
		named, _ := sentMetricsOf(selector) // OpenSelectors reports the others.
		names = append(names, named...)
	}
	return names
}

// sentMetricsOf returns the metrics that a selector can match, apart from the model's own. ok is false if they cannot
// be listed.
func sentMetricsOf(selector rules.Selector) (names []string, ok bool) {
	for _, m := range selector {
		if m.Name != model.MetricNameLabel {
			continue
		}
		if m.Type == labels.MatchRegexp && series.IsModelMetric(m.Prefix()) {
			return nil, true // For example, varve:gpu_.+ is open, but matches nothing that a sender may write.
		}
		if values := series.PossibleValues(m); len(values) > 0 {
			return slices.DeleteFunc(slices.Clone(values), series.IsModelMetric), true
		}
	}
	return nil, false
}

// sortedSet returns the names in order, without duplicates.
func sortedSet(names []string) []string {
	return slices.Compact(slices.Sorted(slices.Values(names)))
}
