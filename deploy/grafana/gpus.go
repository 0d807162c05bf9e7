package main

import (
	"fmt"

	"github.com/grafana/grafana-foundation-sdk/go/dashboard"

	"github.com/varvedb/varve/gpu/failure"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/gpu/run"
)

// states are those of the ledger, with their colors. The ledger's series book each GPU's time to an owner and a state.
// Each sample is the amount of one step, not a running total, so queries add them up with sum_over_time.
var states = []struct{ name, color string }{
	{ledger.Busy, blue}, {ledger.Idle, orange}, {ledger.Stalled, yellow}, {ledger.Blocked, purple}, {ledger.Free, skyBlue},
	{ledger.Unhealthy, vermillion}, {ledger.Unknown, gray}, {ledger.Unavailable, green},
}

// Patterns for sets of states. Blocked time is neither charged to a team nor its waste.
const (
	wasted    = "idle|stalled"
	charged   = "busy|" + wasted
	allocated = charged + "|blocked"
)

// total returns the sum of a ledger metric over the dashboard's range. matchers is empty or starts with a comma.
// $filter is not a Grafana variable: the board replaces it with b.matchers, to which each call of b.filter adds one.
func total(metric, by, matchers string) string {
	if by != "" {
		by = " by (" + by + ") "
	}
	return fmt.Sprintf("sum%s(sum_over_time(%s{$filter%s}[$__range]))", by, metric, matchers)
}

func hours(metric, by, state string) string {
	return total(metric, by, fmt.Sprintf(", state=~%q", state)) + " / 3600"
}

// orZero is 0 rather than absent if the ledger has entries, but none that expr counts.
func orZero(expr, metric, by string) string { return expr + " or 0 * " + total(metric, by, "") }

// ifUnrestricted follows a 0 that stands in for series that may be hidden, as free time is from a team. A restricted
// credential cannot read the recorded seconds either, so it gets no value rather than a misleading 0.
func ifUnrestricted(window string) string {
	return fmt.Sprintf(" and on () count_over_time(%s[%s])", ledger.RecordedSeconds, window)
}

func wattHours(metric string) string { return total(metric, "", "") + " / 3600" }

// perRecordedSecond divides by the time that the ledger covers in each step of a graph. That series has no labels, so a
// credential that is restricted by matchers, such as {team="a"}, cannot read it, and divides by the whole step instead.
const perRecordedSecond = " / (sum(sum_over_time(" + ledger.RecordedSeconds +
	"[$__interval])) or vector($__interval))"

// averageGPUs returns the average number of GPUs in a state during each step of a graph.
func averageGPUs(metric, state string) string {
	return fmt.Sprintf(`(sum(sum_over_time(%[1]s{$filter, state=~%[2]q}[$__interval]))
		or 0 * sum(sum_over_time(%[1]s{$filter}[$__interval]))%[3]s)`,
		metric, state, ifUnrestricted("$__interval")) + perRecordedSecond
}

func (b *board) gpusByState(width uint32, metric string) {
	var queries []query
	for _, state := range states {
		queries = append(queries, query{name: state.name, expr: averageGPUs(metric, state.name), color: state.color})
	}
	b.stack(width, "GPUs by state", "none",
		"Idle GPUs are allocated, but less than 5% utilized. Stalled ones spin in a hung workload, and blocked ones wait "+
			"for a failed GPU. The state of a GPU that does not report is unknown.", queries...)
}

func (b *board) inventory(width uint32) {
	b.stat(width, "GPUs", "none", "Physical GPUs in the inventory, including missing ones.",
		`count(varve:gpu_info{$filter})`)
	b.stat(width, "Allocated", "none", "GPUs of which a workload holds any part. Unknown if the exporter names none.",
		`sum(varve:gpu_allocated{$filter})`)
	b.alarm(width, "Unhealthy", "GPUs that are missing or frozen, or have a fatal XID or a reported fault.",
		`sum(1 - varve:gpu_healthy{$filter})`)
	b.stat(width, "Power", "watt", "Total power of the GPU boards.", `sum(varve:gpu_power_watts{$filter})`)
}

