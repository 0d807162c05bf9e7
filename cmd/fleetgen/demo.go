package main

import (
	"context"
	"errors"
	"log/slog"
	"math"
	"sync"
	"time"

	"github.com/varvedb/varve/benchmarks/demo"
	"github.com/varvedb/varve/benchmarks/fleet"
	"github.com/varvedb/varve/cmd/fleetgen/model"
	"github.com/varvedb/varve/pkg/bucket"
)

type demoCommand struct {
	Part   string `arg:"" enum:"past,live" help:"What to generate: the weeks up to the start (past), or the time since (live)."`
	Start  int64  `required:"" placeholder:"SECONDS" help:"Unix time at which the demo starts."`
	Bucket string `type:"path" placeholder:"DIR" help:"Bucket directory that receives the past as blocks."`
	URL    string `default:"http://127.0.0.1:9433" help:"Server that receives the live samples, along with its own metrics."`
}

// Run generates one part of the demo. The live part continues until ctx is canceled.
func (c *demoCommand) Run(ctx context.Context) error {
	scenario := demo.Scenario{Start: time.Unix(c.Start, 0)}
	if c.Part == "live" {
		return c.live(ctx, scenario)
	}
	if c.Bucket == "" {
		return errors.New("--bucket is required")
	}
	bkt, err := bucket.OpenDir(c.Bucket)
	if err != nil {
		return err
	}
	return demo.Write(ctx, bkt, "anonymous", scenario.Periods(), model.Recorder(bkt, "anonymous"))
}

func (c *demoCommand) live(ctx context.Context, scenario demo.Scenario) error {
	f, err := fleet.New(scenario.Config())
	if err = errors.Join(err, checkURL(c.URL, false)); err != nil {
		return err
	}
	l := &load{
		cmd:   &loadCommand{URL: c.URL + "/api/v1/write", Concurrency: 1, SamplesPerSend: 2000},
		fleet: f, from: scenario.Start.UnixMilli(), to: math.MaxInt64,
	}
	if err := l.connect(); err != nil {
		return err
	}
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() { l.run(ctx) })
	for tick := time.Tick(15 * time.Second); ; {
		if err := demo.Monitor(ctx, c.URL, time.Now()); err != nil && ctx.Err() == nil {
			slog.Warn("failed to scrape Varve", "err", err)
		}
		select {
		case <-tick:
		case <-ctx.Done():
			return nil
		}
	}
}
