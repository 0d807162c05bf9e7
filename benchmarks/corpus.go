package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"os"
	"path"
	"path/filepath"
	"slices"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/promparser"
)

// corpusCommand compares the cost of a corpus of queries on several targets, which are builds of Varve or
// VictoriaMetrics. A store is a running target.
type corpusCommand struct {
	Dir string `required:"" type:"path" help:"Directory of the data sets. Existing ones are reused and never modified."`

	Nodes int `help:"Simulated nodes of 8 GPUs in new data sets, instead of their defaults. The queries need at least 6."`
	Days  int `help:"Whole days in new data sets, instead of their defaults."`

	Sets   []string `default:"tuned" help:"Query sets: files, or the names of those in benchmarks/queries."`
	Match  string   `name:"run" placeholder:"REGEX" help:"Run only the queries whose names match."`
	Ranges []string `default:"rules,1h,6h,24h,7d,30d,1y" help:"Ranges to query, or patterns such as pods-*; see benchmarks/README.md."`
	Repeat int      `default:"1" help:"Measure each query this often on each store, in alternating order, and report the median."`
	Meter  meter    `embed:""`
	All    bool     `help:"List every query, not only those with notes or with CPU times that are 1.5 times apart, and note vectorized plans."`

	Cold      bool          `help:"Restart before each query with empty caches, run it once, and measure its memory."`
	S3Latency time.Duration `name:"s3-latency" help:"Serve Varve's bucket from MinIO, and delay each request by this."`
}

const (
	rulesRange   = "rules" // stands for no range: rules are evaluated once, at the end of the data
	refreshRange = "24h"
	historyRange = "90d"

	india         = 5*time.Hour + 30*time.Minute // offset from UTC, which is not a whole number of hours
	beforeLastDay = endOfData + time.Minute      // age of a range that ends before the last, incomplete day
	atMidnight    = endOfData - clockMargin      // age of a range of Pods that ends where that day starts

	clockMargin = 15 * time.Minute // between the end of the data and a store's clock; see queryTimes
)

// dashboardRanges have the steps that Grafana chooses for a panel 900 pixels wide.
var dashboardRanges = map[string]dashboard{
	rulesRange:   {step: time.Second},
	"1h":         {length: time.Hour, step: scrapeInterval},
	"6h":         {length: 6 * time.Hour, step: scrapeInterval},
	refreshRange: {length: dayLength, step: 2 * time.Minute},
	"7d":         {length: 7 * dayLength, step: 10 * time.Minute},
	"30d":        {length: 30 * dayLength, step: time.Hour},
	"1y":         {length: 360 * dayLength, step: 12 * time.Hour},

	historyRange:   {length: 90 * dayLength, step: 2 * time.Hour},
	"90d-india":    {length: 90 * dayLength, step: 2 * time.Hour, zone: india},
	"90d-last-30d": {length: 30 * dayLength, step: 30 * time.Minute}, // a wider panel
	"90d-last-6h":  {length: 6 * time.Hour, step: scrapeInterval},

	"90d-past":       {length: 90 * dayLength, step: 2 * time.Hour, age: beforeLastDay},
	"90d-past-india": {length: 90 * dayLength, step: 2 * time.Hour, age: beforeLastDay, zone: india},
	"90d-past-30d":   {length: 30 * dayLength, step: 30 * time.Minute, age: beforeLastDay},

	"pods-present":  {step: time.Second},
	"pods-boundary": {step: ingesterBlockDuration},
	"pods-30m":      {length: 30 * dayLength, step: 30 * time.Minute},
	"pods-2h":       {length: 90 * dayLength, step: 2 * time.Hour},
	"pods-1d":       {length: 90 * dayLength, step: dayLength},
	"pods-30m-past": {length: 30 * dayLength, step: 30 * time.Minute, age: atMidnight, withinData: true},
	"pods-2h-past":  {length: 90 * dayLength, step: 2 * time.Hour, age: atMidnight, withinData: true},
	"pods-1d-past":  {length: 90 * dayLength, step: dayLength, age: atMidnight, withinData: true},
}

// matchesRange reports whether the name of a range matches one of the patterns, as in path.Match.
func matchesRange(patterns []string, name string) bool {
	return slices.ContainsFunc(patterns, func(pattern string) bool {
		matches, _ := path.Match(pattern, name) // An invalid pattern matches nothing.
		return matches
	})
}

