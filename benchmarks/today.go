package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"time"

	"github.com/varvedb/varve/blocks/block"
)

// todayCommand measures writes, compaction and queries late in a day, when most of the day has been uploaded in 2h
// blocks and the rest is in the head.
type todayCommand struct {
	Dir string `required:"" type:"path" help:"Directory for the stores and the history, which is reused."`

	Nodes    int              `default:"200" help:"Simulated nodes of 8 GPUs."`
	Days     int              `help:"Days of generated history. With 0, yesterday arrives by remote write instead."`
	Hostname hostnameSpelling `enum:"old,both,mixed" default:"old" help:"Spelling of the Hostname label: ${enum}."`
	Repeat   int              `default:"1" help:"Runs of each store. 0 only generates the history."`
	S3       bool             `name:"s3" help:"Move the bucket to MinIO after the writes, and count requests."`
	Meter    meter            `embed:""`
}

// These are the times of day at which a store's clock starts for the writes and the queries, and at which samples end.
const (
	// todayWriteTime is early enough for the ingester to consider its uploads visible at todayQueryTime.
	todayWriteTime = 23 * time.Hour
	todayQueryTime = 23*time.Hour + 30*time.Minute
	// todayEnd lets samples continue while the clock advances. Otherwise, both HA replicas would appear to have failed.
	todayEnd = 23*time.Hour + 45*time.Minute
)

// The compactor begins with the process, so its cost is the difference between these two rows of the report.
const (
	compactingStart = "Start and compaction"
	idleStart       = "Start alone"
)

// Validate is called by the flag parser.
func (c *todayCommand) Validate() error {
	if c.Nodes < 1 || c.Days < 0 || c.Repeat < 0 {
		return errors.New("--nodes must be positive, and --days and --repeat must not be negative")
	}
	if c.Days > 0 && c.Hostname != oldHostname {
		return errors.New("--hostname cannot be combined with --days, whose history has only the old spelling")
	}
	return c.Meter.validate()
}

// Run lets each store receive, compact and query the same samples.
func (c *todayCommand) Run(ctx context.Context, targets []*target, stdout io.Writer) error {
	if err := requireKinds(targets, varveKind); err != nil {
		return err
	}
	r := todayRunner{todayCommand: c}
	if c.S3 {
		s3, err := startSlowS3(0)
		if err != nil {
			return err
		}
		defer s3.Close()
		r.s3 = s3
	}
	if err := r.openDataset(ctx, targets[0]); err != nil {
		return err
	}
	// The empty load and protocol are never printed, because this command calls only writeFigures.
	r.report = newRunReport(&load{}, 0, targets)
	fmt.Fprintf(stdout, "\nAn HA pair on %d GPUs at 23:30, with `--days=%d --hostname=%s`.\n",
		c.Nodes*gpusPerNode, c.Days, c.Hostname)
	defer r.report.writeFigures(stdout)
	for i := range c.Repeat * len(targets) {
		r.report.repetition = i / len(targets)
		r.target = targets[(i+r.report.repetition)%len(targets)] // Alternate the order: AB, BA, AB.
		slog.Info("measuring", "store", r.target.name, "repetition", 1+r.report.repetition)
		if err := r.measure(ctx); err != nil {
			return fmt.Errorf("%s: %w", r.target.name, err)
		}
	}
	return nil
}

// todayRunner measures one store at a time.
type todayRunner struct {
	*todayCommand
	data     *dataset
	midnight time.Time // the start of the stores' today
	s3       *slowS3   // nil for a bucket in a directory
	report   *runReport

	// These belong to the current store.
	target   *target
	storeDir string
}

func (r *todayRunner) historyDir() string { return filepath.Join(r.data.dir, "blocks") }

// openDataset generates the history unless it exists, and lets t combine each past month's 1h blocks into one.
func (r *todayRunner) openDataset(ctx context.Context, t *target) error {
	r.data = &dataset{
		Name: fmt.Sprintf("today-%d-nodes-%d-days", r.Nodes, r.Days), Nodes: r.Nodes, Days: r.Days,
		Interval: 5 * time.Minute, History: true, hostname: r.Hostname,
	}
	if err := os.MkdirAll(r.Dir, 0o777); err != nil {
		return err
	}
	if r.Days == 0 {
		// The IDs of TSDB blocks have the real time, and older binaries merge them only once their clock has passed it.
		r.midnight = time.Now().Truncate(dayLength).Add(dayLength)
		return nil
	}
	if err := r.data.open(ctx, r.Dir); err != nil {
		return err
	}
	r.midnight = r.data.End.Truncate(dayLength)
	return loadOrCreate(filepath.Join(r.historyDir(), "complete.json"), &struct{}{}, func() error {
		if _, err := r.data.writeHistory(ctx, bucketDir(r.historyDir())); err != nil {
			return err
		}
		return compactAll(ctx, t, r.historyDir())
	})
}

