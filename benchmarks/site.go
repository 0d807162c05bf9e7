package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"path/filepath"
	"strings"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/simulator/fleet"
)

type siteCommand struct {
	Nodes    int           `default:"24" help:"Nodes of 8 GPUs. An HA pair sends about 23,700 series of each."`
	GPUs     int           `name:"gpus" help:"Instead of whole nodes, send this many GPUs with 147 metrics each."`
	Duration time.Duration `default:"3h" help:"Time range of the samples, unless --day is set. Less than 3h omits the block cut."`
	Day      bool          `help:"Measure a whole day and its compaction."`
	Interval time.Duration `default:"30s" help:"Scrape interval."`
	Queues   int           `default:"8" help:"Remote write queues (shards) of each Prometheus, for whole nodes."`
	Senders  int           `default:"4" help:"Concurrent write requests."`
	Stride   int           `default:"1" help:"With --gpus, fill the head faster, with this many scrapes in a request."`
	Repeat   int           `default:"1" help:"Runs per store, in alternating order."`
	Settle   time.Duration `default:"3s" help:"Pause after writes and restarts. Its CPU time counts toward them."`
	Sets     []string      `help:"Measure only these query sets: files, or the names of those in benchmarks/queries."`
	Meter    meter         `embed:""`
	Present  presentFlags  `embed:""`
}

// siteRefresh is the time range of samples after which the dashboards run their queries again.
const siteRefresh = 5 * time.Minute

// Validate is called by the flag parser.
func (c *siteCommand) Validate() error {
	if c.Nodes < 1 || c.Queues < 1 || c.Senders < 1 || c.Repeat < 1 {
		return errors.New("--nodes, --queues, --senders and --repeat must be positive")
	}
	if c.GPUs < 0 || c.Settle < 0 {
		return errors.New("--gpus and --settle must not be negative")
	}
	if c.Interval < time.Second || dayLength%c.Interval != 0 {
		return errors.New("--interval must be at least 1s, and must divide a day")
	}
	if c.Stride < 1 || c.Stride > 1 && c.GPUs == 0 {
		return errors.New("--stride must be positive, and needs --gpus")
	}
	if len(c.Sets) > 0 && !c.Present.Now && (c.Day || c.Stride > 1) {
		return errors.New("--sets cannot be used with --day, and needs --now to be used with --stride")
	}
	if c.Day && c.GPUs > 0 {
		return errors.New("--day needs whole nodes; for a day of GPUs, use the compact command")
	}
	outlastsHead := c.Duration > blockDue && !c.Present.Now
	if !c.Day && (c.Interval > siteRefresh || c.Duration < c.Interval || outlastsHead) {
		return fmt.Errorf("without --day, --interval must be at most %s, and --duration from --interval to %s",
			siteRefresh, blockDue)
	}
	return cmp.Or(c.Present.validate(c), c.Meter.validate())
}

// Run sends the same requests to each store, in a new directory for each repetition.
func (c *siteCommand) Run(ctx context.Context, targets []*target, stdout io.Writer) error {
	if c.Day {
		if err := requireKinds(targets, varveKind, victoriaMetricsKind); err != nil {
			return fmt.Errorf("--day: %w", err)
		}
	}
	sets, subject := []string{"site"}, fmt.Sprintf("%d whole nodes, with %d queues each,", c.Nodes, c.Queues)
	if c.Present.Now {
		sets, subject = []string{"present", "present-held-out"}, c.Present.describe(c.GPUs)
	} else if c.GPUs > 0 {
		sets, subject = []string{"recent"}, fmt.Sprintf("%d GPUs with 147 metrics", c.GPUs)
	}
	if len(c.Sets) > 0 {
		sets = c.Sets
	}
	const anyName = ""
	queries, err := readQueries(sets, anyName)
	if err != nil {
		return err
	}
	if c.Day {
		c.Duration = dayLength
	}
	fmt.Fprintf(stdout, "\nAn HA pair scrapes %s every %s for %s.\n", subject, c.Interval, c.Duration)

	now := time.Now()
	report := newRunReport(nil, remotewrite.Protocol1, targets)
	defer report.writeFigures(stdout)
	for i := range c.Repeat * len(targets) {
		report.repetition = i / len(targets)
		t := targets[(i+report.repetition)%len(targets)] // Alternate the order: AB, BA, AB.
		slog.Info("measuring", "store", t.name, "repetition", 1+report.repetition)
		if report.load, err = c.newLoad(now); err != nil { // A simulated site cannot be rewound.
			return fmt.Errorf("generate load: %w", err)
		}
		if err := c.measure(ctx, t, queries, report, epochBefore(now)); err != nil {
			return fmt.Errorf("%s: %w", t.name, err)
		}
	}
	return nil
}

// newLoad returns the same samples for the same time.
func (c *siteCommand) newLoad(now time.Time) (_ *load, err error) {
	flags := loadFlags{HA: true, Duration: c.Duration, Interval: c.Interval, Batch: 2000, Senders: c.Senders, Tenants: 1}
	if c.Present.Now {
		return c.Present.newLoad(flags, c.GPUs, epochBefore(now))
	}
	if c.GPUs > 0 {
		flags.Profile = fleet.H100Full
		return newLoad(flags, c.GPUs, now)
	}
	l := &load{loadFlags: flags, nodes: c.Nodes, nodeSize: gpusPerNode, replicas: haPair}
	l.start = now.Add(-c.Duration - 2*c.Interval).Truncate(ingesterBlockDuration).UnixMilli()
	if c.Day {
		// Varve would cut a small head of any earlier day into one block, instead of the usual twelve.
		l.start = now.Add(-dayLength).Truncate(dayLength).UnixMilli()
	}
	l.site, err = newSitePair(l, c.Queues)
	return l, err
}

// measure sends the report's load to a new store. epoch matters only to --now.
func (c *siteCommand) measure(
	ctx context.Context, t *target, queries []query, report *runReport, epoch time.Time,
) error {
	l := report.load
	settings := &runCommand{
		Load: l.loadFlags, WriteOnly: time.Hour, Refresh: siteRefresh, Settle: c.Settle, VisibleWithin: time.Minute,
		Meter: c.Meter,
	}
	if c.Stride > 1 {
		settings.WriteOnly = beforeStrides
	}
	var args []string
	if c.Day && t.Kind == varveKind { // Cut blocks as fast as the samples arrive, and compact them afterward.
		args = append(fastUploadArgs(), "--compactor.interval=24h")
	}
	skew := time.Until(epoch).Round(time.Second)
	if c.Present.Now && t.Kind == varveKind {
		args = []string{fmt.Sprint("--clock-skew=", skew)}
	}
	return withStore(ctx, t, args, func(s *store) error {
		r := &runner{runCommand: settings, store: s, stream: l.newStream(s.endpoint), queries: queries, report: report}
		if c.Day {
			return r.measureDay(ctx)
		}
		if c.Present.Now {
			return (&presentRunner{runner: r, lag: c.Present.Lag, epoch: epoch, skew: skew}).measure(ctx, c.Stride)
		}
		if len(c.Sets) > 0 {
			return r.measureOnlyQueries(ctx)
		}
		return r.measureHead(ctx, c.Stride)
	})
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
