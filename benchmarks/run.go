package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/remotewrite"
)

type runCommand struct {
	GPUs          int           `name:"gpus" default:"4000" help:"Fleet size of each tenant."`
	Load          loadFlags     `embed:""`
	Repeat        int           `default:"1" help:"Runs per store, in alternating order."`
	WriteOnly     time.Duration `default:"1h" help:"Time range of the samples that are sent before any query."`
	Settle        time.Duration `default:"3s" help:"Pause after writes and restarts. Its CPU time counts toward them."`
	VisibleWithin time.Duration `default:"30s" help:"Maximum time for samples to become queryable."`

	Protocol remotewrite.Protocol `enum:"1,2" default:"1" help:"Major version of remote write: ${enum}."`

	Sets     []string      `default:"recent" help:"Query sets: files, or the names of those in benchmarks/queries."`
	QueryAge time.Duration `help:"How long before the newest sample the measured queries end."`
	Meter    meter         `embed:""`
	Refresh  time.Duration `default:"5m" help:"After --write-only, run the queries once for this much of the samples' time range."`

	Restart bool `default:"true" negatable:"" help:"Restart the store after SIGKILL, and later after SIGTERM."`

	Flood         bool          `help:"Measure a quiet tenant while another floods the store."`
	FloodDuration time.Duration `default:"10s" help:"How long to measure each flood."`
}

// A TSDB head holds the most samples just before its first block is due, when it spans 1.5 block durations. Both times
// are offsets into the load, which newLoad starts at a block boundary.
const (
	blockDue = ingesterBlockDuration * 3 / 2
	fullHead = blockDue - 2*time.Minute
)

// Validate is called by the flag parser.
func (c *runCommand) Validate() error {
	if c.Repeat < 1 {
		return errors.New("--repeat must be positive")
	}
	if c.WriteOnly <= 0 || c.WriteOnly > fullHead {
		return fmt.Errorf("--write-only must be positive and at most %s", fullHead)
	}
	if c.QueryAge < 0 || c.QueryAge >= min(c.WriteOnly, c.Load.Duration) {
		return errors.New("--query-age must not be negative, and must be less than --write-only and --duration")
	}
	if c.Refresh <= 0 {
		return errors.New("--refresh must be positive")
	}
	if c.FloodDuration <= 0 {
		return errors.New("--flood-duration must be positive")
	}
	if c.Settle < 0 {
		return errors.New("--settle must not be negative")
	}
	return c.Meter.validate()
}

// Run measures each store on the same load, in a new directory for each repetition.
func (c *runCommand) Run(ctx context.Context, targets []*target, stdout io.Writer) error {
	if c.Load.Tenants > 1 { // Other stores ignore the tenant header.
		if err := requireKinds(targets, varveKind); err != nil {
			return fmt.Errorf("--tenants: %w", err)
		}
	}

	const anyName = ""
	queries, err := readQueries(c.Sets, anyName)
	if err != nil {
		return err
	}
	l, err := newLoad(c.Load, c.GPUs, time.Now())
	if err != nil {
		return fmt.Errorf("generate load: %w", err)
	}

	report := newRunReport(l, c.Protocol, targets)
	defer report.write(stdout) // A large run takes long, so keep what it has measured before a failure.
	for i := range c.Repeat * len(targets) {
		report.repetition = i / len(targets)
		// Each repetition starts with the next store, so that a drift in the machine's speed favors none.
		t := targets[(i+report.repetition)%len(targets)]
		slog.Info("measuring", "store", t.name, "repetition", 1+report.repetition)
		err := withStore(ctx, t, nil, func(s *store) error {
			s.protocol = c.Protocol
			r := runner{runCommand: c, store: s, stream: l.newStream(s.endpoint), queries: queries, report: report}
			return r.run(ctx)
		})
		if err != nil {
			return fmt.Errorf("%s: %w", t.name, err)
		}
	}
	return nil
}

