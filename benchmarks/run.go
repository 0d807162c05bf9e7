package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"slices"
	"time"
)

type runCommand struct {
	Load          loadFlags     `embed:""`
	Senders       int           `default:"4" help:"Concurrent write requests."`
	Repetitions   int           `default:"3" help:"Runs per store, alternating between stores. Results are medians."`
	Settle        time.Duration `default:"3s" help:"Pause after writing. Its CPU time counts toward writes."`
	VisibleWithin time.Duration `default:"30s" help:"Maximum time for samples to become queryable."`
	Profiling     profiling     `embed:""`

	Sets  []string `default:"recent" help:"Query sets: files, or the names of those in benchmarks/queries."`
	Meter meter    `embed:""`

	Kill          bool          `help:"Measure recovery time and data loss after SIGKILL."`
	Flood         string        `placeholder:"REGEX" help:"Measure a quiet tenant while another sends the floods whose names match: heavy queries, small queries, unread responses, unfinished writes, new series."`
	FloodDuration time.Duration `default:"10s" help:"How long to measure each flood."`
}

// runner holds the inputs and the results of the run command.
type runner struct {
	*runCommand
	load     *load
	requests []request
	checkers []checker // one per request

	titles  []string                         // of the figures, in the order in which they were first recorded
	figures map[string]map[*target][]float64 // by title, one value per repetition
	floods  table
	notes   []string
}

// Run measures each store on the same load, in a new directory for each repetition.
func (c *runCommand) Run(ctx context.Context, targets []*target, stdout io.Writer) error {
	if c.Senders < 1 || c.Load.Rounds < 1 || c.Load.Batch < 1 {
		return errors.New("--senders, --rounds and --batch must be positive")
	}
	floods, err := selectFloods(c.Flood)
	if err != nil {
		return err
	}
	queries, err := readQueries(c.Sets, "")
	if err != nil {
		return err
	}
	l, err := newLoad(c.Load, time.Now())
	if err != nil {
		return fmt.Errorf("generate load: %w", err)
	}
	r := runner{
		runCommand: c, load: l, checkers: make([]checker, len(queries)),
		figures: map[string]map[*target][]float64{}, floods: newFloodTable(),
	}
	for _, q := range queries {
		r.requests = append(r.requests, q.bind(l.dashboard()))
	}
	for i := range c.Repetitions {
		for _, t := range targets {
			slog.Info("measuring", "store", t.name, "repetition", i+1)
			if err := withStore(ctx, t, nil, func(s *store) error { return r.measure(ctx, s, floods) }); err != nil {
				return fmt.Errorf("%s, repetition %d: %w", t.name, i+1, err)
			}
		}
	}
	r.report(stdout, targets)
	return nil
}

func (r *runner) measure(ctx context.Context, s *store, floods []flood) error {
	if err := r.measureWrites(ctx, s); err != nil {
		return err
	}
	if err := r.checkStored(ctx, s); err != nil {
		return err
	}
	if err := r.measureQueries(ctx, s); err != nil {
		return err
	}
	if r.Kill {
		if err := r.measureRecovery(ctx, s); err != nil {
			return err
		}
	}
	if len(floods) > 0 { // They leave other data on the disk.
		return r.measureFloods(ctx, s, floods)
	}
	return r.measureDisk(s)
}

func (r *runner) record(s *store, title string, value float64) {
	if r.figures[title] == nil {
		r.titles = append(r.titles, title)
		r.figures[title] = map[*target][]float64{}
	}
	r.figures[title][s.target] = append(r.figures[title][s.target], value)
}

func (r *runner) measureWrites(ctx context.Context, s *store) error {
	var latencies []time.Duration
	var wall time.Duration
	write := func(rounds [][]writeRequest) (err error) {
		start := time.Now()
		if latencies, err = s.writeRounds(ctx, r.Senders, rounds); err != nil {
			return err
		}
		wall = time.Since(start)
		return sleep(ctx, r.Settle)
	}
	creation, err := s.during(func() error { return write(r.load.rounds[:1]) })
	if err != nil {
		return fmt.Errorf("create series: %w", err)
	}
	steady, err := s.during(func() error {
		return r.Profiling.profile(ctx, s, func() error { return write(r.load.timed()) })
	})
	if err != nil {
		return err
	}
	samples := float64(r.load.series * len(r.load.timed()))
	r.record(s, "CPU per sample, µs", 1e6*steady.cpu.Seconds()/samples)
	r.record(s, "CPU per new series, µs", 1e6*creation.cpu.Seconds()/float64(r.load.series))
	r.record(s, "Samples per second", samples/wall.Seconds())
	r.record(s, "Write p99, ms", milliseconds(quantile(latencies, 0.99)))
	r.record(s, "Peak RSS after writes, MB", megabytes(steady.peakRSS))
	return nil
}