// measure takes r.target through the writes, the compaction, and the cold and warm queries, in a new directory.
func (r *todayRunner) measure(ctx context.Context) (err error) {
	r.storeDir, err = os.MkdirTemp(r.Dir, "run-") // copyData makes hard links, which need the same file system.
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(r.storeDir)) }()

	live := block.TimeRange{From: r.midnight.UnixMilli(), To: r.midnight.Add(todayEnd).UnixMilli()}
	if r.Days == 0 {
		live.From -= dayLength.Milliseconds()
	} else if err := copyData(r.storeDir, r.historyDir()); err != nil {
		return err
	}
	sent, err := r.measureWrites(ctx, live)
	if err != nil {
		return fmt.Errorf("write: %w", err)
	}
	if r.s3 != nil {
		if err := r.s3.moveBucket(ctx, r.storeDir); err != nil {
			return fmt.Errorf("move the bucket to MinIO: %w", err)
		}
	}

	if err := r.measureStart(ctx, compactingStart); err != nil {
		return fmt.Errorf("compact: %w", err)
	}
	if err := r.measureStart(ctx, idleStart); err != nil { // The first start has left nothing to compact.
		return fmt.Errorf("compact: %w", err)
	}

	cold, warm := r.requests()
	for _, req := range cold {
		if err := r.withIdleStore(ctx, func(s *store) error { return r.measureCold(ctx, s, req) }); err != nil {
			return fmt.Errorf("cold query %q: %w", req.Name, err)
		}
	}
	return r.withIdleStore(ctx, func(s *store) error {
		for _, req := range warm {
			if err := r.measureWarm(ctx, s, req); err != nil {
				return fmt.Errorf("query %q: %w", req.Name, err)
			}
		}
		stored, err := s.countSamples(ctx, historyMetric, live.From, live.To)
		if err != nil {
			return err
		}
		if !within(float64(stored), float64(sent), 1e-3) { // Deduplication may add or drop a few.
			return fmt.Errorf("the store has %d of %d samples", stored, sent)
		}
		return nil
	})
}

// measureWrites sends the samples in tr while the compactor sleeps, and returns their number for one replica.
func (r *todayRunner) measureWrites(ctx context.Context, tr block.TimeRange) (sent int, err error) {
	// The samples last until todayEnd, which is in the store's future, so it needs a longer grace period.
	s, err := r.data.startAt(ctx, r.target, r.storeDir, r.midnight.Add(todayWriteTime),
		append(fastUploadArgs(), "--limits.creation-grace-period=1h")...)
	if err != nil {
		return 0, err
	}
	defer s.kill()
	if err := s.waitCompacted(ctx); err != nil {
		return 0, err
	}
	u, err := s.during(func() (err error) {
		sent, err = r.data.writeLive(ctx, s, tr)
		if err != nil {
			return err
		}
		// tr starts at midnight and ends at 23:45. All its whole 2h blocks are due by then, and the rest stays in the head.
		return s.waitShipped(ctx, int((tr.To-tr.From)/ingesterBlockDuration.Milliseconds()))
	})
	if err != nil {
		return 0, err
	}
	r.report.add(r.target, "Writes and uploads, CPU s", u.cpu.Seconds())
	return sent, s.stop()
}

// withIdleStore starts the store at todayQueryTime with empty caches, and calls f once its compactor is done.
func (r *todayRunner) withIdleStore(ctx context.Context, f func(*store) error) error {
	if err := removeRangeCaches(r.storeDir); err != nil {
		return err
	}
	// The compactor normally waits for blocks to reach a minimum age. It must not here, because the store's clock is
	// fake.
	args := []string{"--compactor.wait-period=1ms"} // The IDs of TSDB blocks have the real time.
	if r.s3 != nil {
		args = append(args, "--objstore.config-file="+s3Config(r.storeDir))
	}
	s, err := r.data.startAt(ctx, r.target, r.storeDir, r.midnight.Add(todayQueryTime), args...)
	if err != nil {
		return err
	}
	defer s.kill()
	if err := s.waitCompacted(ctx); err != nil {
		return err
	}
	if err := f(s); err != nil {
		return err
	}
	return s.stop()
}

// countRequests returns a function that reports the bucket requests since this call, if the bucket is on MinIO.
func (r *todayRunner) countRequests(title string) (report func()) {
	if r.s3 == nil {
		return func() {}
	}
	before := r.s3.requestsByOperation()
	return func() {
		after := r.s3.requestsByOperation()
		for _, operation := range s3Operations {
			r.report.add(r.target, title+", "+operation+" requests", float64(after[operation]-before[operation]))
		}
	}
}

