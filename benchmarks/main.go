// Command benchmarks measures metric stores that implement Prometheus remote write and the query API. Each store runs
// as separate processes and is driven over HTTP. See README.md for usage.
package main

import (
	"context"
	"fmt"
	"io"
	"os"
	"os/signal"
	"syscall"

	"github.com/alecthomas/kong"
)

type commands struct {
	Stores []string `name:"store" sep:"none" default:"varve" placeholder:"TARGET[,KEY=VALUE...]" help:"Store to measure: a file, or the name of one in benchmarks/targets. Repeat the flag to compare stores with the first. The keys are name, binary, arg (a further argument), load-arg (one for the compaction of a data set of the corpus), cpus (as in taskset -c), and the name of a process, to set its replicas."`

	Run    runCommand    `cmd:"" help:"Measure a fleet's steady state: writes, queries, a block cut and restarts."`
	Corpus corpusCommand `cmd:"" help:"Measure the queries of typical dashboards and rules, from an hour to a year."`

	Site     siteCommand     `cmd:"" help:"Measure a whole site or a GPU fleet through restarts and a block cut, or a whole day."`
	Live     liveCommand     `cmd:"" help:"Run a whole site in real time, with the GPU model, dashboards, a block cut and restarts."`
	Today    todayCommand    `cmd:"" help:"Measure queries of the uncompacted day beside those of compacted days."`
	Cluster  clusterCommand  `cmd:"" help:"Measure the CPU time and traffic of a cluster beside a single process."`
	Age      ageCommand      `cmd:"" help:"Measure the memory, CPU time and bucket requests of each role with years of history."`
	Routing  routingCommand  `cmd:"" help:"Measure the memory of distributors, with and without routing by sender."`
	Tenants  tenantsCommand  `cmd:"" help:"Measure what each role holds and requests for small tenants."`
	Size     sizeCommand     `cmd:"" help:"Measure the stored bytes per sample on real data."`
	Compact  compactCommand  `cmd:"" help:"Measure the compaction of a day."`
	Capacity capacityCommand `cmd:"" help:"Measure the capacity report and the fleet page on a simulated ledger."`
	Rules    rulesCommand    `cmd:"" help:"Measure the CPU time and memory of the GPU model and its alerts."`
}

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := execute(ctx, os.Args[1:], os.Stdout); err != nil {
		fmt.Fprintln(os.Stderr, "benchmarks:", err)
		os.Exit(1)
	}
}

// execute runs a command line. The report goes to stdout as Markdown, and progress to the default logger.
func execute(ctx context.Context, args []string, stdout io.Writer) error {
	// A benchmark runs this binary again as a child process that only sends a flood; see flood.go.
	if job := os.Getenv(floodEnv); job != "" {
		return sendFlood(ctx, job, stdout)
	}
	var c commands
	parser, err := kong.New(&c, kong.Name("benchmarks"), kong.Description("Benchmark metric stores over HTTP."),
		kong.BindTo(ctx, (*context.Context)(nil)), kong.BindTo(stdout, (*io.Writer)(nil)))
	if err != nil {
		return err
	}
	command, err := parser.Parse(args)
	if err != nil {
		return err
	}
	targets, err := parseStores(c.Stores)
	if err != nil {
		return err
	}
	writeHeader(stdout, targets)
	return command.Run(targets)
}