func fleet() *board {
	b := newBoard("fleet", "GPU fleet", "now-6h", "1m", "The use and health of all GPUs.")
	b.filter("cluster", "Cluster", "varve:gpu_info")
	b.filter("rack", "Rack", "varve:gpu_info")
	b.linkTo("/")
	b.annotate("Critical alerts", firing(`$filter, severity="critical"`), "cluster", "rack")

	b.inventory(4)
	b.stat(4, "Hottest GPU", "celsius", "The highest temperature of a die.", `max(varve:gpu_temperature_celsius{$filter})`)
	b.alarm(4, "Overheating racks", "Racks whose cooling appears to have failed.",
		`count(varve:rack_cooling_fault{$filter}) or 0 * count(varve:gpu_info{$filter})`)
	b.causes()

	b.row("Use")
	b.gpusByState(12, ledger.RackSeconds)
	b.graph(12, "Utilization", "percentunit", "Averages over the working GPUs. MIG hides tensor activity.",
		query{name: "Utilization", expr: `avg(varve:gpu_utilization_ratio{$filter})`},
		query{name: "Tensor activity", expr: `avg(varve:gpu_tensor_activity_ratio{$filter})`},
		query{name: "Memory", expr: `sum(varve:gpu_memory_used_bytes{$filter} and varve:gpu_memory_total_bytes{$filter})
			/ sum(varve:gpu_memory_total_bytes{$filter})`})
	b.bars(12, "Allocated GPUs by team", "none", "Shared GPUs count by their shares.", "team",
		`sum by (team) (varve:gpu_workload_share_ratio{$filter, team!=""})`)
	b.bars(12, "Unused GPUs by team", "none", "Allocated GPUs times the fraction of the time in which no kernel runs.",
		"team", `sum by (team) (
			varve:gpu_workload_share_ratio{$filter, team!=""} - varve:gpu_workload_busy_ratio{$filter})`)

	b.row("Power and cooling")
	b.graph(8, "Total power", "watt", "Total power of the GPU boards.",
		query{name: "Power", expr: `sum(varve:gpu_power_watts{$filter})`})
	b.graph(8, "Temperature", "celsius", "The highest temperatures, and that of a typical GPU.",
		query{name: "Median", expr: `quantile(0.5, varve:gpu_temperature_celsius{$filter})`},
		query{name: "Hottest GPU", expr: `max(varve:gpu_temperature_celsius{$filter})`},
		query{name: "Hottest memory", expr: `max(varve:gpu_memory_temperature_celsius{$filter})`, color: vermillion})
	b.racks(8, "Hottest racks", "celsius", "The average temperature of each rack's GPUs.",
		`max by (cluster, rack) (varve:rack_gpu_temperature_celsius{$filter})`)
	b.coolant()
	b.table(24, "Hottest GPUs", "The 20 GPUs with the highest temperature.", "node gpu rack cluster",
		query{name: "Temperature", unit: "celsius", expr: `topk(20, varve:gpu_temperature_celsius{$filter})`})

	b.hardwareErrors()
	return b
}