func (r *todayRunner) measureStart(ctx context.Context, title string) error {
	reportRequests := r.countRequests(title)
	return r.withIdleStore(ctx, func(s *store) error {
		u, err := s.usage()
		if err != nil {
			return err
		}
		blocks, err := s.metric(ctx, "varve_compactor_blocks_written_total")
		if err != nil {
			return err
		}
		if title == compactingStart && r.Days == 0 && blocks == 0 {
			return errors.New("yesterday was not compacted")
		}
		r.report.add(r.target, title+", CPU s", u.cpu.Seconds())
		r.report.add(r.target, title+", blocks written", blocks)
		reportRequests()
		return nil
	})
}

func (r *todayRunner) measureCold(ctx context.Context, s *store, req request) error {
	// Load the catalog, which a querier does only once.
	if _, err := s.value(ctx, "no_such_metric", r.midnight.UnixMilli()); err != nil {
		return err
	}
	reportRequests := r.countRequests(req.Name + ", cold")
	c, body, err := r.Meter.once(ctx, s, req)
	if err != nil {
		return err
	}
	r.report.add(r.target, req.Name+", cold, CPU ms", milliseconds(c.cpu))
	reportRequests()
	return r.report.check(r.target, req.query, body)
}

func (r *todayRunner) measureWarm(ctx context.Context, s *store, req request) error {
	if _, _, err := r.Meter.once(ctx, s, req); err != nil { // The meter would not warm up a long query.
		return err
	}
	c, body, err := r.Meter.measure(ctx, s, req)
	if err != nil {
		return err
	}
	r.report.add(r.target, req.Name+", CPU ms", milliseconds(c.cpu))

	vectorized, err := s.isVectorized(ctx, req)
	if err != nil {
		return err
	}
	if vectorized {
		r.report.notes = append(r.report.notes, req.Name+": vectorized by "+r.target.name)
	}
	return r.report.check(r.target, req.query, body)
}

// requests returns the queries to run on a new process, and those to run after a warm-up.
func (r *todayRunner) requests() (cold, warm []request) {
	const step = 30 * time.Minute
	now := r.midnight.Add(todayQueryTime)
	bind := func(kind, name, expr string, board dashboard) request {
		board.node = nodeName(0)
		return query{Name: name, Kind: kind, Query: fmt.Sprintf(expr, historyMetric)}.bind(board)
	}
	if r.Days > 0 {
		untilNow := dashboard{end: now, length: time.Duration(r.Days) * dayLength, step: 2 * time.Hour}
		aligned := untilNow
		aligned.end = now.Truncate(aligned.step) // as in Grafana
		past := aligned
		past.end = r.midnight.Add(-past.step)
		warm = []request{
			bind("panel", "History until 23:30", "avg(%s)", untilNow),
			bind("panel", "History until 22:00", "avg(%s)", aligned),
			bind("panel", "History until yesterday", "avg(%s)", past),
		}
		return warm[:2], warm
	}

	ranges := []struct {
		name  string
		board dashboard
	}{
		{"Yesterday", dashboard{end: r.midnight.Add(18*time.Hour - dayLength), length: 16 * time.Hour, step: step}},
		{"Today", dashboard{end: r.midnight.Add(18 * time.Hour), length: 16 * time.Hour, step: step}},
		{"Last 24h", dashboard{end: now, length: dayLength, step: step}},
	}
	for _, tr := range ranges {
		average := bind("panel", tr.name+", average", "avg(%s)", tr.board)
		byTeam := bind("panel", tr.name+", by team", "avg by (namespace) (%s)", tr.board)
		byHost := bind("panel", tr.name+", by host", "avg by (Hostname) (%s)", tr.board)
		cold = append(cold, average)
		warm = append(warm, average, byTeam, byHost, onRawSamples(average), onRawSamples(byTeam))
	}
	const oneGPU = `%s{node="$node",gpu="0"}`
	return cold, append(warm,
		bind("panel", "One GPU, last 1h", oneGPU, dashboard{end: now, length: time.Hour, step: scrapeInterval}),
		bind("panel", "One GPU, last 12h", oneGPU, dashboard{end: now, length: 12 * time.Hour, step: time.Minute}),
		bind("stat", "One GPU, instant", oneGPU, dashboard{end: now}),
		bind("stat", "Average, instant", "avg(%s)", dashboard{end: now}))
}

// onRawSamples returns a copy of req that reads neither aggregates nor projections.
func onRawSamples(req request) request {
	req.Name += ", raw"
	req.params = maps.Clone(req.params)
	req.params.Set("max_source_resolution", "0s")
	return req
}
