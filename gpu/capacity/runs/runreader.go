package runs

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/common/model"
	"github.com/thanos-io/objstore"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/table"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/gpu/progress"
	"github.com/varvedb/varve/gpu/run"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// A month can have 100,000 runs, and the history millions. So the runs of the range are found first, and the few that
// extend beyond it are followed by name. Only the facts that filter and sort are read for all runs. The other facts are
// read for the runs of one page.

// maxNamed is the most runs that one query selects by name.
const maxNamed = 5000

// fact is what one query says about a run.
type fact int

const (
	factFirstStart fact = iota
	factLastStart
	factFirstStep
	factEnd
	factInfo
	factGPUs
	factWait
	factInterruptions
	factPhases
	factOpen
	factUnsaved
	factBilled
	factCount
)

// factQueries use only functions that hourly aggregates answer exactly. Each combines the series of a run, of which
// there are several if its team or user has changed.
var factQueries = [factCount]struct {
	operator, function, metric string
	by                         []string // Besides the labels of RunID.
}{
	factFirstStart: {"min", "min_over_time", run.MetricStart, nil},
	factLastStart:  {"max", "last_over_time", run.MetricStart, nil},
	factFirstStep:  {"min", "min_over_time", run.MetricInfo, nil},
	factEnd:        {"max", "last_over_time", run.MetricEnd, nil},
	factInfo: {"max", "max_over_time", run.MetricInfo, []string{
		"team", "user", "state", "condition", "job_name", "job_queue", "upper_bound", "failure",
		"service", "counts_steps", "global_step", "counts_checkpoints",
	}},
	factGPUs:          {"max", "max_over_time", run.MetricGPUs, nil},
	factWait:          {"sum", "max_over_time", run.MetricAttemptWait, []string{"lower_bound"}},
	factInterruptions: {"sum", "sum_over_time", run.MetricInterruptions, []string{"failure"}},
	factPhases:        {"sum", "sum_over_time", run.MetricSeconds, []string{"phase"}},
	factOpen:          {"min", "last_over_time", run.MetricOpenSeconds, []string{"team", "user", "state"}},
	factUnsaved:       {"max", "last_over_time", run.MetricUnsavedSeconds, nil},
	factBilled:        {"sum", "sum_over_time", run.MetricBilledSeconds, []string{"model"}},
}

// factQuery returns PromQL for a fact, which is to be evaluated at the end of s.
func factQuery(f fact, s tally.Scope, matchers ...string) string {
	q := factQueries[f]
	by := append([]string{"cluster", "namespace", "workload", "run", run.BeganUnnamed}, q.by...)
	return fmt.Sprintf("%s%s(%s(%s[%s]))",
		q.operator, tally.Grouping(by), q.function, s.Selector(q.metric, matchers...), model.Duration(s.Span().Length()))
}

// request describes a list of runs.
type request struct {
	billing.Book
	runs  Options
	limit int
}

// List returns a page of at most limit runs, or all runs if limit is 0. The book must have been loaded. bkt has the
// statements with the prices of runs that began before the book's range.
func List(
	ctx context.Context, bkt objstore.Bucket, query rules.QueryFunc, book billing.Book, opts Options, limit int,
) (*Page, error) {
	req := request{Book: book, runs: opts, limit: limit}
	req.Restrict(tenant.RestrictionFromContext(ctx))
	if err := req.CheckDepartment(); err != nil {
		return nil, err
	}
	runs, warnings, err := req.findRuns(ctx, query)
	if err != nil {
		return nil, err
	}
	rr := newRunReader(req, query, warnings)
	if slices.ContainsFunc(runs, func(r *runRecord) bool { return r.Cluster == "" }) {
		rr.req.Cluster = "" // The run has begun before its cluster had a name.
	}
	if runs, err = rr.withGPUsInRange(ctx, runs); err != nil {
		return nil, err
	}
	if err := rr.followBack(ctx, bkt, runs); err != nil {
		return nil, err
	}
	if err := rr.followForward(ctx, runs); err != nil {
		return nil, err
	}
	window := rr.windowOf(runs)
	needsEarlierPrices := window.Start.Before(req.Start) && req.Department == "" // Otherwise followBack has them.
	if needsEarlierPrices {
		if err := rr.req.LoadSpan(ctx, bkt, window); err != nil {
			return nil, err
		}
	}
	page, err := rr.readPage(ctx, runs)
	if err != nil {
		return nil, err
	}
	notes, err := req.runNotes(ctx, rr.query, page.Runs)
	page.Notes = append(page.Notes, notes...)
	return page, err
}