func node() *board {
	b := newBoard("node", "Node and GPU", "now-6h", "1m", "The GPUs of one node, side by side.")
	b.filter("cluster", "Cluster", "varve:gpu_info")
	b.WithVariable(b.variable("node", "Node", "varve:gpu_info"))
	b.matchers = append(b.matchers, `node="$node"`)
	// A link needs the node's own cluster, but $cluster may be "All".
	b.WithVariable(b.variable("cluster", "Cluster of the node", "varve:gpu_info").Name("node_cluster").
		Hide(dashboard.VariableHideHideVariable))
	b.linkTo("/node", "cluster=${node_cluster:percentencode}", "node=${node:percentencode}")
	b.choose("gpu", "GPU", "varve:gpu_info")
	// The empty alternative admits the series and alerts of the whole node, which have no gpu label.
	b.matchers = append(b.matchers, `gpu=~"$gpu|"`)
	ofNode := firing("$filter")
	ofRack := firing(`cluster=~"$cluster", rack!="", node=""`) + " and on (cluster, rack) varve:gpu_info{$filter}"
	b.annotate("Alerts", ofNode+" or "+ofRack, "cluster", "rack", "node", "gpu")

	b.inventory(4)
	b.stat(4, "Energy", "watth", "Energy of the GPU boards in the time range.", wattHours(ledger.GPUJoules))
	b.alarm(4, "Failures", "How often a GPU or another part failed in the time range.",
		orZero(total(failure.MetricFailedParts, "", ""), ledger.GPUSeconds, "")+ifUnrestricted("$__range"))
	b.causes()
	now := func(name, unit, metric string) query {
		return query{name: name, unit: unit, expr: "max by (gpu, uuid) (" + metric + "{$filter})"}
	}
	b.table(24, "Inventory", "A GPU has no readings while it is missing or frozen.", "gpu model uuid",
		query{name: "Healthy", unit: "bool_yes_no", expr: `max by (gpu, uuid, model) (
			varve:gpu_healthy{$filter} * on (uuid) group_left (model) varve:gpu_info{$filter})`},
		now("Utilization", "percentunit", "varve:gpu_utilization_ratio"),
		now("Memory", "bytes", "varve:gpu_memory_used_bytes"),
		now("Power", "watt", "varve:gpu_power_watts"),
		now("Temperature", "celsius", "varve:gpu_temperature_celsius"))
	b.gpusByState(24, ledger.GPUSeconds)

	b.row("Readings")
	reading := func(title, unit, description, metric string) {
		b.graph(12, title, unit, description, query{name: perGPU, expr: "max by (cluster, gpu) (" + metric + "{$filter})"})
	}
	reading("Utilization", "percentunit", "The fraction of the time in which a kernel ran.", "varve:gpu_utilization_ratio")
	reading("Memory used", "bytes", "Summed over a GPU's partitions.", "varve:gpu_memory_used_bytes")
	reading("Board power", "watt", "A GPU that draws less than its peers slows their job.", "varve:gpu_power_watts")
	reading("Clock", "hertz", "Heat and power limits lower it.", "varve:gpu_clock_hertz")
	reading("Temperature", "celsius", "The temperature of the die.", "varve:gpu_temperature_celsius")
	reading("Memory temperature", "celsius", "Only GPUs with HBM report it.", "varve:gpu_memory_temperature_celsius")
	b.traffic("NVLink traffic", "nvlink")
	b.traffic("PCIe traffic", "pcie")

	b.hardwareErrors()

	b.row("Ledger")
	var columns []query
	for _, state := range states {
		expr := orZero(hours(ledger.GPUSeconds, "cluster, gpu", state.name), ledger.GPUSeconds, "cluster, gpu")
		expr += ifUnrestricted("$__range")
		columns = append(columns, query{name: state.name, unit: gpuHours, expr: expr})
	}
	b.table(12, "Hours by GPU", "How each GPU spent the time range.", "gpu cluster", columns...)
	b.table(12, "Hours by workload", "Who held the GPUs in the time range.", "team workload state cluster",
		query{name: "GPU-hours", unit: gpuHours, expr: hours(ledger.GPUSeconds, "cluster, team, workload, state", ".+")})
	return b
}

