package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"time"

	"github.com/varvedb/varve/benchmarks/fleet"
	"github.com/varvedb/varve/pkg/tenant"
)

type rulesCommand struct {
	GPUs        int           `name:"gpus" default:"10000" help:"GPUs, rounded up to a multiple of 80."`
	Evaluations int           `default:"3" help:"Evaluations to measure."`
	Interval    time.Duration `default:"1m" help:"Time between evaluations. Results are converted to one evaluation a minute."`
}

// The samples are written in advance, so that the measured period contains nothing but evaluations. The history covers
// the longest range of a rule, and the run must end within the future.
const rulesHistory, rulesFuture = 25 * time.Minute, 20 * time.Minute

// rulesClusters is the number of clusters, which are copies of one.
const rulesClusters = 10

// Run measures the CPU time of the GPU model and its alerts.
func (c *rulesCommand) Run(ctx context.Context, targets []*target, stdout io.Writer) error {
	if err := requireKinds(targets, varveKind); err != nil {
		return err
	}
	results := newTable("Store", "GPUs", "CPU per evaluation, s", "Cores at 1m", "Peak RSS, MB", "Series per GPU",
		"Active alerts", "Missed evaluations")
	defer func() { results.write(stdout) }()
	for _, t := range targets {
		if err := withTempDir(func(dir string) error { return c.measure(ctx, t, dir, &results) }); err != nil {
			return fmt.Errorf("%s: %w", t.name, err)
		}
	}
	return nil
}

func (c *rulesCommand) clusterNodes() int {
	const step = gpusPerNode * rulesClusters
	return (c.GPUs + step - 1) / step
}

// start starts Varve in dir, writes samples up to end, and only then lets the ruler begin.
func (c *rulesCommand) start(ctx context.Context, t *target, dir string, end time.Time) (*store, error) {
	rulesDir := filepath.Join(dir, "rules", tenant.Default)
	if err := os.MkdirAll(rulesDir, 0o777); err != nil {
		return nil, err
	}
	// The ruler does not poll for tenants, so it neither evaluates during the writes nor backfills the history.
	s, err := startStore(ctx, t, dir, "--gpu.model", "--rules.dir={{dir}}/rules", "--rules.poll-interval=1h",
		"--limits.creation-grace-period=1h", fmt.Sprint("--rules.evaluation-interval=", c.Interval))
	if err != nil {
		return nil, err
	}
	if err = c.writeFleet(ctx, s, end); err == nil {
		err = os.WriteFile(filepath.Join(rulesDir, "none.yml"), nil, 0o666) // This makes the tenant known.
	}
	if err != nil {
		s.kill()
	}
	return s, err
}

// measure adds one row.
func (c *rulesCommand) measure(ctx context.Context, t *target, dir string, results *table) error {
	end := time.Now().Add(rulesFuture)
	ctx, cancel := context.WithDeadlineCause(ctx, end, errors.New("the samples have run out"))
	defer cancel()
	s, err := c.start(ctx, t, dir, end)
	if err != nil {
		return err
	}
	defer s.kill()
	first, err := awaitEvaluations(ctx, s, 1) // The first one creates the series.
	if err != nil {
		return err
	}
	var last float64
	u, err := s.during(func() (err error) {
		last, err = awaitEvaluations(ctx, s, first+float64(c.Evaluations))
		return err
	})
	if err != nil {
		return err
	}
	gpus := gpusPerNode * rulesClusters * c.clusterNodes()
	recorded, alerts, err := checkModel(ctx, s, gpus)
	if err != nil {
		return err
	}
	missed, _ := s.metric(ctx, "varve_ruler_missed_evaluations_total") // Their catch-up counts as CPU time.
	cpu := u.cpu.Seconds() / (last - first)
	results.add(s.name, gpus, cpu, cpu/60, megabytes(u.peakRSS), recorded/float64(gpus), int(alerts), int(missed))
	return nil
}

// writeFleet sends the default fields of dcgm-exporter under the GPU Operator, up to the given time.
func (c *rulesCommand) writeFleet(ctx context.Context, s *store, end time.Time) error {
	cfg := fleet.DefaultConfig()
	cfg.Nodes = c.clusterNodes()
	cfg.Convention = fleet.Operator
	cfg.ScrapeInterval = scrapeInterval
	cfg.Cooling = false
	cfg.Training = false
	cfg.VLLM = false
	set, err := scrape(cfg, 0, end.Add(-rulesFuture-rulesHistory).UnixMilli(), end.UnixMilli())
	if err != nil {
		return err
	}
	set = withLabel(set, fleet.ReplicaLabel, "")
	for i := range rulesClusters {
		if err := s.writeSeries(ctx, withLabel(cloneSeries(set, i), "cluster", fmt.Sprint("c", i))); err != nil {
			return err
		}
	}
	return nil
}

// awaitEvaluations waits until n evaluations have finished, and returns the number that have.
func awaitEvaluations(ctx context.Context, s *store, n float64) (count float64, err error) {
	err = poll(ctx, time.Second, func() (bool, error) {
		if count, err = s.metric(ctx, "varve_ruler_evaluations_total"); errors.Is(err, errNoMetric) {
			return false, nil
		}
		return count >= n, err
	})
	return count, err
}

// checkModel verifies that the rules have worked, and returns the number of recorded series and of active alerts.
func checkModel(ctx context.Context, s *store, wantGPUs int) (recorded, alerts float64, err error) {
	failures, err := s.metric(ctx, "varve_ruler_rule_failures_total")
	count := func(selector string) float64 {
		n, countErr := s.value(ctx, "count("+selector+")", time.Now().UnixMilli())
		err = errors.Join(err, countErr)
		return n
	}
	gpus, workloads := count("varve:gpu_temperature_celsius"), count("varve:gpu_workload_power_watts")
	recorded, alerts = count(`{__name__=~"varve:.+"}`), count("ALERTS")
	allocated := count(checkedMetric + `{exported_pod!=""}`) // A tiny fleet may have no job.
	lacksWorkloads := workloads == 0 && allocated > 0
	if err == nil && (failures > 0 || lacksWorkloads || !within(gpus, float64(wantGPUs), 0.05)) { // A few have failed.
		err = fmt.Errorf("%.0f failures, %.0f GPUs and %.0f workload series recorded\n%s",
			failures, gpus, workloads, s.processes[len(s.processes)-1].tail())
	}
	return recorded, alerts, err
}