// checkStored waits until the store returns exactly the acknowledged samples of checkedMetric.
func (r *runner) checkStored(ctx context.Context, s *store) error {
	want, deadline := r.load.gpus*(1+len(r.load.timed())), time.Now().Add(r.VisibleWithin)
	return poll(ctx, 200*time.Millisecond, func() (bool, error) {
		got, err := s.countSamples(ctx, checkedMetric, r.load.from, r.load.dashboard().end.UnixMilli())
		if err == nil && got != want && time.Now().After(deadline) {
			err = fmt.Errorf("the store holds %d samples of %s, but acknowledged %d", got, checkedMetric, want)
		}
		return got == want, err
	})
}

func (r *runner) measureQueries(ctx context.Context, s *store) error {
	var total cost
	for i, req := range r.requests {
		c, body, err := r.Meter.measure(ctx, s, req)
		if err != nil {
			return fmt.Errorf("query %q: %w", req.Name, err)
		}
		notes, err := r.checkers[i].check(s.target, body)
		if err != nil {
			return fmt.Errorf("query %q: %w", req.Name, err)
		}
		for _, note := range notes {
			r.notes = append(r.notes, req.Name+": "+note)
		}
		r.record(s, "Query CPU, ms: "+req.Name, milliseconds(c.cpu))
		total.add(c)
	}
	r.record(s, "All queries, CPU ms", milliseconds(total.cpu))
	r.record(s, "All queries, wall ms", milliseconds(total.wall))
	u, err := s.usage()
	r.record(s, "Peak RSS after queries, MB", megabytes(u.peakRSS))
	return err
}

// measureRecovery sends one more round, kills and restarts the store, and counts the samples that are missing.
func (r *runner) measureRecovery(ctx context.Context, s *store) error {
	l, last := r.load, len(r.load.rounds)-1
	if _, err := s.writeRounds(ctx, r.Senders, l.rounds[last:]); err != nil {
		return err
	}
	s.kill()
	start := time.Now()
	if err := s.start(ctx); err != nil {
		return err
	}
	r.record(s, "Restart after SIGKILL, s", time.Since(start).Seconds())
	u, err := s.usage()
	if err != nil {
		return err
	}
	r.record(s, "Restart after SIGKILL, CPU s", u.cpu.Seconds())
	recovered, err := s.countSamples(ctx, checkedMetric, l.from, l.ends[last])
	r.record(s, "Samples lost per series", float64(len(l.rounds))-float64(recovered)/float64(l.gpus))
	return err
}

func (r *runner) measureDisk(s *store) error {
	if err := s.stop(); err != nil {
		return err
	}
	samples := float64(r.load.series * (1 + len(r.load.timed())))
	total, err := diskUsage(s.dataDir())
	r.record(s, "Disk per sample, B", float64(total)/samples)
	return err
}

func (r *runner) report(w io.Writer, targets []*target) {
	fmt.Fprintf(w, "\n%d series (%d GPUs), %d timed samples each, remote write %d.0, %d senders. Medians of %d runs.\n",
		r.load.series, r.load.gpus, r.Load.Rounds, r.Load.Protocol, r.Senders, r.Repetitions)
	results := newTable(slices.Concat([]string{"Figure"}, perStore(targets, ""), []string{"Largest spread, %"})...)
	for _, title := range r.titles {
		var medians []float64
		spread := 0.0 // between the runs of one store, relative to their median
		for _, t := range targets {
			values := r.figures[title][t]
			median := quantile(values, 0.5)
			medians = append(medians, median)
			if median > 0 {
				spread = max(spread, (slices.Max(values)-slices.Min(values))/median)
			}
		}
		results.add(slices.Concat([]any{title}, withRatios(medians), []any{int(100 * spread)})...)
	}
	results.write(w)
	r.floods.write(w)
	notes := newTable("Notes")
	slices.Sort(r.notes)
	for _, note := range slices.Compact(r.notes) {
		notes.add(note)
	}
	notes.write(w)
}
