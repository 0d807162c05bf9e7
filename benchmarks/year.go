package main

import (
	"context"
	_ "embed"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/blocks/days"
)

//go:embed year.yaml
var yearQueries []byte

type yearFlags struct {
	Target   string            `name:"target" default:"benchmarks/targets/varve.yaml" help:"Target file of Varve."`
	Bin      map[string]string `name:"bin" help:"Binary of the target: name=path."`
	Days     int               `name:"days" default:"365" help:"Days that questions are about."`
	Samples  int               `name:"samples" default:"30" help:"How many of the last days are there as samples. Older ones have windows of an hour only."`
	GPUs     int               `name:"gpus" default:"1000" help:"GPUs, rounded up to a multiple of 128."`
	Interval time.Duration     `name:"interval" default:"15s" help:"Time between samples."`
	Metrics  []string          `name:"metrics" default:"DCGM_FI_DEV_GPU_UTIL,DCGM_FI_DEV_POWER_USAGE,DCGM_FI_DEV_THERMAL_VIOLATION,DCGM_FI_DEV_FB_FREE,DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION" help:"Metrics of the GPUs. Questions about others are left out."`
	Latency  time.Duration     `name:"latency" default:"20ms" help:"How long the bucket takes to begin an answer."`
	Seed     uint64            `name:"seed" default:"1" help:"Seed of the simulated fleet."`
	Dir      string            `name:"dir" required:"" help:"Folder for the history. If it has history, that is asked, and none is written."`
	Settle   time.Duration     `name:"settle-timeout" default:"30m" help:"How long the target may take to make levels and months."`
}

// filled says what a folder has. It is kept there, for the next run.
type filled struct {
	days.Span
	Samples int64 // of the first metric
}

// year fills a bucket with a year of a large fleet. It asks about the year up to the end of the last month, and about
// the year up to now.
func year(ctx context.Context, f yearFlags, stdout, stderr io.Writer) (err error) {
	queries, err := parseQueries(yearQueries)
	if err != nil {
		return err
	}
	queries = slices.DeleteFunc(queries, func(q query) bool {
		has := func(metric string) bool { return strings.Contains(q.Query, metric) }
		return has("DCGM_") && !slices.ContainsFunc(f.Metrics, has)
	})
	if f.Dir, err = filepath.Abs(f.Dir); err != nil {
		return err
	}
	has, err := prepareYear(ctx, f, stderr)
	if err != nil {
		return err
	}
	dir, err := os.MkdirTemp(f.Dir, "asked-")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	config := filepath.Join(dir, "bucket.yml")
	s3, err := serveS3(filepath.Join(f.Dir, "data", "bucket"), config, f.Latency)
	if err != nil {
		return err
	}
	defer s3.Close()
	p, err := startYear(ctx, yearFlags{Target: f.Target, Bin: f.Bin, Dir: dir},
		"--bucket.config-file="+config, "--query.timeout=10m")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, p.stop(time.Minute)) }()
	now := time.Now().Truncate(time.Second)
	if err := errors.Join(checkYear(ctx, f, p, has), sendToday(ctx, f, p, has.To, now.UnixMilli())); err != nil {
		return err
	}
	m := machine()
	fmt.Fprintf(stdout, "%d × %s. %d GPUs, a sample each %s, %d samples of %s.\n",
		m.CPUs, m.CPU, f.copies()*simulatedGPUs, f.Interval, has.Samples, f.Metrics[0])
	for _, end := range []time.Time{time.UnixMilli(has.From).Add(time.Duration(f.Days) * dayLength), now} {
		fmt.Fprintf(stdout, "\n| up to %s | cold: s | reads | MB | warm: s | CPU s | rows |\n| --- |%s\n",
			end.UTC().Format("2006-01-02 15:04"), strings.Repeat(" ---: |", 6))
		for _, q := range queries {
			if err := askYear(ctx, f, p, q, end, stdout); err != nil {
				return err
			}
		}
	}
	return nil
}

