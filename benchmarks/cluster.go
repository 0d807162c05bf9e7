package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/prometheus/common/model"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/blocks/late"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/simulator/fleet"
)

type clusterCommand struct {
	GPUs        int           `name:"gpus" default:"2000" help:"Fleet size."`
	Duration    time.Duration `default:"90m" help:"Time range of the samples, from the start of a block to the stores' clock."`
	Interval    time.Duration `default:"30s" help:"Scrape interval."`
	OnlyQueried bool          `help:"Send only the metrics that are queried, which loads much faster."`

	Phases []string      `enum:"live,quiet,model,restart,backlog,flush" default:"live,quiet,model,restart" help:"What to measure after loading, always in this order: ${enum}."`
	Sets   []string      `default:"cluster" help:"Query sets: files, or the names of those in benchmarks/queries."`
	Repeat int           `default:"3" help:"Measurements of each query and of the model's step."`
	Window time.Duration `default:"300ms" help:"How long one measurement repeats its query."`

	Lag           time.Duration `default:"40s" help:"Delay of the second HA replica in the live phase."`
	ModelInterval time.Duration `default:"8s" help:"Time between the steps of the model. It should be twice their duration."`
	Backlog       time.Duration `default:"2h" help:"Time range of the samples in the backlog phase."`

	Keep bool `help:"After the report, keep the stores and the writes running until interrupted."`
}

// Validate is called by the flag parser.
func (c *clusterCommand) Validate() error {
	if c.Repeat < 1 || c.Window <= 0 || c.ModelInterval <= 0 {
		return errors.New("--repeat, --window and --model-interval must be positive")
	}
	if c.Lag < 0 || c.Duration < c.Lag+c.Interval || c.Duration > ingesterBlockDuration {
		return errors.New("--lag must not be negative, and --duration must be from --lag plus --interval to 2h")
	}
	if c.OnlyQueried && slices.Contains(c.Phases, "model") {
		return errors.New("the model needs all metrics: omit --only-queried, or choose other --phases")
	}
	return nil
}

// comparison holds stores that run side by side, with the same samples and the same clock.
type comparison struct {
	*clusterCommand
	load    *load
	queries []query
	skew    time.Duration // of the stores' clock
	stores  []*store
	feed    *feed
	report  *runReport
}

// Run loads all stores with the same samples, and measures them in turns.
func (c *clusterCommand) Run(ctx context.Context, targets []*target, stdout io.Writer) error {
	if err := requireKinds(targets, varveKind); err != nil {
		return err
	}
	const anyName = ""
	queries, err := readQueries(c.Sets, anyName)
	if err != nil {
		return err
	}
	r := &comparison{clusterCommand: c, queries: queries}
	const runTime = time.Hour // The load goes on during the measurements.
	r.load, err = r.loadBefore(time.Now(), c.Duration+runTime)
	if err != nil {
		return err
	}
	r.skew = time.Until(time.UnixMilli(r.load.start).Add(c.Duration))
	r.report = newRunReport(r.load, remotewrite.Protocol1, targets)

	return withTempDir(func(dir string) error {
		for i, t := range targets {
			s, err := startStore(ctx, t, filepath.Join(dir, fmt.Sprint(i)), fmt.Sprint("--clock-skew=", r.skew))
			if err != nil {
				return err
			}
			defer s.kill()
			r.stores = append(r.stores, s)
		}
		err := r.measure(ctx)
		r.writeReport(stdout) // Keep what was measured before a failure.
		if err != nil || !c.Keep {
			return err
		}
		return r.keepRunning(ctx)
	})
}

// loadBefore returns a load of the given length that ends before a time.
func (r *comparison) loadBefore(end time.Time, length time.Duration) (*load, error) {
	flags := loadFlags{
		Profile: fleet.Default25, HA: true, Duration: length, Interval: r.Interval, Batch: 2000, Senders: 4, Tenants: 1,
		distinctNodes: min(r.GPUs/gpusPerNode, 250), // Repeated values would flatter compression.
	}
	l, err := newLoad(flags, r.GPUs, end)
	if err != nil || !r.OnlyQueried {
		return l, err
	}
	l.metrics = slices.DeleteFunc(l.metrics, func(m templateMetric) bool {
		name := string(m.label.Get(model.MetricNameLabel))
		queried := slices.ContainsFunc(r.queries, func(q query) bool { return strings.Contains(q.Query, name) })
		return !queried && name != checkedMetric
	})
	return l, nil
}

// now returns the time on the stores' clock.
func (r *comparison) now() time.Time { return time.Now().Add(r.skew).UTC() }

// inTurn returns the stores. Each turn starts with the next, so that a drift in the machine's speed favors none.
func (r *comparison) inTurn(turn int) []*store {
	first := turn % len(r.stores)
	return slices.Concat(r.stores[first:], r.stores[:first])
}

