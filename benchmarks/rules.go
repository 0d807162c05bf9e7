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
	Offset   time.Duration `default:"1m" help:"Query offset of the rules. Samples that are sent later cause corrections."`
}

// Run measures fleets that report in real time, with the GPU model and without it. The difference is its cost.
func (c *rulesCommand) Run(ctx context.Context, targets []*target, stdout io.Writer) error {
	if err := requireKinds(targets, varveKind); err != nil {
		return err
	}
	if c.Tenants < 1 {
		return errors.New("--tenants must be positive")
	}
	results := newTable("Store", "Tenants", "GPUs", "Model", "Cores", "Busiest ruler", "Peak RSS, MB", "Missed steps")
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

// measure adds one row.
func (c *rulesCommand) measure(ctx context.Context, s *store, model bool, results *table) error {
	flags := loadFlags{
		Profile: "default-25", HA: c.HA, Duration: c.WarmUp + c.Duration, Interval: c.Interval / 2, Batch: 2000, Senders: 4,
	}
	l, err := newLoad(flags, c.GPUs, time.Now())
	if err != nil {
		return err
	}
	l.start, l.nodeSize = time.Now().UnixMilli(), min(c.GPUs, gpusPerNode)
	streams := []*stream{l.newStream(s.endpoint)}
	for i := 1; i < c.Tenants; i++ {
		streams = append(streams, l.newStream(s.as(fmt.Sprint("tenant-", i))))
	}
	if err := l.sendLive(ctx, streams, c.WarmUp); err != nil {
		return err
	}
	start := time.Now()
	u, err := s.during(func() error { return l.sendLive(ctx, streams, l.Duration) })
	elapsed := time.Since(start).Seconds()
	if err == nil && model {
		err = checkModel(ctx, s, streams, time.Now().Add(-c.Offset))
	}
	if err != nil {
		return err
	}
	var busiest time.Duration
	for i, p := range s.processes {
		if len(s.processes) == 1 || strings.HasPrefix(p.name, "ruler") {
			busiest = max(busiest, u.byProcess[i].cpu)
		}
	}
	missed, _ := s.metric(ctx, "varve_ruler_missed_evaluations_total") // It is absent while there are none.
	results.add(s.name, c.Tenants, l.gpus(), model, u.cpu.Seconds()/elapsed, busiest.Seconds()/elapsed,
		megabytes(u.peakRSS), int(missed))
	return nil
}

// sendLive sends each round once it is over, until the load is d old.
func (l *load) sendLive(ctx context.Context, streams []*stream, d time.Duration) error {
	return poll(ctx, l.Interval/30, func() (bool, error) {
		age := time.Since(time.UnixMilli(l.start))
		for _, s := range streams {
			if err := s.sendUntil(ctx, int(age/l.Interval)); err != nil {
				return false, err
			}
		}
		return age >= d, nil
	})
}

// checkModel verifies that the rules have worked up to the given time.
func checkModel(ctx context.Context, s *store, streams []*stream, at time.Time) error {
	failures, err := s.metric(ctx, "varve_ruler_rule_failures_total")
	if err != nil {
		return err
	}
	for _, stream := range streams {
		const expr = "count(count by (uuid) (varve:gpu_workload_power_watts))"
		gpus, err := stream.endpoint.value(ctx, expr, at.UnixMilli())
		if err != nil {
			return err
		}
		if failures > 0 || int(gpus) != stream.gpus() {
			return fmt.Errorf("%.0f failures, and %.0f GPUs with workloads\n%s", failures, gpus, s.processes[0].tail())
		}
	}
	return nil
}
