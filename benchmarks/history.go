package main

import (
	"bytes"
	"cmp"
	"context"
	_ "embed"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"time"

	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"
	"golang.org/x/sys/unix"
)

//go:embed history.yaml
var historyQueries []byte

type historyFlags struct {
	Targets       []string          `name:"targets" default:"benchmarks/targets/varve.yaml,benchmarks/targets/victoria-metrics.yaml" help:"Target files. Ratios compare the first with the last."`
	Bin           map[string]string `name:"bin" help:"Override a target's binary: name=path."`
	Days          int               `name:"days" default:"90" help:"Days of samples."`
	GPUs          int               `name:"gpus" default:"100" help:"GPUs, rounded up to whole nodes of four."`
	End           string            `name:"end" default:"midnight" help:"End time: midnight (UTC, at least 6h ago), now or RFC 3339. Recent blocks may not be compacted."`
	Seed          uint64            `name:"seed" default:"1" help:"Seed of the simulated fleet."`
	MinCPU        time.Duration     `name:"min-cpu" default:"200ms" help:"Repeat each warm query until it has used this much CPU time."`
	WorkDir       string            `name:"work-dir" help:"Directory for target data. Defaults to the system temporary directory."`
	SettleTimeout time.Duration     `name:"settle-timeout" default:"15m" help:"Maximum time to wait for compaction."`
	IdlePeriod    time.Duration     `name:"idle-period" default:"8s" help:"How long a target must be idle to count as finished."`
	VisibleWithin time.Duration     `name:"visible-within" default:"1m" help:"Maximum time for samples to become queryable."`
	Out           string            `name:"out" help:"Markdown output file."`
}

// instance is a restartable target process and its history benchmark results.
type instance struct {
	*process
	dir string

	writeCPU, compactCPU time.Duration
	writeRSS, compactRSS int64 // peak, in bytes
	queryRSS             int64
	storedBytes          int64 // bytes in long-term storage

	queryCPU [2][]time.Duration // CPU time of each query, indexed by warmRun or coldRun
	rows     []int              // result size of each query
}

const warmRun, coldRun = 0, 1

// history backfills every target with the same data and compares their query costs.
func history(ctx context.Context, f historyFlags, stdout, stderr io.Writer) (err error) {
	end, err := parseEnd(f.End, time.Now())
	if err != nil {
		return err
	}
	length := time.Duration(f.Days) * dayLength
	offset := fmt.Appendf(nil, "%.0fs", min(4*7*dayLength, length/2).Seconds())
	queries, err := parseQueries(bytes.ReplaceAll(historyQueries, []byte("{{offset}}"), offset))
	if err != nil {
		return err
	}
	var instances []*instance
	defer func() {
		for _, p := range instances {
			err = errors.Join(err, p.stop(time.Minute), os.RemoveAll(p.dir))
		}
	}()
	for _, path := range f.Targets {
		p, err := startInstance(ctx, f, path)
		if err != nil {
			return err
		}
		instances = append(instances, p)
	}
	l := &load{from: end.Add(-length).UnixMilli(), to: end.UnixMilli()}
	wantSamples, err := writeHistory(ctx, f, l, instances, stderr)
	if err != nil {
		return err
	}
	for _, p := range instances {
		if err := p.settle(ctx, f, l, wantSamples); err != nil {
			return err
		}
		fmt.Fprintf(stderr, "%s: write CPU %.1f s, compaction CPU %.1f s, %d MiB stored\n",
			p.target.Name, p.writeCPU.Seconds(), p.compactCPU.Seconds(), p.storedBytes>>20)
	}
	mismatches, err := queryHistory(ctx, f, l, instances, queries, stderr)
	if err != nil {
		return err
	}
	for _, p := range instances {
		u, err := p.usage()
		if err != nil {
			return err
		}
		p.queryRSS = u.PeakRSS
	}
	table := historyTables(f, l, end, instances, queries, mismatches)
	if f.Out != "" {
		if err := os.WriteFile(f.Out, []byte(table), 0o666); err != nil {
			return fmt.Errorf("write tables: %w", err)
		}
	}
	_, err = io.WriteString(stdout, table)
	return err
}

