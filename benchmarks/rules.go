package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"
)

type rulesCommand struct {
	GPUs     int           `name:"gpus" default:"10000" help:"Fleet size."`
	Duration time.Duration `default:"20m" help:"How long to measure, after a warm-up of five intervals."`
	Interval time.Duration `default:"1m" help:"Time between evaluations. The fleet is scraped twice as often."`
}

// Run measures a fleet that reports in real time, with the GPU model and without it. The difference is its cost.
func (c *rulesCommand) Run(ctx context.Context, targets []*target, stdout io.Writer) error {
	if err := requireKinds(targets, varveKind); err != nil {
		return err
	}
	results := newTable("Store", "GPUs", "Model", "Cores", "Peak RSS, MB", "Missed evaluations")
	defer func() { results.write(stdout) }()
	for _, t := range targets {
		for _, model := range []bool{true, false} {
			args := []string{fmt.Sprint("--gpu.model=", model), fmt.Sprint("--rules.evaluation-interval=", c.Interval),
				fmt.Sprint("--rules.query-offset=", c.Interval), fmt.Sprint("--rules.poll-interval=", c.Interval/2)}
			if err := withStore(ctx, t, args, func(s *store) error { return c.measure(ctx, s, model, &results) }); err != nil {
				return fmt.Errorf("%s: %w", t.name, err)
			}
		}
	}
	return nil
}

// measure adds one row.
func (c *rulesCommand) measure(ctx context.Context, s *store, model bool, results *table) error {
	warmUp := 5 * c.Interval
	flags := loadFlags{
		Profile: "default-25", Duration: warmUp + c.Duration, Interval: c.Interval / 2, Batch: 2000, Senders: 4,
	}
	l, err := newLoad(flags, c.GPUs, time.Now())
	if err != nil {
		return err
	}
	l.start = time.Now().UnixMilli()
	stream := l.newStream(s.endpoint)
	if err := stream.sendLive(ctx, warmUp); err != nil {
		return err
	}
	u, err := s.during(func() error { return stream.sendLive(ctx, l.Duration) })
	if err == nil && model {
		err = checkModel(ctx, s, l.gpus())
	}
	if err != nil {
		return err
	}
	missed, _ := s.metric(ctx, "varve_ruler_missed_evaluations_total") // It is absent while there are none.
	results.add(s.name, l.gpus(), model, u.cpu.Seconds()/c.Duration.Seconds(), megabytes(u.peakRSS), int(missed))
	return nil
}

// sendLive sends each round once it is over, until the load is d old.
func (s *stream) sendLive(ctx context.Context, d time.Duration) error {
	return poll(ctx, s.Interval/30, func() (bool, error) {
		age := time.Since(time.UnixMilli(s.start))
		return age >= d, s.sendUntil(ctx, int(age/s.Interval))
	})
}

// checkModel verifies that the rules have worked.
func checkModel(ctx context.Context, s *store, wantGPUs int) error {
	failures, err := s.metric(ctx, "varve_ruler_rule_failures_total")
	gpus, queryErr := s.value(ctx, "count(count by (uuid) (varve:gpu_workload_power_watts))", time.Now().UnixMilli())
	if err = errors.Join(err, queryErr); err == nil && (failures > 0 || int(gpus) != wantGPUs) {
		err = fmt.Errorf("%.0f failures, and %.0f GPUs with workloads\n%s", failures, gpus, s.processes[0].tail())
	}
	return err
}