// checkRangePatterns rejects a pattern that matches no range.
func checkRangePatterns(patterns []string) error {
	names := slices.Sorted(maps.Keys(dashboardRanges))
	for _, pattern := range patterns {
		if !slices.ContainsFunc(names, func(name string) bool { return matchesRange([]string{pattern}, name) }) {
			return fmt.Errorf("%q must match one of %q", pattern, names)
		}
	}
	return nil
}

// Validate is called by the flag parser.
func (c *corpusCommand) Validate() error {
	if err := checkRangePatterns(c.Ranges); err != nil {
		return fmt.Errorf("--ranges: %w", err)
	}
	if c.Repeat < 1 {
		return errors.New("--repeat must be positive")
	}
	if c.Nodes < 0 || c.Days < 0 || c.S3Latency < 0 {
		return errors.New("--nodes, --days and --s3-latency must not be negative")
	}
	return c.Meter.validate()
}

// datasets returns the data sets to create if they do not exist.
func (c *corpusCommand) datasets() []dataset {
	sets := []dataset{
		{
			Name: "recent", Ranges: []string{rulesRange, "1h", "6h", refreshRange, "7d"}, Nodes: 48, Days: 8,
			Interval: scrapeInterval,
		},
		{Name: "month", Ranges: []string{"30d"}, Nodes: 6, Days: 31, Interval: scrapeInterval},
		{
			Name: "year", Ranges: []string{"1y"}, Nodes: 8, Copies: 16, Days: 365, RawDays: 7, Interval: 4 * time.Minute,
			GPUOnly: true,
		},
		{
			Name: "history", Nodes: 625, Days: 90, Interval: 5 * time.Minute, History: true,
			Ranges: []string{
				historyRange, "90d-india", "90d-last-30d", "90d-last-6h", "90d-past", "90d-past-india", "90d-past-30d",
			},
		},
		{
			Name: "pods", Nodes: 256, Days: 21, Interval: scrapeInterval, Pods: true,
			Ranges: []string{
				"pods-present", "pods-boundary", "pods-2h", "pods-1d", "pods-30m",
				"pods-2h-past", "pods-1d-past", "pods-30m-past",
			},
		},
	}
	for i := range sets {
		d := &sets[i]
		if c.Nodes > 0 {
			d.Nodes = c.Nodes
		}
		if c.Days > 0 {
			d.RawDays = (d.RawDays*c.Days + d.Days - 1) / d.Days // Keep the share of raw days, rounded up.
			d.Days = c.Days
		}
	}
	return sets
}

// Run runs the queries on every data set that serves one of the requested ranges.
func (c *corpusCommand) Run(ctx context.Context, targets []*target, stdout io.Writer) error {
	if err := requireKinds(targets, varveKind, victoriaMetricsKind); err != nil {
		return err
	}
	queries, err := readQueries(c.Sets, c.Match)
	if err != nil {
		return err
	}
	var s3 *slowS3
	if c.S3Latency > 0 {
		if err := requireKinds(targets, varveKind); err != nil {
			return err
		}
		if s3, err = startSlowS3(c.S3Latency); err != nil {
			return err
		}
		defer s3.Close()
	}
	if err := os.MkdirAll(c.Dir, 0o777); err != nil {
		return err
	}
	for _, d := range c.datasets() {
		for _, withToday := range []bool{false, true} {
			ranges := c.rangesOf(d, withToday)
			if len(ranges) == 0 {
				continue
			}
			s := session{corpusCommand: c, data: d, withToday: withToday, queries: queries, s3: s3}
			s.report.targets = targets
			if err := s.run(ctx, targets, ranges); err != nil {
				return fmt.Errorf("data set %s: %w", d.Name, err)
			}
			s.writeReport(stdout)
		}
	}
	return nil
}

// rangesOf returns the requested ranges of a data set that read its last day, or those that do not. The latter run on
// stores without that day, which saves sending it, and lets a range end at midnight without touching the ingester.
func (c *corpusCommand) rangesOf(d dataset, withToday bool) (ranges []string) {
	for _, name := range d.Ranges {
		readsToday := dashboardRanges[name].age == 0
		if readsToday == withToday && matchesRange(c.Ranges, name) {
			ranges = append(ranges, name)
		}
	}
	return ranges
}