func capacity() *board {
	b := newBoard("capacity", "GPU capacity", "now-30d", "1h",
		"Where the GPU-hours went. For the date on which capacity runs out, see Varve's UI or 'varve capacity'.")
	b.Refresh("")
	b.filter("cluster", "Cluster", ledger.TeamSeconds)
	b.WithVariable(dashboard.NewTextBoxVariableBuilder("price").Label("Price of a GPU-hour").
		DefaultValue(dashboard.StringOrMap{String: new("2.5")}).Current(option("2.5", "2.5")))
	b.linkTo("/capacity")
	b.annotate("Critical alerts", firing(`$filter, severity="critical"`), "cluster")

	const teams, workloads = ledger.TeamSeconds, ledger.WorkloadSeconds
	const estimate = " The cost is an estimate from the one price above. For bills, use Varve's capacity report."
	waste := orZero(hours(teams, "", wasted), teams, "")
	b.stat(4, "GPU-hours", "short", "The time of all GPUs in the inventory.", hours(teams, "", ".+"))
	b.stat(4, "Busy share", "percentunit", "The part of the observed time in which GPUs were busy.",
		"("+orZero(total(teams, "", `, state="busy"`), teams, "")+") / "+total(teams, "", `, state!="unknown"`))
	b.stat(4, "Wasted GPU-hours", "short", "The time in which allocated GPUs were idle or stalled.", waste)
	b.stat(4, "Estimated cost of waste", "short", "Idle and stalled time."+estimate, "("+waste+") * $price")
	b.stat(4, "Energy", "watth", "Energy of the GPU boards.", wattHours(ledger.TeamJoules))
	// A team's credential cannot read the series of racks, so it sees no value rather than a misleading 0.
	b.stat(4, "Failures", "none", "How often a GPU became unhealthy or left its node.",
		orZero(total(failure.MetricFailedParts, "", ""), ledger.RackSeconds, ""))

	b.budgets()

	b.row("Supply and demand")
	b.gpusByState(12, teams)
	held := averageGPUs(teams, allocated)
	// Queued GPUs are averaged over all recorded steps, so a step without a queue counts as 0. A restricted credential
	// cannot count those steps (see perRecordedSecond), and uses the scheduler's longest series instead.
	b.graph(12, "Demand", "none", "Queued GPUs come from kube-state-metrics or Kueue.",
		query{name: "Allocated", expr: held},
		query{name: "Allocated and queued", expr: held + `
			+ sum(sum_over_time(varve:scheduler_gpus{$filter, state="queued"}[$__interval]))
			/ (sum(count_over_time(` + ledger.RecordedSeconds + `[$__interval]))
			or max(count_over_time(varve:scheduler_gpus{$filter}[$__interval])))`},
		query{name: "Healthy GPUs", expr: averageGPUs(teams, allocated+"|free"), color: gray})

	b.row("Waste")
	ofTeams := func(states string) string {
		return total(teams, "team", fmt.Sprintf(`, team!="", state=~%q`, states)) + " / 3600"
	}
	b.table(12, "Teams", "Teams pay for busy, idle and stalled time, and waste the last two."+estimate, "team",
		query{name: "Wasted", unit: gpuHours, expr: ofTeams(wasted)},
		query{name: "Busy", unit: gpuHours, expr: ofTeams(ledger.Busy)},
		query{name: "Blocked", unit: gpuHours, expr: ofTeams(ledger.Blocked)},
		query{name: "Estimated cost", unit: "short", expr: ofTeams(charged) + " * $price"},
		query{name: "Energy", unit: "watth", expr: total(ledger.TeamJoules, "team", `, team!=""`) + " / 3600"})
	b.table(12, "Most wasteful workloads", "The 20 workloads with the most idle or stalled GPU-hours.",
		"team workload cluster",
		query{name: "Wasted", unit: gpuHours, expr: "topk(20, " + hours(workloads, "cluster, team, workload", wasted) + ")"})
	b.goodputTable("Goodput by team", "team", run.TeamSeconds)
	b.graph(24, "Fragmentation", "none", "Free GPUs in nodes that are partly in use cannot take a job that needs a node.",
		query{name: "Free", expr: averageGPUs(teams, ledger.Free), color: skyBlue},
		query{name: "Free in partly used nodes", expr: fmt.Sprintf(
			"sum(sum_over_time(%s{$filter}[$__interval]))", ledger.StrandedSeconds) + perRecordedSecond})

	b.row("Reliability")
	b.repairs()
	failures := total(failure.MetricFailedParts, "cluster, node, gpu, uuid", "")
	b.table(14, "Failed GPUs", "The 20 GPUs that failed most often.", "node gpu uuid cluster",
		query{name: "Failures", unit: "none", expr: "topk(20, " + failures + ")"})
	b.racks(10, "GPU-hours lost by rack", "short", "The time in which GPUs were unhealthy, blocked or did not report.",
		hours(ledger.RackSeconds, "cluster, rack", "unhealthy|blocked|unknown"))
	return b
}