func parseEnd(text string, now time.Time) (time.Time, error) {
	switch text {
	case "midnight":
		return now.Add(-6 * time.Hour).UTC().Truncate(24 * time.Hour), nil
	case "now":
		return now.UTC().Truncate(time.Minute), nil
	}
	t, err := time.Parse(time.RFC3339, text)
	if err != nil {
		return t, fmt.Errorf("invalid --end %q: %w", text, err)
	}
	return t, nil
}

// startInstance starts a target in a new directory, with the extra arguments for the write phase (writeArgs).
func startInstance(ctx context.Context, f historyFlags, path string) (*instance, error) {
	t, err := readTarget(path, f.Bin)
	if err != nil {
		return nil, err
	}
	dir, err := os.MkdirTemp(f.WorkDir, "history-"+t.Name+"-")
	if err != nil {
		return nil, fmt.Errorf("create work directory: %w", err)
	}
	cwd, err := os.Getwd()
	if err != nil {
		return nil, fmt.Errorf("get working directory: %w", err)
	}
	ports, err := freePorts()
	if err != nil {
		return nil, err
	}
	t = t.expand(dir, cwd, ports)
	t.Args = append(t.Args, t.History.Args...)
	writeTarget := *t
	writeTarget.Args = slices.Concat(t.Args, t.History.WriteArgs)
	p, err := startProcess(ctx, &writeTarget, dir, "", time.Minute)
	if err != nil {
		return nil, errors.Join(err, os.RemoveAll(dir))
	}
	p.target = t
	return &instance{process: p, dir: dir}, nil
}

// restart restarts the target without its write phase arguments.
func (p *instance) restart(ctx context.Context) error {
	if err := p.stop(5 * time.Minute); err != nil {
		return err
	}
	restarted, err := startProcess(ctx, p.target, p.dir, "", 5*time.Minute)
	if err == nil {
		p.process = restarted
	}
	return err
}

// compact waits for the target to flush and compact, and leaves it freshly restarted.
func (p *instance) compact(ctx context.Context, f historyFlags) error {
	done, err := p.waitIdle(ctx, f)
	if err != nil {
		return err
	}
	p.writeCPU, p.writeRSS = done.CPU, done.PeakRSS
	if err := p.restart(ctx); err != nil {
		return err
	}
	if url := p.target.History.MergeURL; url != "" {
		if _, err := get(ctx, url); err != nil {
			return err
		}
	}
	if done, err = p.waitIdle(ctx, f); err != nil {
		return err
	}
	p.compactCPU, p.compactRSS = done.CPU, done.PeakRSS
	return p.restart(ctx)
}

// settle compacts the target, measures its storage, verifies the sample count, and leaves it freshly restarted.
func (p *instance) settle(ctx context.Context, f historyFlags, l *load, wantSamples int) (err error) {
	if err := p.compact(ctx, f); err != nil {
		return err
	}
	if p.storedBytes, _, err = diskUsage(cmp.Or(p.target.History.Data, p.target.Data), nil); err != nil {
		return fmt.Errorf("measure disk usage of %s: %w", p.target.Name, err)
	}
	if err := checkStored(ctx, p.target, l, wantSamples, f.VisibleWithin); err != nil {
		return err
	}
	if err := p.restart(ctx); err != nil { // clears in-process caches
		return err
	}
	_, err = p.waitIdle(ctx, f)
	return err
}

// waitIdle waits until, for f.IdlePeriod, the metrics listed in History.Busy are zero and CPU usage is at most 5%.
func (p *instance) waitIdle(ctx context.Context, f historyFlags) (usage, error) {
	const idlePolls = 8
	pollInterval := f.IdlePeriod / idlePolls
	last, err := p.usage()
	idle, busy := 0, 0.0
	for deadline := time.Now().Add(f.SettleTimeout); err == nil && idle < idlePolls; {
		if time.Now().After(deadline) {
			return last, fmt.Errorf("%s is still busy after %v (metrics %q sum to %v); consider raising --settle-timeout",
				p.target.Name, f.SettleTimeout, p.target.History.Busy, busy)
		}
		if err = sleep(ctx, pollInterval); err != nil {
			break
		}
		if len(p.target.History.Busy) > 0 {
			if busy, err = sumMetrics(ctx, p.target.History.MetricsURL, p.target.History.Busy); err != nil {
				break
			}
		}
		var current usage
		current, err = p.usage()
		if idle++; busy > 0 || current.CPU-last.CPU > pollInterval/20 {
			idle = 0
		}
		last = current
	}
	return last, err
}

