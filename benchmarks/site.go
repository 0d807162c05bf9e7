package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"path/filepath"
	"runtime/debug"
	"strings"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/simulator/fleet"
)

type siteCommand struct {
	Nodes    int           `default:"48" help:"Nodes of 8 GPUs. An HA pair sends about 23,700 series of each."`
	Duration time.Duration `default:"10m" help:"Time range of the samples, unless --day is set."`
	Day      bool          `help:"Measure a whole day and its compaction. The harness needs about 3 GB per node."`
	Interval time.Duration `default:"30s" help:"Scrape interval."`
	Queues   int           `default:"8" help:"Remote write queues (shards) of each Prometheus."`
	Senders  int           `default:"4" help:"Concurrent write requests."`
	Repeat   int           `default:"1" help:"Runs per store, in alternating order."`
	Settle   time.Duration `default:"3s" help:"Pause after writes. Its CPU time counts toward them."`
	Meter    meter         `embed:""`
}

// Validate is called by the flag parser.
func (c *siteCommand) Validate() error {
	if c.Nodes < 1 || c.Queues < 1 || c.Senders < 1 || c.Repeat < 1 || c.Settle < 0 {
		return errors.New("--nodes, --queues, --senders and --repeat must be positive, and --settle must not be negative")
	}
	if c.Interval < time.Second || dayLength%c.Interval != 0 {
		return errors.New("--interval must be at least 1s, and must divide a day")
	}
	if !c.Day && (c.Duration < c.Interval || c.Duration > fullHead) {
		return fmt.Errorf("--duration must be from --interval to %s; for more, use --day", fullHead)
	}
	return c.Meter.validate()
}

// Run sends the same requests to each store, in a new directory for each repetition.
func (c *siteCommand) Run(ctx context.Context, targets []*target, stdout io.Writer) error {
	measure := (*runner).measureSite
	if c.Day {
		measure = (*runner).measureDay
		if err := requireKinds(targets, varveKind, victoriaMetricsKind); err != nil {
			return fmt.Errorf("--day: %w", err)
		}
	}
	const anyName = ""
	queries, err := readQueries([]string{"site"}, anyName)
	if err != nil {
		return err
	}
	l, err := c.newLoad(ctx, time.Now())
	if err != nil {
		return fmt.Errorf("generate load: %w", err)
	}
	debug.FreeOSMemory() // Otherwise, the first store would run beside the collection of the simulator's garbage.

	settings := &runCommand{
		Load: l.loadFlags, WriteOnly: l.Duration, Settle: c.Settle, VisibleWithin: time.Minute, Meter: c.Meter,
	}
	report := newRunReport(l, remotewrite.Protocol1, targets)
	fmt.Fprintf(stdout, "\nAn HA pair with %d queues each on %d nodes: %d active series, scraped every %s for %s.\n",
		c.Queues, c.Nodes, l.series(), l.Interval, l.Duration)
	defer report.writeFigures(stdout)
	for i := range c.Repeat * len(targets) {
		report.repetition = i / len(targets)
		t := targets[(i+report.repetition)%len(targets)] // Alternate the order: AB, BA, AB.
		slog.Info("measuring", "store", t.name, "repetition", 1+report.repetition)
		var args []string
		if c.Day && t.Kind == varveKind { // Cut blocks as fast as the samples arrive, and compact them afterward.
			args = append(fastUploadArgs(), "--compactor.interval=24h")
		}
		err := withStore(ctx, t, args, func(s *store) error {
			r := &runner{runCommand: settings, store: s, stream: l.newStream(s.endpoint), queries: queries, report: report}
			return measure(r, ctx)
		})
		if err != nil {
			return fmt.Errorf("%s: %w", t.name, err)
		}
	}
	return nil
}

func (c *siteCommand) newLoad(ctx context.Context, now time.Time) (_ *load, err error) {
	flags := loadFlags{HA: true, Duration: c.Duration, Interval: c.Interval, Batch: 2000, Senders: c.Senders, Tenants: 1}
	l := &load{loadFlags: flags, nodes: c.Nodes, nodeSize: gpusPerNode, replicas: haPair}
	l.start = now.Add(-c.Duration - 2*c.Interval).Truncate(ingesterBlockDuration).UnixMilli()
	rounds := 1 + l.rounds(c.Duration) // measureWrites takes a further round to create the series.
	if c.Day {
		l.Duration = dayLength
		// Varve would cut a small head of any earlier day into one block, instead of the usual twelve.
		l.start = now.Add(-dayLength).Truncate(dayLength).UnixMilli()
		rounds = l.rounds(dayLength)
	}
	l.recorded, err = recordSite(ctx, l, rounds, c.Queues)
	return l, err
}