// prepareYear writes the history, unless it is there, and lets the target make levels and months of it.
func prepareYear(ctx context.Context, f yearFlags, stderr io.Writer) (has filled, err error) {
	note := filepath.Join(f.Dir, "year.json")
	document, err := os.ReadFile(note)
	if err == nil {
		return has, json.Unmarshal(document, &has)
	}
	has.To = time.Now().Truncate(dayLength).UnixMilli()
	settled := has.To - 3*dayLength.Milliseconds() // a month is merged two days after its end
	has.From = days.MonthOf(settled).From - int64(f.Days)*dayLength.Milliseconds()
	if has.Samples, err = fillYear(ctx, f, has.Span, stderr); err != nil {
		return has, err
	}
	p, err := startYear(ctx, f, "--compactor.interval=5s", "--compactor.deletion-delay=2s",
		"--query.timeout=5s", "--query.block-refresh=1s", "--ingester.visible-after=3s") // what is replaced goes soon
	if err != nil {
		return has, err
	}
	used, err := p.rest(ctx, historyFlags{Quiet: time.Minute, Settle: f.Settle})
	if err = errors.Join(err, p.stop(time.Minute)); err != nil {
		return has, err
	}
	fmt.Fprintf(stderr, "levels and months took %s of CPU, and %d MiB\n", used.CPU, used.PeakRSS>>20)
	document, _ = json.Marshal(has) // of numbers
	return has, os.WriteFile(note, document, 0o666)
}

// startYear starts the target in its folder. Without arguments it has those for history.
func startYear(ctx context.Context, f yearFlags, args ...string) (*past, error) {
	t, err := readTarget(f.Target, f.Bin)
	if err != nil {
		return nil, err
	}
	cwd, err := os.Getwd()
	if err != nil {
		return nil, err
	}
	ports, err := freePorts()
	if err != nil {
		return nil, err
	}
	if t = t.at(f.Dir, cwd, ports); len(args) == 0 {
		args = t.History.Args
	}
	t.Args = append(t.Args, args...)
	p, err := start(ctx, t, f.Dir, "", time.Minute)
	if err != nil {
		return nil, err
	}
	return &past{process: p, dir: f.Dir}, nil
}

// checkYear fails unless queries see all samples that were written: a part of a year would be answered fast.
func checkYear(ctx context.Context, f yearFlags, p *past, has filled) error {
	count := fmt.Sprintf("sum(count_over_time(%s[%dms]))", f.Metrics[0], has.To-has.From+1)
	a, err := ask(ctx, http.DefaultClient, p.t.QueryURL, "/api/v1/query", url.Values{
		"query": {count}, "time": {seconds(has.To)},
	})
	if err == nil && !strings.Contains(string(a.Body), fmt.Sprintf(`"%d"`, has.Samples)) {
		err = fmt.Errorf("%d samples were written, but %s answers %s", has.Samples, count, a.Body)
	}
	return err
}

// askYear asks a question of a new process without a cache, and then three times more. It prints a row of the table.
func askYear(ctx context.Context, f yearFlags, p *past, q query, end time.Time, stdout io.Writer) error {
	client := &http.Client{Timeout: 10 * time.Minute, Transport: &http.Transport{DisableCompression: true}}
	defer client.CloseIdleConnections()
	if err := errors.Join(os.RemoveAll(filepath.Join(p.t.Data, "querier")), p.restart(ctx)); err != nil {
		return err
	}
	end = end.Truncate(q.Step) // as Grafana does
	l := &load{from: end.Add(-time.Duration(f.Days)*dayLength).UnixMilli() + 1, to: end.UnixMilli()}
	q.Range = min(q.Range, time.Duration(f.Days-1)*dayLength)
	cold, _, err := p.cost(ctx, client, l, &q, 0)
	reads, err2 := sumMetrics(ctx, p.t.History.MetricsURL, []string{"varve_ranges_requests_total"})
	bytes, err3 := sumMetrics(ctx, p.t.History.MetricsURL, []string{"varve_ranges_bytes_total"})
	if err := errors.Join(err, err2, err3); err != nil {
		return err
	}
	var took, cpu []float64
	for range 3 {
		a, used, err := p.cost(ctx, client, l, &q, 0)
		if err != nil {
			return err
		}
		took, cpu = append(took, a.Latency.Seconds()), append(cpu, used.Seconds())
	}
	_, err = fmt.Fprintf(stdout, "| %s | %.2f | %.0f | %.0f | %.2f | %.2f | %d |\n",
		q.Name, cold.Latency.Seconds(), reads, bytes/1e6, median(took), median(cpu), cold.Rows)
	return err
}
