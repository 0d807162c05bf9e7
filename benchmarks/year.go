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

	"github.com/varvedb/varve/blocks/block"
)

//go:embed year.yaml
var yearQueries []byte

type yearFlags struct {
	Target        string            `name:"target" default:"benchmarks/targets/varve.yaml" help:"Varve target file."`
	Bin           map[string]string `name:"bin" help:"Override a target's binary: name=path."`
	Days          int               `name:"days" default:"365" help:"Days to query."`
	RawDays       int               `name:"raw-days" default:"30" help:"Recent days stored as raw samples. Older days have 1h resolution only."`
	GPUs          int               `name:"gpus" default:"1000" help:"GPUs, rounded up to a multiple of 128."`
	Interval      time.Duration     `name:"interval" default:"15s" help:"Scrape interval."`
	Metrics       []string          `name:"metrics" default:"DCGM_FI_DEV_GPU_UTIL,DCGM_FI_DEV_POWER_USAGE,DCGM_FI_DEV_THERMAL_VIOLATION,DCGM_FI_DEV_FB_FREE,DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION" help:"GPU metrics to generate. Queries on other GPU metrics are skipped."`
	Latency       time.Duration     `name:"latency" default:"20ms" help:"Latency added to each bucket request."`
	Seed          uint64            `name:"seed" default:"1" help:"Seed of the simulated fleet."`
	Dir           string            `name:"dir" required:"" help:"Data directory. Existing data is reused."`
	SettleTimeout time.Duration     `name:"settle-timeout" default:"30m" help:"Maximum time to wait for downsampling and compaction."`
}

// dataset describes the generated data. It is saved as year.json for reuse by later runs.
type dataset struct {
	block.TimeRange
	Samples int64 // number of samples of the first metric in --metrics
}

// year fills a bucket and queries two one-year ranges: one ending on a month boundary and one ending now.
func year(ctx context.Context, f yearFlags, stdout, stderr io.Writer) (err error) {
	queries, err := parseQueries(yearQueries)
	if err != nil {
		return err
	}
	queries = slices.DeleteFunc(queries, func(q query) bool {
		uses := func(metric string) bool { return strings.Contains(q.Query, metric) }
		return uses("DCGM_") && !slices.ContainsFunc(f.Metrics, uses)
	})
	if f.Dir, err = filepath.Abs(f.Dir); err != nil {
		return err
	}
	ds, err := prepareYear(ctx, f, stderr)
	if err != nil {
		return err
	}
	dir, err := os.MkdirTemp(f.Dir, "query-")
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
	p, err := startInDir(ctx, yearFlags{Target: f.Target, Bin: f.Bin, Dir: dir},
		"--objstore.config-file="+config, "--query.timeout=10m")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, p.stop(time.Minute)) }()
	now := time.Now().Truncate(time.Second)
	if err := errors.Join(checkYear(ctx, f, p, ds), sendToday(ctx, f, p, ds.To, now.UnixMilli())); err != nil {
		return err
	}
	m := machine()
	fmt.Fprintf(stdout, "%d × %s. %d GPUs, %s scrape interval, %d samples of %s.\n",
		m.CPUs, m.CPU, f.copies()*simulatedGPUs, f.Interval, ds.Samples, f.Metrics[0])
	for _, end := range []time.Time{time.UnixMilli(ds.From).Add(time.Duration(f.Days) * dayLength), now} {
		fmt.Fprintf(stdout, "\n| range ending %s | cold s | bucket reads | MB read | warm s | CPU s | rows |\n| --- |%s\n",
			end.UTC().Format("2006-01-02 15:04"), strings.Repeat(" ---: |", 6))
		for _, q := range queries {
			if err := queryYear(ctx, f, p, q, end, stdout); err != nil {
				return err
			}
		}
	}
	return nil
}