// session runs the stores side by side, each on a temporary copy of one data set.
type session struct {
	*corpusCommand
	data      dataset
	withToday bool // whether the stores have the last, incomplete day
	queries   []query
	s3        *slowS3 // nil for buckets in directories
	stores    []*store
	report    corpusReport
}

func (s *session) run(ctx context.Context, targets []*target, ranges []string) (err error) {
	if err := s.data.open(ctx, s.Dir); err != nil {
		return err
	}
	for _, t := range targets {
		l, err := s.data.load(ctx, t, s.withToday)
		if err != nil {
			return fmt.Errorf("load %s: %w", t.name, err)
		}
		s.report.loads = append(s.report.loads, l)
	}
	dir, err := os.MkdirTemp(s.Dir, "run-") // copyData makes hard links, which need the same file system.
	if err != nil {
		return err
	}
	defer func() {
		for _, st := range s.stores {
			st.kill()
		}
		err = errors.Join(err, os.RemoveAll(dir))
	}()
	for i, t := range targets {
		if err := s.addStore(ctx, t, s.report.loads[i], filepath.Join(dir, fmt.Sprint(i))); err != nil {
			return fmt.Errorf("%s: %w", t.name, err)
		}
	}
	return s.measureRanges(ctx, ranges)
}

func (s *session) writeReport(w io.Writer) {
	fmt.Fprintf(w, "\n## Data set %s\n\n%s.\n", s.data.Name, &s.data)
	if !s.withToday {
		fmt.Fprintln(w, "The stores have only the whole days.")
	}
	if !s.data.History { // The harness has written those days itself.
		s.report.loadCosts().write(w)
	}
	s.report.write(w, s.All, s.Cold)
	if s.s3 != nil {
		s.report.waits().write(w)
	}
}

func (s *session) measureRanges(ctx context.Context, ranges []string) error {
	end, _ := s.data.queryTimes()
	for _, name := range ranges {
		if err := s.compare(ctx, s.queries, name, end, uncached); err != nil {
			return err
		}
	}
	switch {
	case s.Cold: // A refresh measures the results cache, which a restart would empty.
	case slices.Contains(ranges, refreshRange):
		return s.measureRefresh(ctx, refreshRange, end)
	case slices.Contains(ranges, historyRange):
		// Start one step early, so that the refresh ends within the data set and needs no new samples.
		return s.measureRefresh(ctx, historyRange, end.Add(-dashboardRanges[historyRange].step))
	}
	return nil
}

// addStore starts a store on a copy of its data in dir.
func (s *session) addStore(ctx context.Context, t *target, l loaded, dir string) error {
	if err := copyData(dir, l.dir); err != nil {
		return err
	}
	if s.s3 != nil {
		if err := s.s3.moveBucket(ctx, dir); err != nil {
			return fmt.Errorf("move the bucket to MinIO: %w", err)
		}
	}
	st, err := s.start(ctx, t, dir)
	if err != nil {
		return err
	}
	s.stores = append(s.stores, st)
	return s.data.check(ctx, st, l)
}

// start starts a store and waits for its startup work to end.
func (s *session) start(ctx context.Context, t *target, dir string) (*store, error) {
	_, now := s.data.queryTimes()
	var args []string
	if s.s3 != nil {
		args = append(args, "--objstore.config-file="+s3Config(dir))
	}
	st, err := s.data.startAt(ctx, t, dir, now, args...)
	if err != nil {
		return nil, err
	}
	if err := errors.Join(s.awaitCatalog(ctx, st), st.waitIdle(ctx, 200*time.Millisecond)); err != nil {
		st.kill()
		return nil, err
	}
	return st, nil
}

// queryTimes returns the time at which queries end, and the time on a store's clock when it starts.
func (d *dataset) queryTimes() (end, now time.Time) {
	if d.hasRunFleet() {
		// Samples continue while the clock advances, as in production. After the end of the data, both HA replicas would
		// appear to have failed, and deduplication would read both.
		return d.End.Add(-clockMargin), d.End.Add(-clockMargin)
	}
	// These HA replicas have gaps, so the deduplication of the newest samples would change as the clock passes them.
	return d.End, d.End.Add(clockMargin)
}

