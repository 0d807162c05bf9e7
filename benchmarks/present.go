package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/simulator/fleet"
)

// presentFlags belong to the site command. With them, it measures only queries that end now, on a few metrics.
type presentFlags struct {
	Now bool `help:"With --gpus, send only three metrics, and measure queries that end at the present."`

	HA      bool          `name:"ha" default:"true" negatable:"" help:"With --now, send from both servers of an HA pair."`
	Lag     time.Duration `help:"With --now, how far the senders are behind."`
	Missed  float64       `help:"With --now, the share of the scrapes that fail, each on one server."`
	Renewed time.Duration `help:"With --now, how long before the end all series begin anew. 0 for never."`
}

// presentMetrics are those that the query sets read: two gauges and a counter.
var presentMetrics = []string{"DCGM_FI_DEV_GPU_UTIL", checkedMetric, "DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION"}

// presentRanges are those of each panel.
var presentRanges = []dashboard{
	{length: time.Hour, step: 30 * time.Second},
	{length: 5 * time.Hour, step: 2 * time.Minute},
	{length: 5 * time.Hour, step: 30 * time.Minute},
}

// presentPhase is the time since the last two-hour range has ended, when a store starts. No cut is due for a while.
const presentPhase = 10 * time.Minute

// epochBefore returns the time on the clock of each store when it starts. It is the same for all, and in the past.
func epochBefore(now time.Time) time.Time {
	return now.Add(-ingesterBlockDuration).Truncate(ingesterBlockDuration).Add(presentPhase)
}

func (f presentFlags) validate(c *siteCommand) error {
	switch {
	case !f.Now && f != presentFlags{HA: true}:
		return errors.New("--no-ha, --lag, --missed and --renewed must be used with --now")
	case f.Now && c.GPUs == 0:
		return errors.New("--now needs --gpus")
	case f.Lag < 0 || f.Renewed < 0 || (f.Now && f.Lag+f.Renewed >= c.Duration):
		return errors.New("--lag and --renewed must not be negative, and must add up to less than --duration")
	case !(f.Missed >= 0 && f.Missed < 1):
		return errors.New("--missed must be at least 0, and below 1")
	}
	return nil
}

func (f presentFlags) describe(gpus int) string {
	return fmt.Sprintf("%d GPUs (both servers: %t, lag: %s, missed: %g, renewed: %s)",
		gpus, f.HA, f.Lag, f.Missed, f.Renewed)
}

// newLoad returns a load that has lasted for flags.Duration at epoch, and that goes on while the queries are measured.
func (f presentFlags) newLoad(flags loadFlags, gpus int, epoch time.Time) (*load, error) {
	start := epoch.Add(-flags.Duration)
	flags.Profile, flags.HA, flags.Duration = fleet.Default25, f.HA, flags.Duration+time.Hour
	l, err := newLoad(flags, gpus, epoch)
	if err != nil {
		return nil, err
	}
	l.metrics = slices.DeleteFunc(l.metrics, func(m templateMetric) bool {
		return !slices.Contains(presentMetrics, m.name)
	})
	l.start, l.missed = start.UnixMilli(), f.Missed
	if f.Renewed > 0 {
		l.renewal = epoch.Add(-f.Lag - f.Renewed).UnixMilli()
	}
	return l, nil
}

// presentRunner takes one store through site --now.
type presentRunner struct {
	*runner
	lag   time.Duration
	epoch time.Time     // See epochBefore.
	skew  time.Duration // Of the store's clock.
}

func (r *presentRunner) now() time.Time { return time.Now().Add(r.skew) }

// sendUpTo sends the scrapes that the senders have delivered at a time on the store's clock.
func (r *presentRunner) sendUpTo(ctx context.Context, t time.Time) error {
	sent := t.Add(-r.lag).Sub(time.UnixMilli(r.stream.start))
	if err := r.stream.sendUntil(ctx, int(sent/r.stream.Interval)); err != nil {
		return err
	}
	if r.store.Kind == victoriaMetricsKind {
		return r.store.flush(ctx)
	}
	return nil
}

func (r *presentRunner) measure(ctx context.Context, stride int) error {
	r.stream.stride = stride
	if err := r.sendUpTo(ctx, r.epoch); err != nil {
		return fmt.Errorf("send the history: %w", err)
	}
	if err := r.waitForBackground(ctx); err != nil {
		return err
	}
	for _, q := range r.queries {
		if err := r.check(ctx, q); err != nil {
			return fmt.Errorf("query %q: %w", q.Name, err)
		}
	}

	totals := map[string]time.Duration{}
	var titles []string
	for _, q := range r.queries {
		for _, d := range rangesOf(q) {
			cpu, err := r.measureNow(ctx, q, d)
			if err != nil {
				return fmt.Errorf("query %q: %w", q.Name, err)
			}
			title := fmt.Sprintf("All of %s, kind %s, CPU ms", q.set, q.Kind)
			if _, exists := totals[title]; !exists {
				titles = append(titles, title)
			}
			totals[title] += cpu
		}
	}
	for _, title := range titles {
		r.record(title, milliseconds(totals[title]))
	}
	r.recordMemory("Peak anonymous memory", r.store.memory.peak())
	return nil
}

func rangesOf(q query) []dashboard {
	if q.Kind == "panel" {
		return presentRanges
	}
	return presentRanges[:1]
}

// check compares the stores at a time that is the same for all, and whose samples no later scrape can change. That also
// warms their caches.
func (r *presentRunner) check(ctx context.Context, q query) error {
	d := rangesOf(q)[len(rangesOf(q))-1]
	d.end, d.node = r.epoch.Add(-r.lag).Truncate(time.Hour).Add(-presentPhase), nodeName(0)
	_, body, err := r.Meter.once(ctx, r.store, q.bind(d))
	if err != nil {
		return err
	}
	return r.report.compare(q.Name, r.store.target, q, body)
}

// measureNow lets the samples catch up with the clock, and then measures a query that ends with them.
func (r *presentRunner) measureNow(ctx context.Context, q query, d dashboard) (time.Duration, error) {
	if err := r.sendUpTo(ctx, r.now()); err != nil {
		return 0, err
	}
	const pause = 200 * time.Millisecond
	if err := r.store.waitIdle(ctx, pause); err != nil { // The writes must not count.
		return 0, err
	}
	d.end, d.node = time.UnixMilli(r.stream.roundStart(r.stream.round)), nodeName(0)
	c, _, err := r.Meter.measure(ctx, r.store, q.bind(d))
	if err != nil {
		return 0, err
	}
	title := q.Name
	if q.Kind == "panel" {
		title += fmt.Sprintf(", %s at %s", model.Duration(d.length), model.Duration(d.step))
	}
	r.record("Query CPU, ms: "+title, milliseconds(c.cpu))
	return c.cpu, nil
}