func (r *comparison) measure(ctx context.Context) error {
	rounds := int((r.Duration - r.Lag) / r.Interval) // Those that even the lagging sender has completed.
	if err := r.measureWrites(ctx, "Load", r.load, rounds); err != nil {
		return fmt.Errorf("load: %w", err)
	}
	r.feed = newFeed(r.load, r.stores, rounds)

	for _, phase := range []struct {
		name    string
		measure func(context.Context) error
	}{
		{"live", r.measureLive}, // It is first, because the others let the lagging sender catch up.
		{"quiet", r.measureQuiet},
		{"model", r.measureModel},
		{"restart", r.measureAfterRestart},
		{"backlog", r.measureBacklog},
		{"flush", r.measureFlush},
	} {
		if !slices.Contains(r.Phases, phase.name) {
			continue
		}
		slog.Info("measuring", "phase", phase.name, "clock", r.now())
		r.report.repetition = 0
		if err := phase.measure(ctx); err != nil {
			return fmt.Errorf("phase %s: %w", phase.name, err)
		}
	}
	return nil
}

func (r *comparison) record(s *store, title string, e expense) {
	r.report.add(s.target, title+", CPU ms", 1e3*e.cpu)
	if len(s.processes) > 1 {
		r.report.add(s.target, title+", kB", e.bytes/1e3)
		r.report.add(s.target, title+", kB between zones", e.zoneBytes/1e3)
	}
}

func (r *comparison) writeReport(w io.Writer) {
	fmt.Fprintf(w, "\nAn HA pair on %d GPUs, %d active series, scraped every %s for %s. The clock ended at %s.\n",
		r.load.gpus(), r.load.series(), r.Interval, r.Duration, r.now().Format(time.TimeOnly))
	r.report.repetition = r.Repeat - 1
	r.report.writeFigures(w)
}

// measureWrites sends the first rounds of a load, for which the stores take turns, and checks that they are stored.
func (r *comparison) measureWrites(ctx context.Context, title string, l *load, rounds int) error {
	streams := map[*store]*stream{}
	for _, s := range r.stores {
		streams[s] = l.newStream(s.endpoint)
	}
	const turns = 6
	totals := map[*store]expense{}
	for turn := range turns {
		for _, s := range r.inTurn(turn) {
			e, err := s.spend(ctx, func() error {
				if err := streams[s].sendUntil(ctx, rounds*(turn+1)/turns); err != nil {
					return err
				}
				return s.waitIdle(ctx, 50*time.Millisecond) // The third ingester may still be writing.
			})
			if err != nil {
				return err
			}
			totals[s] = totals[s].plus(e)
		}
	}
	for _, s := range r.stores {
		r.record(s, title+": 1,000 samples", totals[s].per(float64(l.series()*rounds)/1000))
		r.report.add(s.target, title+": wall s", totals[s].wall)
		r.report.add(s.target, title+": retried writes", float64(streams[s].writes.failed))
		r.recordMemory(s, title)
		missing, err := streams[s].missing(ctx)
		if err != nil {
			return err
		}
		if missing != 0 {
			return fmt.Errorf("%s lacks %d acknowledged samples of %s", s.name, missing, checkedMetric)
		}
	}
	return nil
}

func (r *comparison) recordMemory(s *store, title string) {
	r.report.add(s.target, title+": anonymous memory afterwards, MB", megabytes(s.memory.current()))
	r.report.add(s.target, title+": peak anonymous memory so far, MB", megabytes(s.memory.peak()))
}

// bind returns the request for q on a dashboard of an hour.
func (r *comparison) bind(q query, end time.Time) request {
	if q.Kind == "panel" {
		end = end.Truncate(r.Interval) // Grafana aligns panels to their step.
	}
	return q.bind(dashboard{end: end, length: time.Hour, step: r.Interval, node: nodeName(0)})
}

// compareAnswers notes where the stores disagree. It also warms them up.
func (r *comparison) compareAnswers(ctx context.Context, q query, end time.Time) error {
	for _, s := range r.stores {
		body, err := s.query(ctx, r.bind(q, end))
		if err != nil {
			return fmt.Errorf("%s: query %q: %w", s.name, q.Name, err)
		}
		if err := r.report.check(s.target, q, body); err != nil {
			return err
		}
	}
	return nil
}