// findRuns returns the runs that have samples with the requested labels in the range, and their factFirstStart there.
func (r *request) findRuns(
	ctx context.Context, query rules.QueryFunc,
) (runs []*runRecord, warnings []string, err error) {
	rd := tally.NewReader(ctx, query)
	var results []*factSink
	for _, part := range r.Parts(r.Span()) {
		results = append(results, startFact(rd, factFirstStart, part, r.runs.matchers...))
	}
	if warnings, err = rd.Wait(); err != nil {
		return nil, nil, err
	}
	byID := map[RunID]*runRecord{}
	for _, starts := range results {
		for i, id := range starts.ids {
			rec := byID[id]
			if rec == nil {
				rec = &runRecord{RunID: id, window: r.Span()}
				byID[id], runs = rec, append(runs, rec)
			}
			rec.facts[factFirstStart] = append(rec.facts[factFirstStart], starts.found[i])
		}
	}
	if len(runs) == 0 {
		return nil, warnings, r.CheckNames(ctx, query)
	}
	return runs, warnings, nil
}

// runReader reads the facts of runs that have been found.
type runReader struct {
	req   request
	query rules.QueryFunc

	mu       sync.Mutex
	warnings []string
}

func newRunReader(req request, query rules.QueryFunc, warnings []string) *runReader {
	req.Team = "" // A run may have had another team for some time.
	return &runReader{req: req, query: query, warnings: warnings}
}

// scan returns a fact of each of the runs during s. It also returns the fact of other runs, if doing so makes the query
// cheaper.
func (rr *runReader) scan(
	ctx context.Context, runs []*runRecord, f fact, s tally.Span, matchers ...string,
) (map[RunID]tally.Amounts, error) {
	if len(runs) == 0 {
		return map[RunID]tally.Amounts{}, nil
	}
	if len(runs) <= maxNamed {
		names := map[string]bool{}
		for _, r := range runs {
			names[r.Workload] = true
		}
		matchers = append(slices.Clip(matchers), tally.IsOneOf("workload", slices.Sorted(maps.Keys(names))))
	}
	spans := []tally.Span{s}
	if f == factBilled {
		spans = s.Split(rr.req.PriceChanges())
	}
	var parts []tally.Scope
	for _, span := range spans {
		parts = append(parts, rr.req.Parts(span)...)
	}
	results := make([]*factSink, len(parts))
	rd := tally.NewReader(ctx, rr.query)
	for i, part := range parts {
		results[i] = startFact(rd, f, part, matchers...)
	}
	warnings, err := rd.Wait()
	if err != nil {
		return nil, err
	}
	rr.mu.Lock()
	rr.warnings = append(rr.warnings, warnings...)
	rr.mu.Unlock()

	byRun := map[RunID]tally.Amounts{}
	for i, result := range results {
		if f == factBilled {
			rr.req.SetPrices(result.found, parts[i].Start)
		}
		for k, id := range result.ids {
			byRun[id] = append(byRun[id], result.found[k])
		}
	}
	return byRun, nil
}

// startedBy returns the runs that may have samples up to t.
func startedBy(runs []*runRecord, t time.Time) []*runRecord {
	latest := float64(t.Add(maxStartCorrection).Unix())
	return slices.DeleteFunc(slices.Clone(runs), func(r *runRecord) bool { return r.start() > latest })
}

