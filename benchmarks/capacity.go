package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"net/http"
	"net/url"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/tenant"
)

type capacityFlags struct {
	Target string            `name:"target" default:"benchmarks/targets/varve.yaml" help:"Varve target file."`
	Bin    map[string]string `name:"bin" help:"Override a target's binary: name=path."`
	Days   int               `name:"days" default:"365" help:"Days in the report."`
	GPUs   int               `name:"gpus" default:"1000" help:"GPUs, rounded down to a multiple of 8."`
	Dir    string            `name:"dir" required:"" help:"Data directory. Existing data is reused."`
}

// capacityReport measures a report over a synthetic ledger. Only its hourly aggregates are stored, which is what a
// report reads of a real one, and what remains after raw samples expire.
func capacityReport(ctx context.Context, f capacityFlags, stdout, stderr io.Writer) (err error) {
	if f.Dir, err = filepath.Abs(f.Dir); err != nil {
		return err
	}
	end := time.Now().UTC().Truncate(dayLength)
	start, dir := end.Add(-time.Duration(f.Days)*dayLength), filepath.Join(f.Dir, "data", "bucket")
	server := yearFlags{Target: f.Target, Bin: f.Bin, Dir: f.Dir}
	if err := fillLedger(ctx, dir, f.GPUs/8, start, end); err != nil {
		return err
	}
	p, err := startInDir(ctx, server, "--compactor.wait-period=1s")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, p.stop(time.Minute)) }()
	fmt.Fprintln(stderr, "waiting for monthly compaction")
	if _, err := p.waitIdle(ctx, historyFlags{IdlePeriod: 15 * time.Second, SettleTimeout: 30 * time.Minute}); err != nil {
		return err
	}
	fmt.Fprintf(stdout, "| time zone | run | seconds | CPU s |\n| --- | --- | ---: | ---: |\n")
	for _, zone := range []string{"UTC", "America/New_York", "Asia/Kolkata"} {
		if err := p.restart(ctx); err != nil {
			return err
		}
		for _, run := range []string{"cold", "warm", "warm"} {
			params := url.Values{"start": {start.Format(time.RFC3339)}, "end": {end.Format(time.RFC3339)}, "timezone": {zone}}
			before, cpuErr := p.cpu()
			began := time.Now()
			hours, err := reportedHours(ctx, p.target.QueryURL+"/api/v1/capacity?price=2&"+params.Encode())
			// A zone that is half an hour off widens the range, to hours that can only be estimated.
			if want := float64(f.GPUs / 8 * 8 * 24 * f.Days); err != nil || math.Abs(hours-want) > float64(f.GPUs) {
				return errors.Join(err, fmt.Errorf("report has %g GPU-hours, want %g", hours, want))
			}
			after, err := p.cpu()
			if err = errors.Join(cpuErr, err); err != nil {
				return err
			}
			fmt.Fprintf(stdout, "| %s | %s | %.2f | %.2f |\n",
				zone, run, time.Since(began).Seconds(), (after - before).Seconds())
		}
	}
	return nil
}

func reportedHours(ctx context.Context, target string) (float64, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, target, nil)
	if err != nil {
		return 0, err
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return 0, err
	}
	defer resp.Body.Close()
	var report struct {
		Error string
		Data  struct{ Summary []struct{ Value float64 } }
	}
	if err := json.NewDecoder(resp.Body).Decode(&report); err != nil || len(report.Data.Summary) == 0 {
		return 0, errors.Join(err, fmt.Errorf("%s: %s", resp.Status, report.Error))
	}
	return report.Data.Summary[0].Value, nil
}

func fillLedger(ctx context.Context, dir string, nodes int, start, end time.Time) error {
	bkt, err := bucket.OpenDir(dir)
	if err != nil {
		return err
	}
	existing, err := catalog.List(ctx, bkt, tenant.Default, nil)
	for day := start; err == nil && day.Before(end); day = day.Add(dayLength) {
		tr := block.TimeRange{From: day.UnixMilli(), To: day.Add(dayLength).UnixMilli()}
		if len(block.Overlapping(existing, tr.From, tr.To)) > 0 {
			continue
		}
		err = writeDownsampled(ctx, bkt, tr, ledgerDay(nodes, tr))
	}
	return err
}

// ledgerDay simulates a day of the ledger. Each node runs a new job every 12 hours, for one of 20 teams. A fifth of the
// nodes are free, and a GPU fails once in 1,000 days.
func ledgerDay(nodes int, tr block.TimeRange) (set []memSeries) {
	index, hour := map[string]int{}, time.Hour.Milliseconds()
	for t := tr.From + hour/2; t < tr.To; t += hour {
		add := func(metric string, v float64, pairs ...string) {
			key := metric + strings.Join(pairs, ",")
			i, ok := index[key]
			if !ok {
				ls := labels.FromStrings(append(slices.Clip(pairs), model.MetricNameLabel, "varve:ledger_"+metric)...)
				i, index[key], set = len(set), len(set), append(set, memSeries{Labels: ls.WithoutEmpty()})
			}
			if s := &set[i]; len(s.Times) > 0 && s.Times[len(s.Times)-1] == t {
				s.Values[len(s.Values)-1] += v
			} else {
				s.Times, s.Values = append(s.Times, t), append(s.Values, v)
			}
		}
		add("recorded_seconds", 3600)
		for node := range nodes {
			job := (t/hour + int64(node)) / 12
			perJob, perHour := rand.New(rand.NewPCG(uint64(node), uint64(job))), rand.New(rand.NewPCG(uint64(t), uint64(node)))
			team, workload, free := fmt.Sprint("team-", perJob.IntN(20)), fmt.Sprint("job-", node, "-", job), perJob.IntN(5) == 0
			rack := []string{"rack", fmt.Sprint("r", node/9)}
			for gpu := range 8 {
				common := []string{"cluster", fmt.Sprint("c", node%3), "model", fmt.Sprint("model-", node%2)}
				id := slices.Concat(rack, []string{
					"node", fmt.Sprint("n", node), "gpu", fmt.Sprint(gpu), "uuid", fmt.Sprint("gpu-", node, "-", gpu),
				})
				idle := float64(60 * perHour.IntN(10))
				states, owner := map[string]float64{"busy": 3600 - idle, "idle": idle}, []string{"team", team}
				if perHour.IntN(24_000) == 0 {
					states = map[string]float64{"unhealthy": 3600}
					add("gpu_failures", 1, slices.Concat(common, id, []string{"reason", "xid 79"})...)
				} else if free {
					states, owner = map[string]float64{"free": 3600}, nil
				}
				for state, seconds := range states {
					pairs := slices.Concat(common, []string{"state", state})
					add("rack_seconds", seconds, slices.Concat(pairs, rack)...)
					pairs = append(pairs, owner...)
					add("team_seconds", seconds, pairs...)
					add("team_joules", seconds*float64(300+perHour.IntN(300)), pairs...)
					if owner != nil {
						pairs = append(pairs, "workload", workload)
						add("workload_seconds", seconds, pairs...)
					}
					add("gpu_seconds", seconds, append(pairs, id...)...)
				}
			}
		}
	}
	return set
}