// runner takes one store through a load.
type runner struct {
	*runCommand
	store   *store
	stream  *stream
	queries []query
	report  *runReport

	lost     int           // samples of checkedMetric, in restarts
	peakRSS  int64         // of the processes before the last restart, in bytes
	panels   attempts      // while writes were running
	writeCPU time.Duration // of measureWrites
	roundCPU time.Duration // of a round in measureWrites
	queryCPU time.Duration // of each query once, in measureQueries
	startCPU time.Duration // of the last restart
	downtime time.Duration // of the last restart
}

func (r *runner) run(ctx context.Context) error {
	steps := []func(context.Context) error{r.measureWrites, r.checkStored, r.measureQueries}
	if r.Restart {
		steps = append(steps, r.restartAfterKill)
	}
	if r.Load.Duration > r.WriteOnly {
		steps = append(steps, r.runSteadily, r.checkStored)
	}
	for _, step := range steps {
		if err := step(ctx); err != nil {
			return err
		}
	}
	if r.Flood { // Floods leave other data on the disk.
		return r.measureFloods(ctx)
	}
	return r.finish()
}

func (r *runner) record(title string, value float64) {
	slog.Info("measured", "store", r.store.name, "figure", title, "value", formatNumber(value))
	r.report.add(r.store.target, title, value)
}

// measureWrites creates the series and sends the first samples. Nothing is queried, so all CPU time is due to writes.
func (r *runner) measureWrites(ctx context.Context) error {
	// A round is one scrape of all series. write sends the rounds before end, so write(1) creates the series.
	var sending time.Duration // in the last write
	write := func(end int) func() error {
		return func() error {
			start := time.Now()
			r.stream.scraping = 0
			if err := r.stream.sendUntil(ctx, end); err != nil {
				return err
			}
			sending = time.Since(start) - r.stream.scraping
			return loop.Sleep(ctx, r.Settle)
		}
	}
	creation, err := r.store.during(write(1))
	if err != nil {
		return fmt.Errorf("create series: %w", err)
	}
	series := float64(r.stream.series())
	r.record("New series per second", series/sending.Seconds())

	rounds := r.stream.rounds(min(r.WriteOnly, r.Load.Duration))
	u, err := r.store.during(write(1 + rounds))
	if err != nil {
		return err
	}
	r.record("Samples per second", series*float64(rounds)/sending.Seconds())
	r.roundCPU = u.cpu / time.Duration(rounds)
	r.writeCPU = creation.cpu + u.cpu
	r.record("CPU of the writes, s", r.writeCPU.Seconds())
	r.record("CPU per sample, µs", 1e6*u.cpu.Seconds()/series/float64(rounds))
	r.record("CPU per new series, µs", 1e6*creation.cpu.Seconds()/series)
	r.record("Peak RSS during the writes, B per active series", float64(u.peakRSS)/series)
	r.recordMemory("Anonymous memory after the writes", r.store.memory.current())
	r.recordMemory("Peak anonymous memory during the writes", r.store.memory.peak())
	r.record("Slowest write before queries, ms", milliseconds(quantile(r.stream.writes.latencies, 1)))
	r.recordBusiest("writes", u)
	return nil
}

func (r *runner) recordMemory(title string, bytes int64) {
	r.record(title+", MB", megabytes(bytes))
	r.record(title+", B per active series", float64(bytes)/float64(r.stream.series()))
}

// recordBusiest records the most that one of several processes with the same role has used.
func (r *runner) recordBusiest(activity string, u usage) {
	for _, spec := range r.store.Processes {
		var busiest processUsage
		for i, p := range r.store.processes {
			if p.spec.Name == spec.Name {
				busiest.cpu = max(busiest.cpu, u.byProcess[i].cpu)
				busiest.peakRSS = max(busiest.peakRSS, u.byProcess[i].peakRSS)
			}
		}
		if spec.Replicas > 1 {
			r.record(fmt.Sprintf("Busiest %s, CPU s for %s", spec.Name, activity), busiest.cpu.Seconds())
			r.record(fmt.Sprintf("Busiest %s, peak RSS after %s, MB", spec.Name, activity), megabytes(busiest.peakRSS))
		}
	}
}