// withGPUsInRange drops the runs that have only changed their state in the range, such as a job that was canceled while
// it waited to restart. A run that has started in the range needs no check.
func (rr *runReader) withGPUsInRange(ctx context.Context, runs []*runRecord) ([]*runRecord, error) {
	earlier := startedBy(runs, rr.req.Start)
	gpus, err := rr.scan(ctx, earlier, factGPUs, rr.req.Span())
	if err != nil {
		return nil, err
	}
	lacksGPUs := map[*runRecord]bool{}
	for _, r := range earlier {
		lacksGPUs[r] = gpus[r.RunID] == nil
	}
	return slices.DeleteFunc(runs, func(r *runRecord) bool { return lacksGPUs[r] }), nil
}

// maxPause is how long a run may have no samples, and still be followed beyond the range. maxPause does not limit the
// time for which a run is known to be in the queue again.
const maxPause = 7 * 24 * time.Hour

// followBack widens the windows of the runs that began before the range, and completes their factFirstStart.
func (rr *runReader) followBack(ctx context.Context, bkt objstore.Bucket, runs []*runRecord) error {
	// The first pass looks for all runs, because a run that has resumed states a later start. Each further pass looks
	// twice as far back, but only for the runs that have started before the end of the previous pass.
	searchedFrom := rr.req.Start
	earlier := runs
	for margin := maxPause; len(earlier) > 0 && margin < tally.MaxLength; margin *= 2 {
		before := tally.Span{Start: searchedFrom.Add(-margin), End: searchedFrom}
		if rr.req.Department != "" { // A closed month keeps its departments.
			if err := rr.req.LoadSpan(ctx, bkt, before); err != nil {
				return err
			}
		}
		starts, err := rr.scan(ctx, earlier, factFirstStart, before)
		if err != nil {
			return err
		}
		for _, r := range earlier {
			if start := starts[r.RunID]; start != nil {
				r.facts[factFirstStart] = append(r.facts[factFirstStart], start...)
				r.window.Start = before.Start
			}
		}
		earlier = startedBy(earlier, before.End)
		searchedFrom = before.Start
	}
	return nil
}

// followForward extends the windows of the runs that may go on after the range, up to the present.
func (rr *runReader) followForward(ctx context.Context, runs []*runRecord) error {
	present := tally.HourEnd(rr.req.Now)
	if !rr.req.End.Before(present) {
		return nil
	}
	later, err := rr.scan(ctx, runs, factEnd, tally.Span{Start: rr.req.End, End: rr.req.End.Add(maxPause)})
	if err != nil {
		return err
	}
	requeued, err := rr.scan(ctx, runs, factInfo, rr.req.Span(), tally.InState(run.Requeued))
	if err != nil {
		return err
	}
	for _, r := range runs {
		if later[r.RunID] != nil || requeued[r.RunID] != nil {
			r.window.End = present
		}
	}
	return nil
}

// windowOf returns the span of the windows of some runs.
func (rr *runReader) windowOf(runs []*runRecord) tally.Span {
	window := rr.req.Span()
	for _, r := range runs {
		window = window.Union(r.window)
	}
	return window
}

// read sets some facts of the runs.
func (rr *runReader) read(ctx context.Context, runs []*runRecord, facts ...fact) error {
	// If there are too many runs to select by name, those that lie within the range are read with one scan of the range.
	// The other runs are read by name, so that the scan does not have to cover the whole history.
	var bulk, rest []*runRecord
	for _, r := range runs {
		if len(runs) > maxNamed && rr.req.Span().Contains(r.window) {
			bulk = append(bulk, r)
		} else {
			rest = append(rest, r)
		}
	}
	batches := slices.Collect(slices.Chunk(rest, maxNamed))
	batches = append(batches, bulk)

	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(tally.QueriesAtOnce)
	for _, batch := range batches {
		for _, f := range facts {
			group.Go(func() error {
				byRun, err := rr.scan(ctx, batch, f, rr.windowOf(batch))
				for _, r := range batch {
					r.facts[f] = byRun[r.RunID]
				}
				return err
			})
		}
	}
	return group.Wait()
}

