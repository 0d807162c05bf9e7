package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"
)

type rulesCommand struct {
	GPUs     int           `name:"gpus" default:"10000" help:"Fleet size of each tenant."`
	Tenants  int           `default:"1" help:"Number of tenants."`
	HA       bool          `name:"ha" help:"Send every series from both servers of an HA pair."`
	Model    []bool        `default:"true,false" help:"Whether the GPU model is on, for each run."`
	WarmUp   time.Duration `default:"5m" help:"How long to send before measuring."`
	Duration time.Duration `default:"20m" help:"How long to measure."`
	Interval time.Duration `default:"1m" help:"Time between evaluations. The fleet is scraped twice as often."`

	Offset time.Duration `default:"1m" help:"Query offset of the rules. Samples that are sent later cause corrections."`

	CrashEvery time.Duration `help:"Let a node crash this often, and check that the ledger is corrected."`
}

// Validate is called by the flag parser.
func (c *rulesCommand) Validate() error {
	if c.Duration <= 0 {
		return errors.New("--duration must be positive")
	}
	if c.WarmUp < 0 || c.Offset < 0 || c.CrashEvery < 0 {
		return errors.New("--warm-up, --offset and --crash-every must not be negative")
	}
	return nil
}

// Run measures fleets that report in real time, with the GPU model and without it. The difference is its cost.
func (c *rulesCommand) Run(ctx context.Context, targets []*target, stdout io.Writer) error {
	if err := requireKinds(targets, varveKind); err != nil {
		return err
	}
	results := newTable("Store", "Tenants", "GPUs", "Model", "Cores", "Busiest ruler", "Peak RSS, MB",
		"Peak anonymous memory, MB", "Missed steps", "Mean step, s", "Ingesters' anonymous memory, MB",
		"Ingesters' live heap, MB")
	defer func() { results.write(stdout) }()
	for _, t := range targets {
		for _, model := range c.Model {
			args := []string{fmt.Sprint("--gpu.model=", model), fmt.Sprint("--rules.evaluation-interval=", c.Interval),
				fmt.Sprint("--rules.query-offset=", c.Offset),
				fmt.Sprint("--rules.poll-interval=", min(c.Interval/2, 10*time.Second))}
			if err := withStore(ctx, t, args, func(s *store) error { return c.measure(ctx, s, model, &results) }); err != nil {
				return fmt.Errorf("%s: %w", t.name, err)
			}
		}
	}
	return nil
}

// measure sends the fleet to s in real time, and adds what s uses after the warm-up to results.
func (c *rulesCommand) measure(ctx context.Context, s *store, model bool, results *table) error {
	flags := loadFlags{
		Profile: "default-25", HA: c.HA, Duration: c.WarmUp + c.Duration, Interval: c.Interval / 2, Batch: 2000, Senders: 4,
		Tenants: c.Tenants,
	}
	l, err := newLoad(flags, c.GPUs, time.Now())
	if err != nil {
		return err
	}
	// newLoad returns whole nodes in the past. This load is live, and may be smaller than a node.
	l.start = time.Now().UnixMilli()
	l.nodeSize = min(c.GPUs, gpusPerNode)
	l.crashEvery = c.CrashEvery
	stream := l.newStream(s.endpoint)
	if err := stream.sendLive(ctx, c.WarmUp); err != nil {
		return err
	}
	warmUpSteps, warmUpSeconds := s.evaluations(ctx)
	start := time.Now()
	// sendLive counts from the start of the load. l.Duration includes the warm-up, so this takes c.Duration.
	u, err := s.during(func() error { return stream.sendLive(ctx, l.Duration) })
	elapsed := time.Since(start).Seconds()
	if err != nil {
		return err
	}

	var busiest time.Duration
	for i, p := range s.processes {
		runsRuler := len(s.processes) == 1 || strings.HasPrefix(p.name, "ruler") // A sole process runs all roles.
		if runsRuler {
			busiest = max(busiest, u.byProcess[i].cpu)
		}
	}
	missed, _ := s.metric(ctx, "varve_ruler_missed_evaluations_total") // It is absent while there are none.
	steps, seconds := s.evaluations(ctx)
	meanStep := "none"
	if steps > warmUpSteps {
		meanStep = formatNumber((seconds - warmUpSeconds) / (steps - warmUpSteps))
	}
	var anonymous, liveHeap int64
	for _, p := range s.ingesters() {
		f, err := p.footprint(ctx)
		if err != nil {
			return err
		}
		anonymous += f.anonymous
		liveHeap += f.liveHeap
	}
	results.add(s.name, c.Tenants, l.gpus(), model, u.cpu.Seconds()/elapsed, busiest.Seconds()/elapsed,
		megabytes(u.peakRSS), megabytes(s.memory.peak()), int(missed), meanStep, megabytes(anonymous), megabytes(liveHeap))
	if !model {
		return nil
	}
	last := time.Now().Add(-c.Offset)
	return errors.Join(checkModel(ctx, s, stream, last), checkCrashes(ctx, stream, last, c.Interval))
}

// evaluations returns how many steps the rulers have completed, and their total wall time.
func (s *store) evaluations(ctx context.Context) (steps, seconds float64) {
	// The metrics are absent before the first step.
	steps, _ = s.metric(ctx, "varve_ruler_evaluations_total")
	seconds, _ = s.metric(ctx, "varve_ruler_evaluation_seconds_total")
	return steps, seconds
}

// sendLive sends each round once it is over, until the load is d old.
// A round is one scrape of the whole fleet.
func (s *stream) sendLive(ctx context.Context, d time.Duration) error {
	return poll(ctx, s.Interval/30, func() (bool, error) {
		age := time.Since(time.UnixMilli(s.start))
		if err := s.sendUntil(ctx, int(age/s.Interval)); err != nil {
			return false, err
		}
		return age >= d, nil
	})
}

// checkModel verifies that the rules have worked up to the given time.
func checkModel(ctx context.Context, s *store, stream *stream, at time.Time) error {
	failures, err := s.metric(ctx, "varve_ruler_rule_failures_total")
	if err != nil {
		return err
	}
	for _, e := range stream.endpoints {
		// When its pod changes, a GPU of an HA pair can be absent for one step; see docs/design/deduplication.md.
		const expr = "count(count by (uuid) (count_over_time(varve:gpu_workload_power_watts[2m])))"
		gpus, err := e.value(ctx, expr, at.UnixMilli())
		if err != nil {
			return err
		}
		crashed := stream.crashesBefore(at) * stream.nodeSize // The last of them may still count.
		if failures > 0 || int(gpus) > stream.gpus() || int(gpus) < stream.gpus()-crashed {
			return fmt.Errorf("%.0f failures, and %.0f GPUs with workloads\n%s", failures, gpus, s.processes[0].tail())
		}
	}
	return nil
}