// prepareYear generates the dataset, unless it exists, and waits for Varve to downsample and compact it.
func prepareYear(ctx context.Context, f yearFlags, stderr io.Writer) (ds dataset, err error) {
	path := filepath.Join(f.Dir, "year.json")
	data, err := os.ReadFile(path)
	if err == nil {
		return ds, json.Unmarshal(data, &ds)
	}
	ds.To = time.Now().Truncate(dayLength).UnixMilli()
	settled := ds.To - 3*dayLength.Milliseconds() // Monthly compaction starts two days after the month ends.
	ds.From = block.MonthRange(settled).From - int64(f.Days)*dayLength.Milliseconds()
	if ds.Samples, err = fillYear(ctx, f, ds.TimeRange, stderr); err != nil {
		return ds, err
	}
	p, err := startInDir(ctx, f, "--compactor.interval=5s", "--compactor.deletion-delay=2s",
		// These short intervals allow the short deletion delay, so that superseded blocks are deleted quickly.
		"--query.timeout=5s", "--bucket-store.sync-interval=1s", "--ingester.visible-after=3s")
	if err != nil {
		return ds, err
	}
	used, err := p.waitIdle(ctx, historyFlags{IdlePeriod: time.Minute, SettleTimeout: f.SettleTimeout})
	if err = errors.Join(err, p.stop(time.Minute)); err != nil {
		return ds, err
	}
	fmt.Fprintf(stderr, "downsampling and compaction used %s of CPU and %d MiB\n", used.CPU, used.PeakRSS>>20)
	data, _ = json.Marshal(ds) // cannot fail
	return ds, os.WriteFile(path, data, 0o666)
}

// startInDir starts the target in f.Dir. args defaults to the target's history arguments.
func startInDir(ctx context.Context, f yearFlags, args ...string) (*instance, error) {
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
	if t = t.expand(f.Dir, cwd, ports); len(args) == 0 {
		args = t.History.Args
	}
	t.Args = append(t.Args, args...)
	p, err := startProcess(ctx, t, f.Dir, "", time.Minute)
	if err != nil {
		return nil, err
	}
	return &instance{process: p, dir: f.Dir}, nil
}

// checkYear verifies that every sample is queryable, because missing data would make queries look faster.
func checkYear(ctx context.Context, f yearFlags, p *instance, ds dataset) error {
	count := fmt.Sprintf("sum(count_over_time(%s[%dms]))", f.Metrics[0], ds.To-ds.From+1)
	resp, err := doQuery(ctx, http.DefaultClient, p.target.QueryURL, "/api/v1/query", url.Values{
		"query": {count}, "time": {formatSeconds(ds.To)},
	})
	if err == nil && !strings.Contains(string(resp.Body), fmt.Sprintf(`"%d"`, ds.Samples)) {
		err = fmt.Errorf("wrote %d samples, but %s returned %s", ds.Samples, count, resp.Body)
	}
	return err
}

// queryYear runs q once after a restart with an empty cache and three times warm, then prints a table row.
func queryYear(ctx context.Context, f yearFlags, p *instance, q query, end time.Time, stdout io.Writer) error {
	client := &http.Client{Timeout: 10 * time.Minute, Transport: &http.Transport{DisableCompression: true}}
	defer client.CloseIdleConnections()
	if err := errors.Join(os.RemoveAll(filepath.Join(p.target.Data, "querier")), p.restart(ctx)); err != nil {
		return err
	}
	end = end.Truncate(q.Step) // as Grafana does
	l := &load{from: end.Add(-time.Duration(f.Days)*dayLength).UnixMilli() + 1, to: end.UnixMilli()}
	q.Range = min(q.Range, time.Duration(f.Days-1)*dayLength)
	cold, _, err := p.measureQuery(ctx, client, l, &q, 0)
	reads, err2 := sumMetrics(ctx, p.target.History.MetricsURL, []string{"varve_range_cache_fetches_total"})
	bytes, err3 := sumMetrics(ctx, p.target.History.MetricsURL, []string{"varve_range_cache_fetched_bytes_total"})
	if err := errors.Join(err, err2, err3); err != nil {
		return err
	}
	var latencies, cpu []float64
	for range 3 {
		resp, used, err := p.measureQuery(ctx, client, l, &q, 0)
		if err != nil {
			return err
		}
		latencies, cpu = append(latencies, resp.Latency.Seconds()), append(cpu, used.Seconds())
	}
	_, err = fmt.Fprintf(stdout, "| %s | %.2f | %.0f | %.0f | %.2f | %.2f | %d |\n",
		q.Name, cold.Latency.Seconds(), reads, bytes/1e6, median(latencies), median(cpu), cold.Rows)
	return err
}
