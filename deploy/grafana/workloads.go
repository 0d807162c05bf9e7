package main

import (
	"fmt"
	"strings"

	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/gpu/run"
)

const byWorkload = "cluster, team, workload"

// perWorkload aggregates the current values of a metric. matchers is as for total.
func perWorkload(aggregation, metric, matchers string) string {
	return fmt.Sprintf(`%s by (%s) (%s{$filter, workload!=""%s})`, aggregation, byWorkload, metric, matchers)
}

func workloads() *board {
	b := newBoard("workloads", "Training and inference", "now-3h", "1m",
		"What workloads do with their GPUs. The last two rows need their own metrics, such as Megatron's or SGLang's.")
	b.filter("cluster", "Cluster", ledger.TeamSeconds)
	b.filter("team", "Team", ledger.TeamSeconds)
	b.filter("workload", "Workload", ledger.WorkloadSeconds)
	b.linkTo("/")
	b.annotate("Alerts", firing(`$filter, workload!="", severity!="info"`), "cluster", "team", "workload")

	b.currentWorkloads()
	b.goodputTable("Goodput", "team workload cluster", run.MetricSeconds)
	b.gpusByState(12, ledger.WorkloadSeconds)
	b.table(12, "Stragglers",
		"GPUs whose clock was over 20% below that of their busy peers in the node at any time in the last 15 minutes.",
		"node gpu workload cluster", query{name: "Shortfall", unit: "percentunit",
			expr: `topk(10, 1 - avg_over_time(varve:gpu_slow_clock_ratio{$filter, workload!=""}[15m]))`})

	graph := func(width uint32, title, unit, description, expr string) {
		b.graph(width, title, unit, description, query{name: "{{team}}/{{workload}} {{cluster}}", expr: expr})
	}
	sum := func(signal string) string { return perWorkload("sum", "varve:workload_"+signal, "") }
	highest := func(signal string) string { return perWorkload("max", "varve:workload_"+signal, "") }
	servers := fmt.Sprintf("(%s or %s)", sum("running_requests"), sum("waiting_requests"))

	b.row("Training")
	graph(12, "Time since the last step", "s", "It keeps rising if a job hangs, however busy its GPUs look.",
		perWorkload("max", "varve:run_pause_seconds", ""))
	graph(12, "Step time", "s", "The average duration of a step.", highest("step_seconds"))
	// A hung trainer goes on reporting its last throughput, but the ledger books no tokens for it.
	graph(12, "Training throughput", "suffix: tokens/s", "It has a gap while a job makes no progress.",
		sum("tokens_per_second")+" and "+perWorkload("sum", "varve:ledger_tokens", "")+" unless "+servers)
	graph(12, "Loss", "none", "A gap can mean that the loss is NaN.", highest("loss"))

	b.row("Inference")
	graph(6, "Running requests", "short", "Summed over all replicas.", sum("running_requests"))
	graph(6, "Waiting requests", "short", "Requests wait when the engines are saturated.", sum("waiting_requests"))
	graph(6, "Generated tokens", "suffix: tokens/s", "Summed over all replicas.",
		sum("tokens_per_second")+" and "+servers)
	graph(6, "Prompt tokens", "suffix: tokens/s", "Summed over all replicas.", sum("prompt_tokens_per_second"))
	graph(8, "Time to first token", "s", "The 99th percentile on the slowest replica, including the time in the queue.",
		highest("first_token_p99_seconds"))
	graph(8, "Request latency", "s", "The 99th percentile on the slowest replica, until the last token.",
		highest("request_p99_seconds"))
	graph(8, "KV cache", "percentunit", "That of the fullest replica. An engine preempts requests when its cache is full.",
		highest("kv_cache_ratio"))
	return b
}

// currentWorkloads adds a table that is sorted by stalled GPUs, because by its utilization a hung job looks best.
func (b *board) currentWorkloads() {
	sum := func(metric string) string { return perWorkload("sum", metric, "") }
	inState := func(pattern string) string {
		return perWorkload("sum", ledger.WorkloadSeconds, fmt.Sprintf(", state=~%q", pattern))
	}
	held := sum(ledger.WorkloadSeconds)
	listed := fmt.Sprintf(" and (topk(100, %s) or %s)", held, inState("stalled|blocked"))
	var columns []query
	for _, state := range []string{ledger.Stalled, ledger.Blocked, ledger.Idle, ledger.Busy} {
		expr := fmt.Sprintf("(%s or 0 * %s) / %[2]s", inState(state), held)
		columns = append(columns, query{name: state, unit: "percentunit", expr: expr + listed})
	}
	// share is the fraction of a GPU that a workload holds, so its sum counts GPUs. The busy ratio is that fraction
	// times the utilization, so busy / share is the mean utilization.
	share := sum("varve:gpu_workload_share_ratio")
	columns = append(columns,
		query{name: "GPUs", unit: "none", expr: share + listed},
		query{name: "Utilization", unit: "percentunit", expr: sum("varve:gpu_workload_busy_ratio") + " / " + share + listed},
		query{name: "Power", unit: "watt", expr: sum("varve:gpu_workload_power_watts") + listed})
	b.table(24, "Workloads", "The share of their GPUs in each state now, for the 100 largest workloads, and all that are "+
		"stalled (hung) or blocked (by failed hardware).", "team workload cluster", columns...)
}

// goodputTable adds the phases of jobs, summed over the dashboard's range. They cannot be drawn as a graph, because a
// single sample can book an hour of earlier time.
func (b *board) goodputTable(title, labels, metric string) {
	by := strings.ReplaceAll(labels, " ", ", ")
	held := total(metric, by, fmt.Sprintf(", phase!=%q", run.Serving))
	listed := "topk(100, " + held + ")"
	inPhase := func(phase string) string { return total(metric, by, fmt.Sprintf(", phase=%q", phase)) }
	columns := []query{
		{name: "GPU-hours", unit: gpuHours, expr: listed + " / 3600"},
		{name: "Goodput", unit: "percentunit",
			expr: fmt.Sprintf("(%s or 0 * %s) / %s", inPhase(run.Productive), held, listed)},
	}
	for _, phase := range run.Phases() {
		columns = append(columns, query{name: phase, unit: gpuHours, expr: inPhase(phase) + " / 3600 and " + listed})
	}
	b.table(24, title, "The productive share of jobs' time in the range, for the top 100. Without a global step, "+
		"redone work is unknown, and goodput is an upper bound. Time counts when a job's steps show what it was for, "+
		"which can be an hour later. Varve's Jobs page has the figures of whole runs.", labels, columns...)
}