// sumMetrics scrapes url and sums all series of the named metrics.
func sumMetrics(ctx context.Context, url string, names []string) (sum float64, err error) {
	body, err := get(ctx, url)
	if err != nil {
		return 0, err
	}
	parser := expfmt.NewTextParser(model.UTF8Validation)
	families, err := parser.TextToMetricFamilies(bytes.NewReader(body))
	if err != nil {
		return 0, fmt.Errorf("parse %s: %w", url, err)
	}
	for _, name := range names {
		if families[name] == nil {
			return 0, fmt.Errorf("%s has no metric %s", url, name)
		}
		for _, m := range families[name].GetMetric() {
			sum += m.GetGauge().GetValue() + m.GetCounter().GetValue() + m.GetUntyped().GetValue()
		}
	}
	return sum, nil
}

// queryHistory runs every query on every target, first cold and then warm. For each query it returns the fraction of
// values that differ between the first and last target.
func queryHistory(
	ctx context.Context, f historyFlags, l *load, instances []*instance, queries []query, stderr io.Writer,
) (mismatches []float64, err error) {
	client := &http.Client{Timeout: 10 * time.Minute}
	defer client.CloseIdleConnections()
	for i := range queries {
		q := &queries[i]
		results := make([]map[string]float64, len(instances))
		for k, p := range instances {
			resp, cpu, err := p.measureQuery(ctx, client, l, q, 0)
			if err != nil {
				return nil, err
			}
			if results[k], err = parseValues(resp.Body); err != nil {
				return nil, fmt.Errorf("%s, query %q: %w", p.target.Name, q.Name, err)
			}
			p.queryCPU[coldRun], p.rows = append(p.queryCPU[coldRun], cpu), append(p.rows, resp.Rows)
			fmt.Fprintf(stderr, "%s, cold: %s: %v\n", p.target.Name, q.Name, cpu)
		}
		mismatches = append(mismatches, mismatchRatio(results[0], results[len(results)-1], max(q.Tolerance, 1e-9)))
	}
	const rounds = 3 // The median reduces noise.
	for i := range queries {
		costs := make([][]time.Duration, len(instances))
		for range rounds {
			for k, p := range instances {
				_, cpu, err := p.measureQuery(ctx, client, l, &queries[i], f.MinCPU)
				if err != nil {
					return nil, err
				}
				costs[k] = append(costs[k], cpu)
			}
		}
		for k, p := range instances {
			p.queryCPU[warmRun] = append(p.queryCPU[warmRun], quantile(costs[k], 0.5))
		}
	}
	return mismatches, nil
}

// cpu returns the target's CPU time. It uses the process CPU clock because /proc has only 10 ms resolution.
func (p *instance) cpu() (time.Duration, error) {
	var t unix.Timespec
	clock := int32(^p.cmd.Process.Pid<<3 | 2) // see clock_getcpuclockid(3)
	if err := unix.ClockGettime(clock, &t); err != nil {
		return 0, fmt.Errorf("read CPU clock of %s: %w", p.target.Name, err)
	}
	return time.Duration(t.Nano()), nil
}

// measureQuery repeats q until the target has used minCPU, at most 100 times, and returns the mean CPU time per query.
func (p *instance) measureQuery(
	ctx context.Context, client *http.Client, l *load, q *query, minCPU time.Duration,
) (response, time.Duration, error) {
	path, v := q.urlFor(l, 0)
	p.target.addQueryParams(v)
	before, err := p.cpu()
	if err != nil {
		return response{}, 0, err
	}
	for n := 1; ; n++ {
		resp, err := doQuery(ctx, client, p.target.QueryURL, path, v)
		if err != nil {
			return resp, 0, fmt.Errorf("%s, query %q: %w", p.target.Name, q.Name, err)
		}
		after, err := p.cpu()
		if cpu := after - before; err != nil || cpu >= minCPU || n == 100 {
			return resp, cpu / time.Duration(n), err
		}
	}
}