// awaitCatalog makes a store on MinIO load its catalog, which a querier does only once, and waits until it sends no
// more requests.
func (s *session) awaitCatalog(ctx context.Context, st *store) error {
	if s.s3 == nil {
		return nil
	}
	day := s.data.day(0)
	if _, err := st.countSamples(ctx, "no_such_metric", day.From, day.To); err != nil {
		return err
	}
	requests := -1
	return poll(ctx, 200*time.Millisecond+2*s.S3Latency, func() (bool, error) {
		before := requests
		requests = s.bucketRequests()
		return requests == before, nil
	})
}

// restart replaces the ith store with a new one on the same data, with empty caches.
func (s *session) restart(ctx context.Context, i int) error {
	old := s.stores[i]
	old.kill()
	if err := removeRangeCaches(old.dir); err != nil {
		return err
	}
	st, err := s.start(ctx, old.target, old.dir)
	if err != nil {
		return err
	}
	s.stores[i] = st
	return nil
}

// requests binds the queries that apply to the named range. Like Grafana, it aligns end to the step, in local time.
func (d *dataset) requests(queries []query, rangeName string, end time.Time) ([]request, error) {
	board := dashboardRanges[rangeName]
	board.end = end.Add(board.zone - board.age).Truncate(board.step).Add(-board.zone)
	if board.withinData {
		// A window at either edge of the whole days would be read in another way, and outweigh a small data set.
		board.end = board.end.Add(-board.step)
		board.length = min(board.length, time.Duration(d.Days-1)*dayLength-board.step)
	}
	board.node = firstNode
	if d.Copies > 1 {
		board.node += "-0" // cloneLabels appends the number of the copy.
	}
	if d.hasRunFleet() {
		board.node = nodeName(0)
	}

	wantRules := rangeName == rulesRange
	var requests []request
	for _, q := range queries {
		isRule := q.Kind == "rule"
		appliesToRange := len(q.Ranges) == 0 || matchesRange(q.Ranges, rangeName)
		if isRule != wantRules || !appliesToRange {
			continue
		}
		req := q.bind(board)
		expr, err := promparser.Parser{}.ParseExpr(req.expr)
		if err != nil {
			return nil, fmt.Errorf("query %q: %w", q.Name, err)
		}
		if !d.GPUOnly || readsYearMetrics(expr) {
			requests = append(requests, req)
		}
	}
	return requests, nil
}

// readsYearMetrics reports whether every matcher for a metric name in expr matches up or one of yearMetrics.
func readsYearMetrics(expr parser.Expr) bool {
	for _, selector := range parser.ExtractSelectors(expr) {
		for _, m := range selector {
			if m.Name != model.MetricNameLabel {
				continue
			}
			available := m.Matches("up") || slices.ContainsFunc(yearMetrics, m.Matches)
			if !available {
				return false
			}
		}
	}
	return true
}

// uncached is the name of a pass of queries that bypasses the results cache.
const uncached = ""

// compare runs each query on one store after another, so that a busy machine affects all of them alike. Unless pass is
// uncached, each query runs once with the results cache on, and pass follows the name of the range in the report.
func (s *session) compare(ctx context.Context, queries []query, rangeName string, end time.Time, pass string) error {
	requests, err := s.data.requests(queries, rangeName, end)
	if err != nil {
		return err
	}
	if pass != uncached {
		rangeName += ", " + pass
	}
	slog.Info("measuring", "range", rangeName, "queries", len(requests))
	for _, req := range requests {
		req.useCache = pass != uncached
		o, err := s.compareOne(ctx, req)
		if err != nil {
			return fmt.Errorf("query %q over %s: %w", req.Name, rangeName, err)
		}
		o.rangeName = rangeName
		s.report.outcomes = append(s.report.outcomes, o)
	}
	return nil
}