// readRecorded returns the seconds that the model has recorded in each UTC hour in which a run of the window may have
// been starting.
func (rr *runReader) readRecorded(ctx context.Context, window tally.Span) (tally.Timeline, error) {
	hours := tally.Span{Start: window.Start.Add(-progress.MaxStartup).UTC(), End: window.End.UTC()}.WholeHours()
	recorded := tally.Timeline{}
	rd := tally.NewReader(ctx, rr.query)
	rd.StartTimeline(recorded, rr.req.SumOver(ledger.RecordedSeconds, time.Hour, nil), hours.EveryHour())
	_, err := rd.Wait()
	return recorded, err
}

// readPage filters and sorts the runs, and describes those of the requested page.
func (rr *runReader) readPage(ctx context.Context, runs []*runRecord) (*Page, error) {
	opts := rr.req.runs
	if opts.state != "" || len(opts.Words) > 0 {
		if err := rr.read(ctx, runs, factInfo); err != nil {
			return nil, err
		}
		runs = slices.DeleteFunc(runs, func(r *runRecord) bool { return !opts.accepts(r, rr.req.Now) })
	}
	if err := rr.read(ctx, runs, opts.order.needs...); err != nil {
		return nil, err
	}
	// Goodput also needs factInfo, but only of the few runs that may be services or have open time.
	isPlain := func(r *runRecord) bool { return !r.hasServed() && r.facts[factOpen].Sum() == 0 }
	if err := rr.read(ctx, slices.DeleteFunc(slices.Clone(runs), isPlain), factInfo); err != nil {
		return nil, err
	}
	opts.sort(runs)
	shown := table.Page(runs, opts.Offset, rr.req.limit)

	err := rr.read(ctx, shown, factFirstStart, factLastStart, factFirstStep, factEnd,
		factInfo, factGPUs, factWait, factInterruptions, factPhases, factOpen, factUnsaved, factBilled)
	if err != nil {
		return nil, err
	}
	recorded, err := rr.readRecorded(ctx, rr.windowOf(shown))
	if err != nil {
		return nil, err
	}
	for _, r := range shown {
		rr.req.cutToDepartment(r)
	}
	opts.sort(shown) // Their starts are now exact.
	slices.Sort(rr.warnings)
	notes := append([]string{}, rr.req.DescribeSettings()...) // JSON would show nil as null.
	notes = append(notes, rr.req.Disclose(slices.Compact(rr.warnings))...)
	page := &Page{Total: len(runs), Currency: rr.req.Currency, Notes: notes, Runs: []*Run{}}
	page.IsEstimate = rr.req.IsEstimate
	for _, r := range shown {
		if r.facts[factFirstStart] == nil || r.facts[factEnd] == nil || r.facts[factGPUs] == nil {
			return nil, series.Errorf(series.Unavailable, "some varve:run_* series of workload %q are missing; try again, "+
				"and check that no deletion or restriction hides them", r.Workload)
		}
		page.Runs = append(page.Runs, rr.req.describeRun(r, recorded))
	}
	return page, nil
}

// cutToDepartment drops what a run's records say about the time before its team joined the request's department.
func (r *request) cutToDepartment(rec *runRecord) {
	if r.Department == "" || rec.facts[factFirstStart] == nil {
		return
	}
	early := rec.beforeRecords()
	if joined := r.FirstCovered(rec.info().Get("team"), early); joined.After(early.Start) {
		rec.facts[factFirstStart] = tally.Amounts{{Value: float64(joined.Unix())}}
		rec.facts[factLastStart], rec.facts[factWait], rec.facts[factUnsaved] = nil, nil, nil
	}
}

