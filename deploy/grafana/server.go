package main

// server returns the dashboard of Varve's own metrics. $filter stands for the matchers that b.filter adds, and the
// first argument of a panel is its width in Grafana's grid of 24 columns.
func server() *board {
	b := newBoard("server", "Varve", "now-1h", "15s", "Varve's own metrics. Scrape /metrics of every member.")
	b.filter("job", "Job", "varve_build_info")
	b.filter("instance", "Instance", "varve_build_info")
	b.linkTo("/status")
	// The empty alternative in "$job|" also matches alerts that lack the label.
	b.annotate("Alerts", firing(`alertname=~"Varve.+", job=~"$job|", instance=~"$instance|"`), "instance")

	// Counters with labels appear with their first event, and those of a role only where it runs.
	// This suffix shows 0 for a missing counter, as long as any member is being scraped.
	const zero = " or 0 * count(varve_build_info{$filter})"
	rate := func(name, metric string) query {
		return query{name: name, expr: "sum(rate(" + metric + "{$filter}[$__rate_interval]))" + zero}
	}
	sum := func(name, metric string) query { return query{name: name, expr: "sum(" + metric + "{$filter})"} }
	requests := func(metric string) []query {
		// The histogram may be stored as a classic one, which has a _count series, or as a native one.
		byCode := func(name, codes string) query {
			matchers := `{$filter, code=~"` + codes + `"}[$__rate_interval]`
			return query{name: name, expr: "sum(rate(" + metric + "_count" + matchers + "))" +
				" or histogram_count(sum(rate(" + metric + matchers + ")))" + zero}
		}
		failed := byCode("Failed (5xx)", "5..")
		failed.color = vermillion
		return []query{byCode("Succeeded", "2.."), byCode("Rejected (4xx)", "4.."), failed}
	}
	// Processes other than Varve have these metrics too.
	process := func(expr string) string { return expr + " and on (job, instance) varve_build_info{$filter}" }

	b.stat(4, "Members", "none", "Processes that are being scraped.", "count(varve_build_info{$filter})")
	b.stat(4, "Active series", "short", "Series in the ingesters' memory, counting each replica.",
		"sum(varve_ingester_memory_series{$filter})")
	b.stat(4, "Loaded blocks", "short", "Raw blocks of the last three days, and of the days in recent queries.",
		"max(varve_bucket_store_blocks_loaded{$filter})")
	b.stat(4, "Rule groups", "none", "They include one GPU model per tenant.", "sum(varve_ruler_groups{$filter})")
	b.alarm(4, "Full ingesters", "Ingesters that reject writes for lack of disk space or memory.",
		"sum(varve_ingester_disk_full{$filter} + varve_ingester_memory_full{$filter} > bool 0)")
	b.alarm(4, "Unreadable blocks", "Blocks that no other block covers.",
		"max(varve_bucket_store_blocks_unreadable{$filter})")

	b.row("Writes")
	b.graph(8, "Samples", "short", "Samples per second. The reason label of the metric says why any were discarded.",
		rate("Received", "varve_distributor_samples_in_total"), rate("Discarded", "varve_discarded_samples_total"))
	b.stack(8, "Write requests", "reqps", "Senders retry after 429 and 5xx.",
		requests("varve_distributor_request_duration_seconds")...)
	b.graph(8, "Write latency", "s", "The duration of write requests.",
		quantiles("varve_distributor_request_duration_seconds", "$filter")...)

	b.row("Queries")
	b.stack(8, "Read requests", "reqps", "Queries and requests for labels and series.",
		requests("varve_query_duration_seconds")...)
	b.graph(8, "Read latency", "s", "It includes writing the response.",
		quantiles("varve_query_duration_seconds", "$filter")...)
	b.graph(8, "Query memory", "bytes", "Memory that running queries have reserved.",
		sum("Reserved", "varve_queries_memory_bytes"), sum("Limit", "varve_queries_memory_limit_bytes"))

	b.row("Storage and rules")
	b.graph(8, "Backlog", "none", "Both should return to 0.",
		sum("Blocks to upload", "varve_ingester_blocks_pending_upload"),
		query{name: "Compactions", expr: "max(varve_compactor_todo_compactions{$filter})"})
	b.graph(8, "Storage failures", "ops", "All of them are retried.",
		rate("Uploads", "varve_ingester_shipper_upload_failures_total"),
		rate("Compactions", "varve_compactor_failures_total"),
		rate("Listings", "varve_bucket_store_sync_failures_total"))
	b.graph(8, "Rule evaluations", "ops", "An evaluation is missed when the previous one takes too long.",
		rate("Groups", "varve_ruler_evaluations_total"), rate("Missed", "varve_ruler_missed_evaluations_total"),
		rate("Failed rules", "varve_ruler_rule_failures_total"))

	b.row("Resources")
	b.graph(8, "CPU", "none", "Cores in use.",
		query{name: "{{instance}}", expr: process("rate(process_cpu_seconds_total{$filter}[$__rate_interval])")})
	b.graph(8, "Memory", "bytes", "Resident memory.",
		query{name: "{{instance}}", expr: process("process_resident_memory_bytes{$filter}")})
	b.graph(8, "Cache fill", "percentunit", "In the fullest process. A full labels cache makes writes cost more CPU.",
		query{name: "{{cache}}", expr: "max by (cache) (varve_cache_bytes{$filter} / varve_cache_limit_bytes{$filter})"})
	return b
}
