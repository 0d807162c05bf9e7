// Package client implements the commands that work on a server's HTTP API, on its bucket or on local files.
package client

// Commands is this package's part of the command tree. Each command is a struct of flags with a Run method.
type Commands struct {
	Query    queryCmd    `cmd:"" help:"Run a PromQL query on a server, or show its plan."`
	Queries  queriesCmd  `cmd:"" help:"List and cancel the queries that a server is running."`
	Capacity capacityCmd `cmd:"" help:"Report on the use, waste, cost, failures and future of a GPU fleet."`
	Billing  billingCmd  `cmd:"" help:"Close and reopen the months of the GPU ledger."`
	Usage    usageCmd    `cmd:"" help:"Show the cost and use of each metric, and print rules that drop the unused ones."`
	Import   importCmd   `cmd:"" help:"Import history from Prometheus, Thanos, Mimir or VictoriaMetrics."`
	Export   exportCmd   `cmd:"" help:"Export samples as TSDB blocks, OpenMetrics text, or a Parquet or CSV table."`
	Bucket   bucketCmd   `cmd:"" help:"Examine the bucket."`
	Rules    rulesCmd    `cmd:"" help:"Check rules, and evaluate them over the past."`
	GPU      gpuCmd      `cmd:"" name:"gpu" help:"Examine and manage the GPU model."`
	Token    struct {
		Create tokenCreateCmd `cmd:"" help:"Create a token and add it to a credentials file."`
	} `cmd:"" help:"Manage access tokens."`
}

// formatFlag is the output flag of the commands that print either text or JSON.
type formatFlag struct {
	Format string `enum:"text,json" default:"text" help:"Output format. One of: ${enum}."`
}

func (f formatFlag) wantsJSON() bool { return f.Format == "json" }
