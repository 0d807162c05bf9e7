package main

import (
	"fmt"

	"github.com/varvedb/varve/gpu/failure"
)

// lastRecords has one series for each failure in the dashboard's range. A failure's cause can change as evidence
// arrives, and the record with the largest value is the latest.
const lastRecords = "topk by (failure) (1, max_over_time(" + failure.MetricRecords + "{$filter}[$__range]))"

// causes adds the tables that say what is wrong with GPUs and nodes.
func (b *board) causes() {
	b.table(12, "Faults", "Why GPUs are unhealthy now, and for how long.", "node gpu reason xid cluster",
		query{name: "Duration", unit: "s", expr: `topk(100, time() - varve:gpu_fault_timestamp_seconds{$filter})`})
	const group = "group by (cluster, node, cause) "
	b.table(12, "Failed nodes", "Why nodes or their parts have failed in the time range.", "node cause cluster",
		query{name: "Ongoing", unit: "bool_yes_no",
			expr: group + "(" + failure.MetricRecords + "{$filter}) or 0 * " + group + "(" + lastRecords + ")"})
}

// repairs adds the number of failures and the time to repair them, by cause.
func (b *board) repairs() {
	// The range has only part of the downtime of a failure that is open at either of its ends.
	downtime := fmt.Sprintf("(%s unless on (failure) (%s{$filter} or %[2]s{$filter} offset $__range))",
		total(failure.MetricDowntime, "failure", ""), failure.MetricRecords)
	causes := "group by (failure, cause) (" + lastRecords + ")"
	b.table(24, "Failures by cause",
		"The time to repair is the mean downtime of the failures that began and ended in the time range, and had any.",
		"cause",
		query{name: "Failures", unit: "none", expr: "count by (cause) (" + causes + ")"},
		query{name: "Time to repair", unit: "s",
			expr: "avg by (cause) (" + downtime + " * on (failure) group_left (cause) " + causes + ")"})
}

// hardwareErrors adds graphs of the series that exist only while something is wrong.
func (b *board) hardwareErrors() {
	const note = " Each kind shows the worst ten. It is empty if there are none, or if they are not exported."
	ofGPUs := func(name, metric string) query {
		return query{name: "{{node}} GPU {{gpu}} " + name, expr: fmt.Sprintf(
			"topk(10, max by (cluster, node, gpu) (max_over_time(varve:gpu_%s{$filter}[$__interval])))", metric)}
	}
	ofPorts := func(name, function, metric string) query {
		return query{name: "{{node}} {{device}}/{{port}} " + name, expr: fmt.Sprintf(
			"topk(10, %s(varve:port_%s{$filter}[$__interval]))", function, metric)}
	}
	b.row("Hardware errors")
	b.graph(8, "ECC errors", "short", "Uncorrectable errors since the last reset, and corrected ones lately."+note,
		ofGPUs("uncorrectable", "uncorrected_ecc_errors"), ofGPUs("corrected", "recent_corrected_ecc_errors"))
	b.graph(8, "Throttling", "percentunit", "The fraction of the time in which the clock was lowered."+note,
		ofGPUs("heat", "thermal_throttling_ratio"), ofGPUs("power brake", "power_brake"),
		ofGPUs("slowdown", "hardware_slowdown"))
	b.graph(8, "NVLink errors", "short", "Errors in the last 25 minutes."+note, ofGPUs("errors", "recent_link_errors"))
	b.graph(8, "PCIe replays", "short", "Repeated transfers in the last 25 minutes."+note,
		ofGPUs("replays", "recent_pcie_replays"))
	b.graph(8, "Fabric errors", "short", "Errors of InfiniBand and RoCE ports in each step of the graph."+note,
		ofPorts("{{kind}}", "sum_over_time", "errors"))
	b.graph(8, "Fabric links down", "short", "Ports that are down, and how often their links went down."+note,
		ofPorts("is down", "max_over_time", "down"), ofPorts("went down", "sum_over_time", "link_downs"))
}

// traffic adds a graph for one bus of a node's GPUs.
func (b *board) traffic(title, bus string) {
	const expr = "sum(varve:node_%s_%s_bytes_per_second{$filter})"
	b.graph(12, title, "Bps", "Summed over all GPUs of the node, whichever are chosen.",
		query{name: "Sent", expr: fmt.Sprintf(expr, bus, "transmit")},
		query{name: "Received", expr: fmt.Sprintf(expr, bus, "receive")})
}

func (b *board) coolant() {
	const loop = "{{cluster}} {{rack}} {{cdu}} {{loop}}"
	b.graph(12, "Coolant flow", "flowlpm", "The ten loops with the lowest flow.",
		query{name: loop, expr: "bottomk(10, varve:coolant_flow_liters_per_minute{$filter})"})
	b.graph(12, "Coolant temperature", "celsius", "The highest temperatures among the chosen racks.",
		query{name: "Supply", expr: "max(varve:coolant_supply_temperature_celsius{$filter})"},
		query{name: "Return", expr: "max(varve:coolant_return_temperature_celsius{$filter})"})
}
