package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/tenant"
)

type backtestFlags struct {
	Target string            `name:"target" default:"benchmarks/targets/varve.yaml" help:"Varve target file."`
	Bin    map[string]string `name:"bin" help:"Override a target's binary: name=path."`
	Days   int               `name:"days" default:"30" help:"Days to backtest."`
	GPUs   int               `name:"gpus" default:"1000" help:"GPUs, rounded up to a multiple of 128."`
	Dir    string            `name:"dir" required:"" help:"Data directory. Existing data is reused."`
}

const modelTemperature = "varve:gpu_temperature_celsius"

// backtestAlerts are tested one at a time, each with "for: 5m".
var backtestAlerts = []string{
	checkedMetric + " > 80",
	"max by (UUID) (avg_over_time(" + checkedMetric + "[10m])) > 80",
	modelTemperature + " > 80",
	modelTemperature + " > 63", // This one is noisy. A backtest stops at 200,000 firings, which 60 would exceed.
	modelTemperature + " > on (cluster, node) group_left () 30 + avg by (cluster, node) (" + modelTemperature + ")",
}

// benchmarkBacktest times varve rules backtest.
func benchmarkBacktest(ctx context.Context, f backtestFlags, stdout io.Writer) (err error) {
	y := yearFlags{
		Target: f.Target, Bin: f.Bin, Days: f.Days, GPUs: f.GPUs, Interval: scrapeInterval, Seed: 1,
		Metrics: []string{checkedMetric},
	}
	if y.Dir, err = filepath.Abs(f.Dir); err != nil {
		return err
	}
	ds, err := prepareBacktest(ctx, y)
	if err != nil {
		return err
	}
	p, err := startInDir(ctx, y, "--compactor.interval=24h")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, p.stop(time.Minute)) }()
	if err := checkYear(ctx, y, p, ds); err != nil {
		return err
	}
	if err := p.restart(ctx); err != nil { // This empties the caches.
		return err
	}
	m := machine()
	fmt.Fprintf(stdout, "%d × %s. %d days, %d samples of %s.\n\n| Alert | Wall, s | CPU, s | Firings |\n| --- |%s\n",
		m.CPUs, m.CPU, (ds.To-ds.From)/dayLength.Milliseconds(), ds.Samples, checkedMetric, strings.Repeat(" ---: |", 3))
	for _, expr := range backtestAlerts {
		if err := runBacktest(ctx, p, ds.TimeRange, expr, stdout); err != nil {
			return fmt.Errorf("backtest %s: %w", expr, err)
		}
	}
	u, err := p.usage()
	fmt.Fprintf(stdout, "\nPeak RSS: %d MB\n", u.PeakRSS/1e6)
	return err
}

// prepareBacktest writes and compacts a block for each day, unless they exist.
func prepareBacktest(ctx context.Context, f yearFlags) (ds dataset, err error) {
	path := filepath.Join(f.Dir, "backtest.json")
	if data, err := os.ReadFile(path); err == nil {
		return ds, json.Unmarshal(data, &ds)
	}
	bkt, err := bucket.OpenDir(filepath.Join(f.Dir, "data", "bucket"))
	if err != nil {
		return ds, err
	}
	day := dayLength.Milliseconds()
	ds.To = time.Now().Truncate(dayLength).UnixMilli() - day
	ds.From = ds.To - int64(f.Days)*day
	written, err := catalog.List(ctx, bkt, tenant.Default, nil) // By an interrupted run.
	if err != nil {
		return ds, err
	}
	var samples atomic.Int64
	err = inParallel(ctx, f.Days, func(i int) error {
		tr := block.TimeRange{From: ds.From + int64(i)*day, To: ds.From + int64(i+1)*day}
		set, err := f.generate(tr)
		if err != nil {
			return err
		}
		samples.Add(countNonStale(set, checkedMetric))
		if slices.ContainsFunc(written, func(m *block.Manifest) bool { return m.From == tr.From }) {
			return nil
		}
		return writeRaw(ctx, bkt, tr, append(set, modelTemperatures(set, tr)...))
	})
	if ds.Samples = samples.Load(); err != nil {
		return ds, err
	}
	settled := corpusData{Interval: f.Interval}
	if err := settled.compactAll(ctx, corpusFlags{Target: f.Target, Bin: f.Bin}, f.Dir); err != nil {
		return ds, err
	}
	data, _ := json.Marshal(ds) // cannot fail
	return ds, os.WriteFile(path, data, 0o666)
}

// modelTemperatures returns what the model would record of the temperatures in set. Backfilling it would take much
// longer, because the model has many other series.
func modelTemperatures(set []memSeries, tr block.TimeRange) (recorded []memSeries) {
	step, index := time.Minute.Milliseconds(), map[string]int{}
	set = slices.SortedStableFunc(slices.Values(set), func(a, b memSeries) int { return int(a.Times[0] - b.Times[0]) })
	for _, s := range set {
		if s.Labels.Get(model.MetricNameLabel) != checkedMetric {
			continue
		}
		get := s.Labels.Get
		if _, ok := index[get("UUID")]; !ok {
			index[get("UUID")] = len(recorded)
			recorded = append(recorded, memSeries{Labels: labels.FromStrings(model.MetricNameLabel, modelTemperature,
				"cluster", get("cluster"), "rack", get("rack"), "node", get("node"), "gpu", get("gpu"), "uuid", get("UUID"))})
		}
		r := &recorded[index[get("UUID")]]
		for i, t := range s.Times {
			t = min((t+step-1)/step*step, tr.To-step)
			if n := len(r.Times); !value.IsStaleNaN(s.Values[i]) && (n == 0 || t > r.Times[n-1]) {
				r.Times, r.Values = append(r.Times, t), append(r.Values, s.Values[i])
			}
		}
	}
	return recorded
}

// runBacktest prints one table row. The CPU time is that of the server and the command.
func runBacktest(ctx context.Context, p *instance, tr block.TimeRange, expr string, stdout io.Writer) error {
	file := filepath.Join(p.dir, "alert.yml")
	content := fmt.Appendf(nil, "groups: [{name: test, rules: [{alert: Test, expr: %q, for: 5m}]}]", expr)
	before, err := p.usage()
	if err = errors.Join(err, os.WriteFile(file, content, 0o666)); err != nil {
		return err
	}
	var stderr strings.Builder
	cmd, start := exec.CommandContext(ctx, p.target.Binary, "rules", "backtest", "--json", "--url="+p.target.QueryURL,
		"--start="+formatSeconds(tr.From), "--end="+formatSeconds(tr.To-1), file), time.Now()
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		return fmt.Errorf("%w: %s", err, &stderr)
	}
	wall := time.Since(start)
	var report struct {
		Alerts [1]struct{ Firings []struct{} }
	}
	after, err := p.usage()
	if err = errors.Join(err, json.Unmarshal(out, &report)); err != nil {
		return err
	}
	cpu := after.CPU - before.CPU + cmd.ProcessState.UserTime() + cmd.ProcessState.SystemTime()
	_, err = fmt.Fprintf(stdout, "| `%s` | %.1f | %.1f | %d |\n",
		expr, wall.Seconds(), cpu.Seconds(), len(report.Alerts[0].Firings))
	return err
}