// measureQuery records the mean expense of q, without what each store spends per second in the background.
func (r *comparison) measureQuery(ctx context.Context, q query, end func() time.Time, background map[*store]expense,
) error {
	for turn := range r.Repeat {
		r.report.repetition = turn
		for _, s := range r.inTurn(turn) {
			runs := 0
			e, err := s.spend(ctx, func() error {
				for start := time.Now(); runs == 0 || time.Since(start) < r.Window; runs++ {
					if _, err := s.query(ctx, r.bind(q, end())); err != nil {
						return fmt.Errorf("query %q: %w", q.Name, err)
					}
				}
				return nil
			})
			if err != nil {
				return err
			}
			r.record(s, q.Name, e.without(background[s]).per(float64(runs)))
		}
	}
	return nil
}

// measureLive measures the instant queries at the current time, while samples arrive and one sender lags.
func (r *comparison) measureLive(ctx context.Context) error {
	var instant []query
	if err := r.feed.sendUntil(ctx, r.now(), r.Lag); err != nil {
		return err
	}
	for _, q := range r.queries {
		if q.Kind != "rule" {
			continue
		}
		q.Name = "Live: " + q.Name
		instant = append(instant, q)
		// Once the writes run, no two queries see the same samples.
		if err := r.compareAnswers(ctx, q, r.feed.end); err != nil {
			return err
		}
	}
	return r.whileWriting(ctx, func(ctx context.Context) error {
		writes := map[*store]expense{}
		for _, s := range r.stores {
			e, err := s.spend(ctx, func() error { return loop.Sleep(ctx, 5*r.Window) })
			if err != nil {
				return err
			}
			writes[s] = e.per(e.wall)
			r.record(s, "Live: a second of writes alone", writes[s])
		}
		for _, q := range instant {
			if err := r.measureQuery(ctx, q, r.now, writes); err != nil {
				return err
			}
		}
		return nil
	})
}

// whileWriting sends the scrapes in real time, with one sender lagging, while f runs.
func (r *comparison) whileWriting(ctx context.Context, f func(context.Context) error) error {
	var done atomic.Bool // Canceling a write instead would leave the stores with different samples.
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error {
		return poll(ctx, 100*time.Millisecond, func() (bool, error) {
			return done.Load(), r.feed.sendUntil(ctx, r.now(), r.Lag)
		})
	})
	group.Go(func() error {
		defer done.Store(true)
		return f(ctx)
	})
	return group.Wait()
}

func (r *comparison) measureQuiet(ctx context.Context) error { return r.measureQueries(ctx, "Quiet") }

// measureQueries pauses the writes for each query. Like a rule, a query ends two scrapes before the newest sample.
func (r *comparison) measureQueries(ctx context.Context, title string) error {
	end := func() time.Time { return r.feed.end.Add(-2 * r.Interval) }
	// A rolling restart sends samples ahead of the clock. Queries should not be ahead of it too.
	if err := loop.Sleep(ctx, end().Sub(r.now())); err != nil {
		return err
	}
	for _, q := range r.queries {
		q.Name = title + ": " + q.Name
		if err := r.feed.sendUntil(ctx, r.now(), 0); err != nil {
			return err
		}
		if err := r.compareAnswers(ctx, q, end()); err != nil {
			return err
		}
		if err := r.measureQuery(ctx, q, end, nil); err != nil {
			return err
		}
	}
	return nil
}

// measureModel turns the GPU model on in one store after another. That restarts the process that serves queries, which
// must also be the ruler. A cluster's ingesters keep running.
func (r *comparison) measureModel(ctx context.Context) error {
	for _, s := range r.stores {
		isRuler := func(p *process) bool { return p.url == s.queryURL }
		if err := r.feed.sendUntil(ctx, r.now(), 0); err != nil {
			return err
		}
		if err := s.stopSome(isRuler); err != nil {
			return err
		}
		// The load was queued as late samples, for which the ruler would recompute the model during the measurement.
		if err := forgetLateSamples(ctx, s); err != nil {
			return err
		}
		interval := fmt.Sprint("--rules.evaluation-interval=", r.ModelInterval)
		if err := s.startSome(ctx, isRuler, "--gpu.model=true", interval, "--rules.poll-interval=2s"); err != nil {
			return err
		}
		if err := r.measureSteps(ctx, s); err != nil {
			return fmt.Errorf("%s: %w", s.name, err)
		}
		if err := s.restartSome(ctx, isRuler); err != nil {
			return err
		}
	}
	return nil
}

func forgetLateSamples(ctx context.Context, s *store) error {
	bkt, err := bucket.OpenDir(bucketDir(s.dir))
	if err != nil {
		return err
	}
	queues, err := late.List(ctx, bkt, tenant.Default)
	if err != nil {
		return err
	}
	return bucket.Delete(ctx, bkt, queues[tenant.Default]...)
}