// compareOne measures req on all stores.
func (s *session) compareOne(ctx context.Context, req request) (outcome, error) {
	repetitions := s.Repeat
	if req.useCache { // A repetition would find its result in the cache.
		repetitions = 1
	}
	o := outcome{query: req.query}
	var results checker
	runs := make([][]queryRun, len(s.stores))
	for repetition := range repetitions {
		for turn := range s.stores {
			i := (turn + repetition) % len(s.stores) // Alternate the order: AB, BA, AB.
			run, notes, err := s.measure(ctx, i, req, &results)
			if err != nil {
				return o, fmt.Errorf("%s: %w", s.stores[i].name, err)
			}
			runs[i] = append(runs[i], run)
			o.notes = append(o.notes, notes...)
		}
	}
	for _, own := range runs {
		o.runs = append(o.runs, medianRun(own))
	}
	slices.Sort(o.notes)
	o.notes = slices.Compact(o.notes)
	return o, nil
}

// medianRun returns the run with the median CPU time, or the slower of two. It has failed if any run has.
func medianRun(runs []queryRun) queryRun {
	slices.SortFunc(runs, func(a, b queryRun) int { return cmp.Compare(a.cpu, b.cpu) })
	median := runs[len(runs)/2]
	median.leastCPU = runs[0].cpu
	median.mostCPU = runs[len(runs)-1].cpu
	median.failed = slices.ContainsFunc(runs, func(r queryRun) bool { return r.failed })
	return median
}

// measure returns the cost of req on the ith store. A query that fails becomes a note.
func (s *session) measure(ctx context.Context, i int, req request, results *checker,
) (run queryRun, notes []string, err error) {
	execute := s.Meter.measure
	if s.Cold || req.useCache {
		execute = s.Meter.once
	}
	if s.Cold { // A used process would also hide the query's memory in the heap that it has retained.
		if err := errors.Join(s.restart(ctx, i), s.stores[i].resetPeakRSS()); err != nil {
			return run, nil, err
		}
	}

	st := s.stores[i]
	fallbacks := st.fallbacks(ctx)
	before, err := st.usage()
	if err != nil {
		return run, nil, err
	}
	requests := s.bucketRequests()
	c, body, failure := execute(ctx, st, req)
	after, _ := st.usage() // If the store has crashed, the query has failed too.
	run = queryRun{
		cost: c, memory: max(0, after.peakRSS-before.peakRSS), requests: s.bucketRequests() - requests,
		failed: failure != nil,
	}
	if failure != nil {
		notes = []string{fmt.Sprintf("%s failed: %.200v", st.name, failure)}
		return run, notes, s.restart(ctx, i) // It may have crashed, or still be working on the query.
	}

	if notes, err = results.check(st.target, body); err != nil {
		return run, nil, err
	}
	if st.fallbacks(ctx) > fallbacks {
		notes = append(notes, st.name+" fell back")
	}
	hasPlan := st.Kind == varveKind && req.params.Has("query")
	if !s.All || !hasPlan {
		return run, notes, nil
	}
	vectorized, err := st.isVectorized(ctx, req)
	if vectorized {
		notes = append(notes, st.name+" vectorized")
	}
	return run, notes, err
}

// bucketRequests returns the number of requests that all stores have sent to MinIO, including background work.
func (s *session) bucketRequests() int {
	if s.s3 == nil {
		return 0
	}
	total := 0
	for _, n := range s.s3.requestsByOperation() {
		total += n
	}
	return total
}

// fallbacks returns Varve's count of fallbacks to Prometheus' engine, or 0.
func (s *store) fallbacks(ctx context.Context) float64 {
	n, _ := s.metric(ctx, "varve_query_fallbacks_total")
	return n
}

// measureRefresh loads the panels of a range until end with the results cache on, and again one step later. In between,
// it writes the samples of that step, unless the data set has them.
func (s *session) measureRefresh(ctx context.Context, rangeName string, end time.Time) error {
	panels := slices.DeleteFunc(slices.Clone(s.queries), func(q query) bool { return q.Kind != "panel" })
	if err := s.compare(ctx, panels, rangeName, end, "first load"); err != nil {
		return err
	}
	next := end.Add(dashboardRanges[rangeName].step)
	if next.After(s.data.End) {
		step := block.TimeRange{From: end.UnixMilli(), To: next.UnixMilli()}
		for _, st := range s.stores {
			if _, err := s.data.writeLive(ctx, st, step); err != nil {
				return fmt.Errorf("%s: %w", st.name, err)
			}
		}
	}
	return s.compare(ctx, panels, rangeName, next, "refresh")
}