// checkStored waits until the store returns as many samples of checkedMetric as it has acknowledged, less those that
// restarts have lost.
func (r *runner) checkStored(ctx context.Context) error {
	deadline := time.Now().Add(r.VisibleWithin)
	return poll(ctx, 200*time.Millisecond, func() (bool, error) {
		missing, err := r.stream.missing(ctx)
		if err != nil {
			return false, err
		}
		if missing == r.lost {
			return true, nil
		}
		if time.Now().After(deadline) {
			return false, fmt.Errorf("the store lacks %d acknowledged samples of %s", missing-r.lost, checkedMetric)
		}
		return false, nil
	})
}

// measureQueries runs one query at a time, while nothing is written. Dashboards repeat them, so the caches are warm.
func (r *runner) measureQueries(ctx context.Context) error {
	d := r.stream.dashboard(r.stream.round - r.stream.rounds(r.QueryAge))
	r.refresh(ctx, d)
	r.panels = attempts{} // That refresh only warmed the caches.

	var total cost
	u, err := r.store.during(func() error {
		for _, q := range r.queries {
			c, body, err := r.Meter.measure(ctx, r.store, q.bind(d))
			if err != nil {
				return fmt.Errorf("query %q: %w", q.Name, err)
			}
			if err := r.report.check(r.store.target, q, body); err != nil {
				return fmt.Errorf("query %q: %w", q.Name, err)
			}
			r.record("Query CPU, ms: "+q.Name, milliseconds(c.cpu))
			total.add(c)
		}
		return nil
	})
	if err != nil {
		return err
	}
	r.queryCPU = total.cpu
	r.record("All queries, CPU ms", milliseconds(total.cpu))
	r.record("All queries, wall ms", milliseconds(total.wall))
	r.recordBusiest("queries", u)
	return nil
}

// restartAfterKill kills the store right after it has acknowledged another round.
func (r *runner) restartAfterKill(ctx context.Context) error {
	if err := r.stream.sendUntil(ctx, r.stream.round+1); err != nil {
		return err
	}
	if err := r.restart(ctx, "SIGKILL", r.kill); err != nil {
		return err
	}
	r.record("Restart after SIGKILL, % of the writes' CPU", 100*r.startCPU.Seconds()/r.writeCPU.Seconds())
	return nil
}

// kill is the counterpart of store.stop for restart.
func (r *runner) kill() error {
	r.store.kill()
	return nil
}

// restart measures the time from the signal until the store is ready, and counts the samples that it has lost.
func (r *runner) restart(ctx context.Context, signal string, stop func() error) error {
	u, err := r.store.usage()
	if err != nil {
		return err
	}
	r.peakRSS = max(r.peakRSS, u.peakRSS)
	start := time.Now()
	if err := stop(); err != nil {
		return err
	}
	if err := r.store.start(ctx); err != nil {
		return err
	}
	r.downtime = time.Since(start)
	r.record("Restart after "+signal+", s", r.downtime.Seconds())
	if err := loop.Sleep(ctx, r.Settle); err != nil {
		return err
	}
	started, err := r.store.usage()
	if err != nil {
		return err
	}
	// The processes are new, so all of their CPU time is due to the restart.
	r.startCPU = started.cpu
	r.record("Restart after "+signal+", CPU s", r.startCPU.Seconds())
	missing, err := r.stream.missing(ctx)
	if err != nil {
		return err
	}
	r.record("Samples lost per series after "+signal, float64(missing-r.lost)/float64(r.stream.seriesPerMetric()))
	r.lost = missing
	return nil
}

