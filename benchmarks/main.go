// Command benchmarks measures metric stores that implement Prometheus remote write and the query API. Each store runs
// as a separate process and is driven only over HTTP. See README.md for usage.
package main

import (
	"context"
	"fmt"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"github.com/alecthomas/kong"
)

type command struct {
	Run       runFlags       `cmd:"" help:"Benchmark ingestion and queries on recent data."`
	Merge     mergeFlags     `cmd:"" help:"Combine the results of runs with identical flags."`
	History   historyFlags   `cmd:"" help:"Benchmark backfill and queries over months of data."`
	Size      sizeFlags      `cmd:"" help:"Measure the stored bytes per sample on real data."`
	Year      yearFlags      `cmd:"" help:"Benchmark Varve queries over a year of data."`
	Corpus    corpusFlags    `cmd:"" help:"Benchmark the queries of typical dashboards and rules, from an hour to a year."`
	Split     splitFlags     `cmd:"" help:"Measure how several queriers share large queries on the data of the corpus."`
	Isolation isolationFlags `cmd:"" help:"Measure the queries and writes of one tenant while another floods Varve."`
	Rules     rulesFlags     `cmd:"" help:"Measure the CPU time of the GPU model and its alerts, beside vmalert."`
	Backtest  backtestFlags  `cmd:"" help:"Measure backtests of single alerts over a month."`
	Compact   compactFlags   `cmd:"" help:"Measure the compaction of a day against fleet size and concurrency."`
	Capacity  capacityFlags  `cmd:"" help:"Measure a capacity report over a year."`
	Thanos    thanosFlags    `cmd:"" help:"Compare the query cost and downsampling accuracy of Varve and Thanos."`
}

type mergeFlags struct {
	Files []string `arg:"" help:"JSON results written by 'run --out'."`
	Out   string   `name:"out" help:"Markdown output file. JSON results are written next to it."`
}

type runFlags struct {
	Targets []string          `name:"targets" required:"" help:"Target files; see benchmarks/targets."`
	Bin     map[string]string `name:"bin" help:"Override a target's binary: name=path."`
	Base    string            `name:"base" help:"Baseline target for ratios. Defaults to the first."`

	Series    int           `name:"series" default:"100000" help:"Active series, rounded up to whole nodes."`
	Profile   string        `name:"profile" enum:"default-25,h100-147" default:"h100-147" help:"Metrics per GPU: ${enum}."`
	Rounds    int           `name:"rounds" default:"60" help:"Samples per series to measure, not counting the first, which creates the series."`
	Interval  time.Duration `name:"interval" default:"15s" help:"Scrape interval."`
	Batch     int           `name:"batch" default:"2000" help:"Samples per request."`
	Protocols []int         `name:"protocol" default:"1" help:"Remote write versions: 1, 2 or both. Unsupported combinations are skipped."`
	Senders   int           `name:"senders" default:"4" help:"Concurrent write connections."`
	Seed      uint64        `name:"seed" default:"1" help:"Seed of the simulated fleet."`

	Burst          int     `name:"burst" help:"Number of series to create at once after the query phase."`
	BackgroundRate float64 `name:"background-rate" help:"Background samples per second during --burst. Defaults to the scrape rate."`
	Kill           bool    `name:"kill" help:"Measure recovery time and data loss after SIGKILL."`

	Repetitions     int           `name:"repetitions" default:"3" help:"Runs per target, alternating between targets. Results are medians."`
	Queries         string        `name:"queries" help:"Query file. Defaults to the built-in set."`
	QueryRounds     int           `name:"query-rounds" default:"10" help:"Repetitions of each query."`
	QueryWarmup     time.Duration `name:"query-warmup" default:"5s" help:"How long to run queries before measuring, to let the target's heap grow."`
	Settle          time.Duration `name:"settle" default:"3s" help:"Pause after writing. Its CPU time counts toward writes."`
	VisibleWithin   time.Duration `name:"visible-within" default:"30s" help:"Maximum time for samples to become queryable."`
	TargetCPUs      string        `name:"target-cpus" help:"CPUs for the target, in taskset -c syntax."`
	LoadCPUs        string        `name:"load-cpus" help:"CPUs for the harness, in taskset -c syntax."`
	CPUProfile      string        `name:"cpu-profile" help:"Directory in which to save a CPU profile of the write phase. The target file must set profileURL."`
	ProfileDuration time.Duration `name:"profile-duration" default:"10s" help:"CPU profile duration. Must fit within the write phase."`
	WorkDir         string        `name:"work-dir" help:"Directory for target data. Defaults to the system temporary directory."`
	Out             string        `name:"out" help:"Markdown output file. JSON results are written next to it."`
	ReadyTimeout    time.Duration `name:"ready-timeout" default:"60s" help:"Maximum target startup time."`
}

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	var c command
	k := kong.Parse(&c, kong.Name("benchmarks"), kong.Description("Benchmark metric stores over HTTP."),
		kong.UsageOnError())
	var err error
	switch {
	case strings.HasPrefix(k.Command(), "merge"):
		err = merge(c.Merge, os.Stdout)
	case k.Command() == "history":
		err = history(ctx, c.History, os.Stdout, os.Stderr)
	case k.Command() == "size":
		err = size(ctx, c.Size, os.Stdout)
	case k.Command() == "year":
		err = year(ctx, c.Year, os.Stdout, os.Stderr)
	case k.Command() == "corpus":
		err = corpus(ctx, c.Corpus, c.Corpus.datasets(), os.Stdout, os.Stderr)
	case k.Command() == "split":
		err = splitQueries(ctx, c.Split, c.Split.Corpus.datasets(), os.Stdout, os.Stderr)
	case k.Command() == "isolation":
		err = isolation(ctx, c.Isolation, os.Stdout)
	case k.Command() == "rules":
		err = benchmarkRules(ctx, c.Rules, os.Stdout)
	case k.Command() == "backtest":
		err = benchmarkBacktest(ctx, c.Backtest, os.Stdout)
	case k.Command() == "compact":
		err = compact(ctx, c.Compact, os.Stdout)
	case k.Command() == "capacity":
		err = capacityReport(ctx, c.Capacity, os.Stdout, os.Stderr)
	case k.Command() == "thanos":
		err = thanos(ctx, c.Thanos, os.Stdout, os.Stderr)
	default:
		err = run(ctx, c.Run, os.Stdout, os.Stderr)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "benchmarks:", err)
		os.Exit(1)
	}
}
