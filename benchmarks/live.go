package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"runtime/debug"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/simulator/fleet"
)

// liveCommand runs a site as an operator would: with the GPU model, in real time, and through a block cut.
type liveCommand struct {
	Nodes    int           `default:"250" help:"Nodes of 8 GPUs. An HA pair sends about 23,700 series of each."`
	GPUs     int           `name:"gpus" help:"Instead of whole nodes, send this many GPUs with 147 metrics each."`
	Backlog  time.Duration `default:"2h" help:"Time range of the past samples, which are sent as fast as they are accepted."`
	Stride   int           `default:"1" help:"Scrapes per request of the backlog. Above 1, the model starts after it."`
	Duration time.Duration `default:"45m" help:"How long to go on in real time, at least."`
	CutAfter time.Duration `default:"1h" help:"Shift Varve's clock so that a block is due this long after the start, and go on until it is uploaded. Set it so that the backlog is sent by then. 0 to disable."`
	Interval time.Duration `default:"30s" help:"Scrape interval."`
	Refresh  time.Duration `default:"1m" help:"How often the dashboards run their queries."`
	Sets     []string      `default:"site,recent" help:"Query sets of the dashboards."`
	Queues   int           `default:"8" help:"Remote write queues (shards) of each Prometheus."`
	Settle   time.Duration `default:"3s" help:"Pause after a restart. Its CPU time counts toward it."`
}

// Validate is called by the flag parser.
func (c *liveCommand) Validate() error {
	if c.Nodes < 1 || c.Queues < 1 || c.Duration <= 0 || c.Refresh <= 0 || c.Interval < time.Second {
		return errors.New("--nodes, --queues, --duration and --refresh must be positive, and --interval at least 1s")
	}
	if c.Backlog < c.Interval || c.Settle < 0 || c.CutAfter < 0 || c.GPUs < 0 {
		return errors.New("--backlog must be at least --interval, and --gpus, --settle and --cut-after not negative")
	}
	if c.Stride < 1 || c.Stride > 1 && c.GPUs == 0 {
		return errors.New("--stride must be positive, and needs --gpus")
	}
	if c.CutAfter > 0 && c.Backlog+c.CutAfter <= cutDelay {
		return fmt.Errorf("--backlog and --cut-after must add up to more than %s, or there is no block to cut", cutDelay)
	}
	return nil
}

// cutDelay is how long after the end of a two-hour range an ingester cuts its block.
const cutDelay = blockDue - ingesterBlockDuration

// skewForCut returns the clock offset that makes a block due at the real time at.
func skewForCut(at time.Time) time.Duration {
	rangeEnd := at.Add(-cutDelay)
	return rangeEnd.Truncate(ingesterBlockDuration).Add(ingesterBlockDuration).Sub(rangeEnd)
}

// Run measures one store after the other. Each takes as long as the site does.
func (c *liveCommand) Run(ctx context.Context, targets []*target, stdout io.Writer) error {
	const anyName = ""
	queries, err := readQueries(c.Sets, anyName)
	if err != nil {
		return err
	}
	subject := fmt.Sprint(c.Nodes, " nodes")
	if c.GPUs > 0 {
		subject = fmt.Sprint(c.GPUs, " GPUs")
	}
	fmt.Fprintf(stdout, "\nAn HA pair on %s, scraped every %s: a backlog of %s, then at least %s in real time.\n",
		subject, c.Interval, c.Backlog, c.Duration)
	// The simulator keeps the labels of every series. With Go's default of as much garbage again, 250 nodes take 12 GB.
	defer debug.SetGCPercent(debug.SetGCPercent(15))
	report := newRunReport(nil, remotewrite.Protocol1, targets)
	defer report.writeFigures(stdout)
	for _, t := range targets {
		debug.FreeOSMemory() // Of the previous store's simulator.
		r := &liveRunner{liveCommand: c}
		var args []string
		if t.Kind == varveKind {
			if c.CutAfter > 0 {
				r.cutAt = time.Now().Add(c.CutAfter)
				r.skew = skewForCut(r.cutAt).Round(time.Second)
			}
			args = []string{fmt.Sprint("--gpu.model=", c.Stride == 1), fmt.Sprint("--clock-skew=", r.skew)}
		}
		l, err := r.newLoad()
		if err != nil {
			return fmt.Errorf("generate load: %w", err)
		}
		err = withStore(ctx, t, args, func(s *store) error {
			settings := &runCommand{Load: l.loadFlags, Settle: c.Settle, VisibleWithin: time.Minute}
			r.runner = runner{runCommand: settings, store: s, stream: l.newStream(s.endpoint), queries: queries, report: report}
			return r.runSite(ctx)
		})
		if err != nil {
			return fmt.Errorf("%s: %w", t.name, err)
		}
	}
	return nil
}

// liveRunner takes one store through the live command. It makes each request just before it sends it, because the
// requests of a large site do not fit in memory.
type liveRunner struct {
	*liveCommand
	runner
	skew  time.Duration // of the store's clock
	cutAt time.Time     // the real time at which a block is due, or zero if the run does not wait for one

	feeds   []liveFeed
	samples int             // sent so far
	behind  time.Duration   // the longest that a sample has waited to be acknowledged since the backlog
	lags    []time.Duration // of the GPU model, every lagInterval
}