// runSteadily sends the rest of the load while the queries are repeated. It restarts the store when its head is full.
func (r *runner) runSteadily(ctx context.Context) error {
	first := r.stream.round
	filling, err := r.writeAndQuery(ctx, min(fullHead, r.Load.Duration), false)
	if err != nil {
		return err
	}
	if r.Restart {
		if err := r.restart(ctx, "SIGTERM", r.store.stop); err != nil {
			return err
		}
	}
	uploadsBlock := r.Load.Duration > blockDue && r.store.Kind == varveKind
	peakBeforeCut := r.store.memory.peak()
	start := time.Now()
	cutting, err := r.writeAndQuery(ctx, r.Load.Duration, uploadsBlock)
	if err != nil {
		return err
	}
	if uploadsBlock {
		r.record("From a full head to its upload, CPU s", cutting.Seconds())
		r.record("From a full head to its upload, wall s", time.Since(start).Seconds())
		r.record("Peak anonymous memory before the cut, MB", megabytes(peakBeforeCut))
	}
	samples := float64(r.stream.series() * max(1, r.stream.round-first))
	r.record("CPU per sample with queries and blocks, µs", 1e6*(filling+cutting).Seconds()/samples)
	r.record("Slowest query during writes, s", quantile(r.panels.latencies, 1).Seconds())
	r.record("Failed queries", float64(r.panels.failed))
	return nil
}

// writeAndQuery sends the samples up to an offset into the load, and returns the store's CPU time. If untilUploaded is
// set, it goes on in real time until every ingester has uploaded a block per tenant.
func (r *runner) writeAndQuery(ctx context.Context, end time.Duration, untilUploaded bool) (time.Duration, error) {
	// Queries run beside the writes, one refresh at a time. If the next is due before the last has ended, writes wait.
	var dashboards errgroup.Group
	dashboards.SetLimit(1)
	sendRound := func() error {
		d := r.stream.dashboard(r.stream.round)
		if r.stream.round%r.stream.rounds(r.Refresh) < r.stream.stride {
			dashboards.Go(func() error {
				r.refresh(ctx, d)
				return ctx.Err()
			})
		}
		left := max(1, r.stream.rounds(end)-r.stream.round)
		return r.stream.sendUntil(ctx, r.stream.round+min(left, r.stream.stride))
	}
	u, err := r.store.during(func() (err error) {
		defer func() { err = errors.Join(err, dashboards.Wait()) }()
		for r.stream.round < r.stream.rounds(end) {
			if err := sendRound(); err != nil {
				return err
			}
		}
		if untilUploaded {
			return r.sendUntilUploaded(ctx, sendRound)
		}
		return nil
	})
	return u.cpu, err
}

// sendUntilUploaded calls sendRound once per scrape interval, until every ingester has uploaded a block per tenant.
func (r *runner) sendUntilUploaded(ctx context.Context, sendRound func() error) error {
	ctx, cancel := context.WithTimeoutCause(ctx, time.Hour, errors.New("no block was uploaded within an hour"))
	defer cancel()
	lastSent := time.Now()
	return poll(ctx, time.Second, func() (bool, error) {
		isUploaded, err := r.store.allUploaded(ctx, r.Load.Tenants)
		if err != nil || isUploaded || time.Since(lastSent) < r.Load.Interval {
			return isUploaded, err
		}
		lastSent = lastSent.Add(r.Load.Interval)
		return false, sendRound()
	})
}

// refresh runs each query once.
func (r *runner) refresh(ctx context.Context, d dashboard) {
	for _, q := range r.queries {
		start := time.Now()
		if _, err := r.store.query(ctx, q.bind(d)); err != nil {
			slog.Warn("query failed", "query", q.Name, "err", err)
			r.panels.failed++
		}
		r.panels.latencies = append(r.panels.latencies, time.Since(start))
	}
}

// finish records the figures of the whole run.
func (r *runner) finish() error {
	u, err := r.store.usage()
	if err != nil {
		return err
	}
	r.recordMemory("Peak RSS", max(r.peakRSS, u.peakRSS))
	r.recordMemory("Peak anonymous memory", r.store.memory.peak())
	r.record("Write p99, ms", milliseconds(quantile(r.stream.writes.latencies, 0.99)))
	r.record("Slowest write, ms", milliseconds(quantile(r.stream.writes.latencies, 1)))
	r.record("Failed writes", float64(r.stream.writes.failed))
	total, err := diskUsage(r.store.dataDir())
	r.record("Disk per sample, B", float64(total)/float64(r.stream.series()*r.stream.round))
	return err
}
