package main

import "fmt"

// quantiles returns the median and the 99th percentile of a histogram, whether it is stored as a classic or native one.
func quantiles(metric, matchers string) []query {
	expr := func(q float64) string {
		return fmt.Sprintf(`histogram_quantile(%[1]g, sum by (le) (rate(%[2]s_bucket{%[3]s}[$__rate_interval])))
			or histogram_quantile(%[1]g, sum(rate(%[2]s{%[3]s}[$__rate_interval])))`, q, metric, matchers)
	}
	return []query{{name: "Median", expr: expr(0.5)}, {name: "99th percentile", expr: expr(0.99)}}
}

func workloads() *board {
	b := newBoard("workloads", "Training and inference", "now-3h", "30s",
		"What workloads do with their GPUs. The training panels need Megatron's metrics, and the inference panels vLLM's.")
	// Each call adds a dashboard variable. Only filter also adds its matcher to $filter; see board.go.
	b.filter("cluster", "Cluster", "varve:gpu_info")
	b.choose("team", "Team", "varve:gpu_workload_share_ratio")
	b.choose("run", "Training run", "megatron_training_loss")
	b.choose("model_name", "Served model", "vllm:num_requests_running")
	b.linkTo("/")
	b.annotate("Alerts", firing(`$filter, team=~"$team", workload!="", severity!="info"`), "cluster", "team", "workload")

	const ofTeam = `{$filter, team=~"$team", workload!=""}`
	sum := func(metric string) string { return "sum by (cluster, team, workload) (" + metric + ofTeam + ")" }
	// share is the fraction of a GPU that a workload holds, so its sum counts GPUs. The busy ratio is that fraction
	// times the utilization, so busy / share is the mean utilization.
	share := sum("varve:gpu_workload_share_ratio")
	largest := func(expr string) string { return expr + " and topk(100, " + share + ")" }
	b.table(12, "Workloads", "The 100 workloads that hold the most GPUs.", "team workload cluster",
		query{name: "GPUs", unit: "none", expr: largest(share)},
		query{name: "Utilization", unit: "percentunit", expr: largest(sum("varve:gpu_workload_busy_ratio") + " / " + share)},
		query{name: "Power", unit: "watt", expr: largest(sum("varve:gpu_workload_power_watts"))})
	b.table(12, "Stragglers",
		"GPUs whose clock was over 20% below that of their busy peers in the node at any time in the last 15 minutes.",
		"node gpu workload cluster", query{name: "Shortfall", unit: "percentunit",
			expr: "topk(10, 1 - avg_over_time(varve:gpu_slow_clock_ratio" + ofTeam + "[15m]))"})

	b.row("Training")
	const ofRun = `{$filter, run=~"$run"}`
	perRun := func(expr string) query { return query{name: "{{run}} {{cluster}}", expr: expr} }
	step := func(part string) string {
		return "sum by (cluster, run) (rate(megatron_training_step_duration_ms_milliseconds_" + part + ofRun +
			"[$__rate_interval]))"
	}
	b.graph(12, "Loss", "none", "A gap can mean that the loss is NaN.",
		perRun("max by (cluster, run) (megatron_training_loss"+ofRun+")"))
	b.graph(12, "Step time", "ms", "The average duration of a step.", perRun(step("sum")+" / ("+step("count")+" > 0)"))
	b.graph(12, "Training throughput", "suffix: tokens/s", "Tokens per second over all GPUs of a run.",
		perRun("max by (cluster, run) (megatron_training_tokens_per_sec_per_second"+ofRun+")"))
	b.graph(12, "Compute per GPU", "tflops", "Divide by the GPU's peak for the model FLOPS utilization.",
		perRun("max by (cluster, run) (megatron_training_throughput_tflops_TFLOP_per_second"+ofRun+")"))

	b.row("Inference")
	const ofModel = `$filter, model_name=~"$model_name"`
	rate := func(name, metric, matchers string) query {
		return query{name: name, expr: "sum(rate(" + metric + "{" + ofModel + matchers + "}[$__rate_interval]))"}
	}
	b.graph(8, "Requests", "reqps", "Finished requests.",
		rate("Completed", "vllm:request_success_total", `, finished_reason!="abort"`),
		rate("Aborted", "vllm:request_success_total", `, finished_reason="abort"`))
	b.graph(8, "Tokens", "short", "Tokens per second.",
		rate("Generated", "vllm:generation_tokens_total", ""), rate("Prompt", "vllm:prompt_tokens_total", ""))
	b.stack(8, "Concurrent requests", "short", "Requests wait when the engines are saturated.",
		query{name: "Running", expr: "sum(vllm:num_requests_running{" + ofModel + "})"},
		query{name: "Waiting", expr: "sum(vllm:num_requests_waiting{" + ofModel + "})"})
	b.graph(8, "Time to first token", "s", "It includes the time in the queue.",
		quantiles("vllm:time_to_first_token_seconds", ofModel)...)
	b.graph(8, "Request latency", "s", "The time until the last token.",
		quantiles("vllm:e2e_request_latency_seconds", ofModel)...)
	b.graph(8, "KV cache", "percentunit", "An engine preempts requests when its cache is full.",
		query{name: "Average", expr: "avg(vllm:kv_cache_usage_perc{" + ofModel + "})"},
		query{name: "Fullest engine", expr: "max(vllm:kv_cache_usage_perc{" + ofModel + "})"})
	return b
}