// measureSite measures writes, memory and queries as the run command does.
func (r *runner) measureSite(ctx context.Context) error {
	for _, step := range []func(context.Context) error{r.measureWrites, r.checkStored, r.measureQueries, r.checkReplica} {
		if err := step(ctx); err != nil {
			return err
		}
	}
	r.recordMemory("Peak anonymous memory", r.store.memory.peak())
	r.record("Failed writes", float64(r.stream.writes.failed))
	return nil
}

// checkReplica repeats the queries on one HA replica, where stores must agree whether or not they deduplicate.
func (r *runner) checkReplica(ctx context.Context) error {
	const cluster = `cluster="$cluster"` // Every selector of the set has this matcher.
	oneReplica := fmt.Sprintf("%s, %s=%q", cluster, fleet.ReplicaLabel, haPair[0])
	for _, q := range r.queries {
		q.Name += ", one replica"
		q.Query = strings.ReplaceAll(q.Query, cluster, oneReplica)
		_, body, err := r.Meter.once(ctx, r.store, q.bind(r.stream.dashboard(r.stream.round)))
		if err != nil {
			return fmt.Errorf("query %q: %w", q.Name, err)
		}
		if err := r.report.compare(q.Name, r.store.target, q, body); err != nil {
			return fmt.Errorf("query %q: %w", q.Name, err)
		}
	}
	return nil
}

// measureDay sends a day, and lets the store bring it into the form in which it is kept.
func (r *runner) measureDay(ctx context.Context) error {
	s := r.store
	writes, err := s.during(func() error {
		if err := r.stream.sendUntil(ctx, r.stream.rounds(dayLength)); err != nil {
			return err
		}
		if s.Kind == victoriaMetricsKind {
			return s.flush(ctx)
		}
		_, err := s.do(ctx, http.MethodPost, s.queryURL+"/ingester/flush", nil, nil)
		return err
	})
	if err != nil {
		return err
	}
	r.record("Writes and flush, CPU s", writes.cpu.Seconds())

	compact := r.compactVarve
	if s.Kind == victoriaMetricsKind {
		compact = r.compactVictoriaMetrics
	}
	cpu, size, err := compact(ctx)
	if err != nil {
		return fmt.Errorf("compact: %w", err)
	}
	samples := float64(r.stream.series() * r.stream.round)
	r.record("Compaction, CPU s", cpu.Seconds())
	r.record("Whole day, CPU s", (writes.cpu + cpu).Seconds())
	r.record("Whole day, CPU µs per received sample", 1e6*(writes.cpu+cpu).Seconds()/samples)
	r.record("Stored, MB", megabytes(size))
	r.record("Stored, B per received sample", float64(size)/samples)
	r.record("Retried writes", float64(r.stream.writes.failed))
	if err := s.start(ctx); err != nil {
		return err
	}
	return r.checkStored(ctx)
}

// compactVarve returns the CPU time of the compaction and the size of the bucket. It leaves the store stopped.
func (r *runner) compactVarve(ctx context.Context) (cpu time.Duration, size int64, err error) {
	s := r.store
	if err := s.stop(); err != nil {
		return 0, 0, err
	}
	// The compactor leaves yesterday open for uploads until a few hours after midnight.
	u, err := measureCompactAll(ctx, s.target, s.dir, "--clock-skew=6h")
	if err != nil {
		return 0, 0, err
	}
	blocks, err := listBlocks(ctx, bucketDir(s.dir))
	if err != nil {
		return 0, 0, err
	}
	var replicas, deduplicated, aggregates int64
	for _, m := range blocks.Raw {
		if m.HasRemovedReplicas() {
			deduplicated += m.Bytes()
		} else {
			replicas += m.Bytes()
		}
	}
	for _, m := range blocks.Downsampled {
		aggregates += m.Bytes()
	}
	if deduplicated == 0 {
		return 0, 0, errors.New("the day was not deduplicated")
	}
	r.record("Samples of both replicas, MB", megabytes(replicas))
	r.record("Deduplicated samples, MB", megabytes(deduplicated))
	r.record("Aggregates, MB", megabytes(aggregates))
	size, err = diskUsage(filepath.Join(bucketDir(s.dir), block.RootPrefix))
	return u.cpu, size, err
}

// compactVictoriaMetrics is like compactVarve. The size includes the index, but no persisted caches.
func (r *runner) compactVictoriaMetrics(ctx context.Context) (cpu time.Duration, size int64, err error) {
	s := r.store
	u, err := s.during(func() error { return s.merge(ctx) })
	if err != nil {
		return 0, 0, err
	}
	if err := s.stop(); err != nil {
		return 0, 0, err
	}
	size, err = diskUsage(s.dataDir(), "/small/", "/big/", "/indexdb/")
	return u.cpu, size, err
}