// runNotes says what the list of the range, or the figures of the given runs, may lack.
func (r request) runNotes(ctx context.Context, query rules.QueryFunc, shown []*Run) ([]string, error) {
	for _, d := range shown {
		wider := r.Span().Union(tally.Span{Start: d.Start, End: d.End}.WholeHours())
		r.Start, r.End = wider.Start, wider.End // r is a copy.
	}
	if limit := r.End.Add(-tally.MaxLength); r.Start.Before(limit) { // A scheduler may state any start.
		r.Start = limit
	}
	notes, err := DescribeMissing(ctx, query, r.Scope)
	if err != nil {
		return nil, err
	}
	if r.Department != "" {
		notes = append(notes, "A run has only the days on which its team was in the department.")
	} else if r.Restriction != "" {
		notes = append(notes, fmt.Sprintf("This credential is restricted to %s. The figures cover only those series.",
			r.Restriction))
	}
	if slices.ContainsFunc(shown, func(d *Run) bool { return !d.RecordedFrom.IsZero() }) {
		notes = append(notes, "Some runs began before their first record. Their GPU-hours, goodput and cost omit that time.")
	}
	if slices.ContainsFunc(shown, func(d *Run) bool { return d.WaitIsLowerBound }) {
		notes = append(notes, "Some waits omit any time before the run had pods, as in Kueue. See docs/guides/jobs.md.")
	}
	if slices.ContainsFunc(shown, func(d *Run) bool { return d.Cost == nil }) {
		notes = append(notes, "A run has no cost if its GPUs lack a price. Give one, or start Varve with --capacity.price.")
	}
	return append(notes, tally.DescribeProvisional(r.FirstProvisional(r.Start, r.End))...), nil
}

// DescribeMissing returns a note if the ledger has workloads in hours that have no runs, or if runs are hidden.
func DescribeMissing(ctx context.Context, query rules.QueryFunc, s tally.Scope) ([]string, error) {
	if notes := s.DescribeUnchecked("Runs and goodput", run.TeamSeconds); notes != nil {
		return notes, nil
	}
	if s.Department != "" { // The queries below would read other departments too.
		return nil, nil
	}
	allocated := s.SumOver(ledger.TeamSeconds, time.Hour, nil, tally.InState(tally.AllocatedStates...))
	missing := tally.Timeline{}
	rd := tally.NewReader(ctx, query)
	// A service books its time at each step, and a job its nodes.
	recorded := s.SumOver(run.TeamSeconds, time.Hour, nil) + " or " + s.SumOver(run.TeamNodeSeconds, time.Hour, nil)
	rd.StartTimeline(missing, allocated+" unless ("+recorded+")", s.Span().EveryHour())
	if _, err := rd.Wait(); err != nil || len(missing) == 0 {
		return nil, err
	}

	// GPUs whose workloads are unknown have no runs either, and a backfill would add none. The series of workloads tell
	// the cases apart. There are many such series, so only the busiest hour is read.
	hours := slices.Sorted(maps.Keys(missing))
	busiest := slices.MaxFunc(hours, func(a, b int64) int { return cmp.Compare(missing[a].Sum(), missing[b].Sum()) })
	var named tally.Amounts
	rd = tally.NewReader(ctx, query)
	rd.StartInstant(&named, s.SumOver(ledger.WorkloadSeconds, time.Hour, nil), time.Unix(busiest+3600, 0))
	if _, err := rd.Wait(); err != nil || len(named) == 0 {
		return nil, err
	}

	reason := "their varve:run_* series are missing"
	if s.Restriction != "" {
		reason += ", or this credential cannot see them"
	}
	utc := func(seconds int64) string { return time.Unix(seconds, 0).UTC().Format(time.RFC3339) }
	return []string{fmt.Sprintf("Runs and goodput leave out %d of the hours, because %s. A backfill adds them, but also "+
		"bills those whole days by today's rules. It needs their raw samples, and a server with --web.enable-admin-api. "+
		"Run on one line: %s",
		len(hours), reason, cliutil.ModelBackfill(s.Tenant, utc(hours[0]), utc(hours[len(hours)-1]+3600)))}, nil
}