// now returns the time on the store's clock.
func (r *liveRunner) now() time.Time { return time.Now().Add(r.skew) }

func (r *liveRunner) newLoad() (l *load, err error) {
	flags := loadFlags{HA: true, Interval: r.Interval, Batch: 2000, Senders: 4, Tenants: 1}
	start := r.now().Add(-r.Backlog).Truncate(r.Interval).UnixMilli()
	if r.GPUs > 0 {
		flags.Profile, flags.Duration = fleet.H100Full, r.Backlog+max(r.Duration, r.CutAfter)+time.Hour
		if l, err = newLoad(flags, r.GPUs, r.now()); err != nil {
			return nil, err
		}
		l.start = start
		r.feeds = newGPUFeeds(l)
		return l, nil
	}
	l = &load{loadFlags: flags, nodes: r.Nodes, nodeSize: gpusPerNode, replicas: haPair, start: start, site: &sitePair{}}
	r.feeds, err = newSiteFeeds(l, r.Queues)
	return l, err
}

func (r *liveRunner) runSite(ctx context.Context) error {
	for _, step := range []func(context.Context) error{
		r.sendInStrides,
		r.sendBacklog,
		r.runLive,
		r.checkStored,
		func(ctx context.Context) error { return r.restartAndCatchUp(ctx, "SIGKILL", r.kill) },
		func(ctx context.Context) error { return r.restartAndCatchUp(ctx, "SIGTERM", r.store.stop) },
	} {
		if err := step(ctx); err != nil {
			return err
		}
	}
	return r.finish()
}

// sendRound sends the next scrape of each target, no sooner than its time.
func (r *liveRunner) sendRound(ctx context.Context) error {
	s := r.stream
	const parts = 30 // Of a round. Prometheus spreads its scrapes over the interval.
	width := s.Interval.Milliseconds()
	for part := range int64(parts) {
		from := s.roundStart(s.round) + part*width/parts
		to := s.roundStart(s.round) + (part+1)*width/parts
		if err := loop.Sleep(ctx, time.UnixMilli(to).Sub(r.now())); err != nil {
			return err
		}
		group, ctx := errgroup.WithContext(ctx)
		for _, f := range r.feeds {
			group.Go(func() error { return f.send(ctx, s, from, to) })
		}
		if err := group.Wait(); err != nil {
			return err
		}
		r.behind = max(r.behind, r.now().Sub(time.UnixMilli(from)))
	}

	r.samples = 0
	for _, f := range r.feeds {
		r.samples += f.samples()
	}
	if s.round == 0 && s.site != nil {
		s.site.series = r.samples
	}
	s.round++
	return nil
}

// catchUp sends all rounds that have ended, including those that end meanwhile.
func (r *liveRunner) catchUp(ctx context.Context) error {
	s := r.stream
	for s.roundStart(s.round+1) < r.now().UnixMilli() {
		if err := r.sendRound(ctx); err != nil {
			return err
		}
		if s.round%20 == 0 {
			slog.Info("catching up", "behind", r.now().Sub(time.UnixMilli(s.roundStart(s.round))).Round(time.Second),
				"anonymous_mb", int(megabytes(r.store.memory.current())))
		}
	}
	return nil
}

// sendInStrides sends all but the last minutes of the backlog, if there is a stride, and then turns the GPU model on.
func (r *liveRunner) sendInStrides(ctx context.Context) error {
	if r.Stride == 1 {
		return nil
	}
	s := r.stream
	s.stride = r.Stride
	for s.roundStart(s.round+s.stride) < r.now().UnixMilli() {
		if err := s.sendUntil(ctx, s.round+s.stride); err != nil {
			return fmt.Errorf("send the backlog: %w", err)
		}
	}
	s.stride = 1
	if r.store.Kind != varveKind {
		return nil
	}
	if err := r.catchUp(ctx); err != nil {
		return err
	}
	if err := r.store.stop(); err != nil {
		return err
	}
	if err := forgetLateSamples(ctx, r.store); err != nil { // The ruler would compute the model for all of them.
		return err
	}
	r.store.args = append(r.store.args, "--gpu.model=true")
	return r.store.start(ctx)
}

func (r *liveRunner) sendBacklog(ctx context.Context) error {
	start, samplesBefore := time.Now(), r.samples
	u, err := r.store.during(func() error { return r.catchUp(ctx) })
	if err != nil {
		return fmt.Errorf("send the backlog: %w", err)
	}
	if !r.cutAt.IsZero() && time.Now().After(r.cutAt) {
		return errors.New("a block was due before the backlog had been sent; raise --cut-after")
	}
	r.record("Active series", float64(r.stream.series()))
	r.record("Backlog, minutes until caught up", time.Since(start).Minutes())
	r.record("Backlog, CPU per sample, µs", 1e6*u.cpu.Seconds()/float64(max(1, r.samples-samplesBefore)))
	r.record("Backlog, retried writes", float64(r.stream.writes.failed))
	r.recordMemory("Backlog, peak anonymous memory", r.store.memory.peak())
	return nil
}