// measureSteps measures from the end of each of the model's steps to the end of the next.
func (r *comparison) measureSteps(ctx context.Context, s *store) error {
	const warmUpSteps = 2 // The first creates the model's series, and may delay the second.
	steps, err := s.waitEvaluations(ctx, warmUpSteps)
	if err != nil {
		return err
	}
	for turn := range r.Repeat {
		r.report.repetition = turn
		before := steps
		e, err := s.spend(ctx, func() (err error) {
			// Serving metrics takes CPU time, so ask only when the step is about to end.
			if err := loop.Sleep(ctx, r.ModelInterval*3/4); err != nil {
				return err
			}
			steps, err = s.waitEvaluations(ctx, before+1)
			return err
		})
		if err != nil {
			return err
		}
		r.record(s, "Model: a step", e.per(steps-before))
	}
	for _, name := range []string{"varve_ruler_missed_evaluations_total", "varve_ruler_gap_jobs"} {
		n, err := s.metric(ctx, name)
		if err != nil && !errors.Is(err, errNoMetric) {
			return err
		}
		if n > 0 {
			note := fmt.Sprintf("Model: %s may also have recomputed earlier steps: %s is %.0f", s.name, name, n)
			r.report.notes = append(r.report.notes, note)
		}
	}
	return checkModel(ctx, s, r.load.newStream(s.endpoint), r.now())
}

// waitEvaluations waits until the process that serves queries has evaluated rules at least n times, and returns how
// often it has.
func (s *store) waitEvaluations(ctx context.Context, n float64) (evaluations float64, err error) {
	ctx, cancel := context.WithTimeoutCause(ctx, 3*time.Minute, errors.New("the querier has evaluated no rules"))
	defer cancel()
	rulers := slices.DeleteFunc(slices.Clone(s.processes), func(p *process) bool { return p.url != s.queryURL })
	err = poll(ctx, 300*time.Millisecond, func() (bool, error) {
		evaluations, err = sumMetrics(ctx, rulers, "varve_ruler_evaluations_total")
		if errors.Is(err, errNoMetric) {
			return false, nil
		}
		return evaluations >= n, err
	})
	return evaluations, err
}

// measureAfterRestart restarts the ingesters zone by zone, so that each misses one scrape of every series, and then
// measures the queries. A single process keeps running.
func (r *comparison) measureAfterRestart(ctx context.Context) error {
	if err := r.feed.sendUntil(ctx, r.now(), 0); err != nil {
		return err
	}
	for _, zone := range zones {
		inZone := func(p *process) bool { return p.spec.Name == "ingester" && zoneOf(p.name) == zone }
		for _, s := range r.stores {
			if err := s.stopSome(inZone); err != nil {
				return err
			}
		}
		if err := r.feed.sendUntil(ctx, r.feed.end.Add(r.Interval), 0); err != nil {
			return err
		}
		for _, s := range r.stores {
			if err := s.startSome(ctx, inZone); err != nil {
				return err
			}
		}
	}
	return r.measureQueries(ctx, "Restarted")
}

// measureBacklog sends samples that are older than all others.
func (r *comparison) measureBacklog(ctx context.Context) error {
	// A load ends at least two intervals before the given time, so this one can reach the start of the other.
	l, err := r.loadBefore(time.UnixMilli(r.load.roundStart(2)), r.Backlog)
	if err != nil {
		return err
	}
	return r.measureWrites(ctx, "Backlog", l, l.rounds(r.Backlog))
}

// measureFlush makes all ingesters of a store cut and upload their samples at once.
func (r *comparison) measureFlush(ctx context.Context) error {
	for _, s := range r.stores {
		e, err := s.spend(ctx, func() error {
			var group errgroup.Group
			for _, p := range s.ingesters() {
				group.Go(func() error {
					_, err := s.do(ctx, http.MethodPost, p.url+"/ingester/flush", nil, nil)
					return err
				})
			}
			return group.Wait()
		})
		if err != nil {
			return err
		}
		uploaded, err := diskUsage(bucketDir(s.dir))
		if err != nil {
			return err
		}
		r.report.add(s.target, "Flush: CPU s", e.cpu)
		r.report.add(s.target, "Flush: wall s", e.wall)
		r.report.add(s.target, "Flush: bucket, MB", megabytes(uploaded))
		r.recordMemory(s, "Flush")
	}
	return nil
}

// keepRunning goes on writing until ctx ends.
func (r *comparison) keepRunning(ctx context.Context) error {
	for _, s := range r.stores {
		for _, p := range s.processes {
			slog.Info("running", "store", s.name, "process", p.name, "url", p.url, "skew_seconds", int(r.skew.Seconds()))
		}
	}
	err := poll(ctx, time.Second, func() (bool, error) { return false, r.feed.sendUntil(ctx, r.now(), 0) })
	if ctx.Err() != nil {
		return nil
	}
	return err
}