// runLive sends samples in real time, while dashboards refresh.
func (r *liveRunner) runLive(ctx context.Context) error {
	if err := r.sendRound(ctx); err != nil { // The current round has begun before the backlog ended.
		return err
	}
	s := r.store
	r.stream.writes = attempts{}
	r.behind = 0
	start := time.Now()
	samplesBefore := r.samples
	u, err := s.during(func() error {
		watchCtx, stop := context.WithCancel(ctx)
		var watchers sync.WaitGroup
		watchers.Go(func() { r.refreshDashboards(watchCtx) })
		if s.Kind == varveKind {
			watchers.Go(func() { r.watchModel(watchCtx) })
		}
		err := r.sendInRealTime(ctx)
		stop()
		watchers.Wait()
		return err
	})
	if err != nil {
		return fmt.Errorf("run in real time: %w", err)
	}
	disk, err := diskUsage(s.dataDir())
	if err != nil {
		return err
	}

	r.record("Real time, minutes", time.Since(start).Minutes())
	r.record("Real time, cores", u.cpu.Seconds()/time.Since(start).Seconds())
	r.record("Real time, CPU per sample, µs", 1e6*u.cpu.Seconds()/float64(r.samples-samplesBefore))
	r.recordMemory("Real time, peak anonymous memory", s.memory.peak())
	r.recordMemory("Real time, anonymous memory at the end", s.memory.current())
	r.record("Real time, disk at the end, MB", megabytes(disk))
	r.record("Real time, longest delay of a sample, s", r.behind.Seconds())
	r.record("Real time, median query, ms", milliseconds(quantile(r.panels.latencies, 0.5)))
	r.record("Real time, slowest query, s", quantile(r.panels.latencies, 1).Seconds())
	r.record("Real time, failed queries", float64(r.panels.failed))
	if len(r.lags) > 0 {
		r.record("Real time, median age of the GPU model's last step, s", quantile(r.lags, 0.5).Seconds())
		r.record("Real time, greatest age of the GPU model's last step, s", quantile(r.lags, 1).Seconds())
	}
	return nil
}

// sendInRealTime goes on for the duration, and then until a block has been uploaded, if one is due.
func (r *liveRunner) sendInRealTime(ctx context.Context) error {
	for start := time.Now(); time.Since(start) < r.Duration; {
		if err := r.sendRound(ctx); err != nil {
			return err
		}
	}
	if r.cutAt.IsZero() {
		return nil
	}
	for time.Since(r.cutAt) < time.Hour {
		isUploaded, err := r.store.allUploaded(ctx, 1)
		if err != nil || isUploaded {
			return err
		}
		if err := r.sendRound(ctx); err != nil {
			return err
		}
	}
	return errors.New("no block was uploaded within an hour after it was due")
}

// refreshDashboards runs the queries of the last hour until ctx is canceled.
func (r *liveRunner) refreshDashboards(ctx context.Context) {
	queryCtx := context.WithoutCancel(ctx) // The last refresh must not count as failed.
	ticker := time.NewTicker(r.Refresh)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
		end := r.now().Truncate(r.Interval)
		r.refresh(queryCtx, dashboard{end: end, length: time.Hour, step: r.Interval, node: nodeName(0)})
		slog.Info("refreshed", "anonymous_mb", int(megabytes(r.store.memory.current())))
	}
}

// lagInterval is how often the age of the GPU model's last step is read. The model steps once a minute, so an interval
// that divides a minute would always see the same points of that cycle.
const lagInterval = 7 * time.Second

// watchModel records the age of the GPU model's last step until ctx is canceled.
func (r *liveRunner) watchModel(ctx context.Context) {
	const query = "max(max_over_time(varve:gpu_model_timestamp_seconds[3h]))"
	// Until the model has recorded a step, or while queries fail, its age grows.
	lastStep := r.stream.start
	for loop.Sleep(ctx, lagInterval) == nil {
		now := r.now()
		seconds, err := r.store.value(context.WithoutCancel(ctx), query, now.UnixMilli())
		if err != nil {
			slog.Warn("reading the GPU model's last step failed", "err", err)
		}
		lastStep = max(lastStep, int64(1000*seconds))
		r.lags = append(r.lags, now.Sub(time.UnixMilli(lastStep)))
	}
}

// restartAndCatchUp restarts the store right after a round, and sends what Prometheus would have queued meanwhile.
func (r *liveRunner) restartAndCatchUp(ctx context.Context, signal string, stop func() error) error {
	if err := errors.Join(r.catchUp(ctx), r.sendRound(ctx)); err != nil {
		return err
	}
	start := time.Now()
	if err := r.restart(ctx, signal, stop); err != nil {
		return err
	}
	if err := r.catchUp(ctx); err != nil {
		return err
	}
	r.record("Restart after "+signal+", s until caught up", time.Since(start).Seconds())
	return nil
}
