package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/url"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/pkg/bucket"
)

type capacityCommand struct {
	Dir     string        `required:"" type:"path" help:"Directory for one fleet size. Existing days are reused."`
	Nodes   int           `default:"1250" help:"Simulated nodes of 8 GPUs."`
	Days    int           `default:"90" help:"Days in the report."`
	End     time.Time     `format:"2006-01-02" default:"2026-10-01" help:"Day at whose start the ledger ends."`
	Timeout time.Duration `default:"10m" help:"Maximum duration of a request."`

	Tables []string `default:"teams,users,workloads,goodput,failures,offenders" help:"Tables to measure alone."`

	JobsRounds  int `help:"Compare the Jobs page with the report instead, in this many alternating rounds."`
	BudgetTeams int `help:"Measure the budgets of this many teams instead, on a ledger of only the sums by team."`
}

// Validate is called by the flag parser.
func (c *capacityCommand) Validate() error {
	if c.Nodes < 1 || c.Days < 1 || c.Timeout <= 0 {
		return errors.New("--nodes, --days and --timeout must be positive")
	}
	if c.BudgetTeams < 0 {
		return errors.New("--budget-teams must not be negative")
	}
	return nil
}

// Run measures the capacity report and the history of the fleet page, each as the first request of a new process.
func (c *capacityCommand) Run(ctx context.Context, targets []*target, stdout io.Writer) error {
	if err := requireKinds(targets, varveKind); err != nil {
		return err
	}
	if err := c.writeLedger(ctx); err != nil {
		return err
	}
	// The compactor combines each past month's 1h blocks into one, as it would have done in production.
	if err := compactAll(ctx, targets[0], c.Dir); err != nil {
		return err
	}
	if c.BudgetTeams > 0 {
		return c.measureBudgets(ctx, targets, stdout)
	}
	requests := c.requests()
	costs := make([]requestCosts, len(requests)*len(targets))
	results := newTable("Request", "Store", "GPUs", "Wall, s", "CPU, s", "Peak RSS, MB")
	defer func() { results.write(stdout) }()
	rounds := max(1, c.JobsRounds)
	for round := 1; round <= rounds; round++ {
		for i, req := range requests {
			for k, t := range targets {
				cost := &costs[i*len(targets)+k]
				if err := c.measure(ctx, t, req, cost, "--capacity.price=2"); err != nil {
					return fmt.Errorf("%s, %s: %w", t.name, req.Name, err)
				}
				if round == rounds {
					results.add(req.Name, t.name, c.Nodes*gpusPerNode,
						quantile(cost.wall, 0.5), quantile(cost.cpu, 0.5), quantile(cost.peakRSS, 0.5))
				}
			}
		}
	}
	return nil
}

// requestCosts has the seconds and megabytes of a request in each round.
type requestCosts struct{ wall, cpu, peakRSS []float64 }

// writeLedger uploads the days of the ledger (the series that account for GPU time) that the bucket lacks. They have
// only hourly aggregates, which is what a report reads.
func (c *capacityCommand) writeLedger(ctx context.Context) error {
	bkt, err := bucket.OpenDir(bucketDir(c.Dir))
	if err != nil {
		return err
	}
	written, err := listBlocks(ctx, bucketDir(c.Dir))
	if err != nil {
		return err
	}
	return inParallel(ctx, c.Days, func(i int) error {
		day := block.UTCDays.Day(c.End.AddDate(0, 0, -1-i).UnixMilli())
		// writeDownsampled uploads the raw block last, so a day that has one is complete.
		if len(block.Overlapping(written.Raw, day.From, day.To)) > 0 {
			return nil
		}
		slog.Info("generating the ledger", "day", i+1, "days", c.Days)
		hourly := []downsample.Resolution{downsample.Coarsest()}
		if c.BudgetTeams > 0 {
			return writeDownsampled(ctx, bkt, day, hourly, newDayOfTeams(c.Nodes, c.BudgetTeams, day).shards(c.Nodes)...)
		}
		return writeDownsampled(ctx, bkt, day, hourly, newLedgerDay(c.Nodes, day).shards(c.Nodes)...)
	})
}

const (
	capacityPath = "/api/v1/capacity"
	runsPath     = "/api/v1/gpu/runs"
)

func (c *capacityCommand) requests() []request {
	report := func(name, key, value string) request {
		start := c.End.AddDate(0, 0, -c.Days)
		return request{query: query{Name: name}, path: capacityPath, params: url.Values{
			"start": {start.Format(time.RFC3339)}, "end": {c.End.Format(time.RFC3339)}, "price": {"2"}, key: {value},
			"limit": {"1000"}, // as in the web UI
		}}
	}
	jobs := func(name, order string) request {
		req := report(name, "sort", order)
		req.path = runsPath
		req.params.Del("limit")
		req.params.Del("price") // A trial price would add a note, which checkRuns takes for a fault.
		return req
	}
	if c.JobsRounds > 0 {
		return []request{
			report("Report", "timezone", "UTC"), jobs("Jobs page", "start"), jobs("Jobs page by goodput", "goodput"),
		}
	}
	sum := func(by, metric string) string {
		return fmt.Sprintf("sum by (%s) (sum_over_time(%s[$__interval]))", by, metric)
	}
	states := query{Name: "Fleet page, GPUs by state over 30 days", Kind: "panel"}
	// GPU-seconds divided by the seconds that the ledger covers give the average number of GPUs.
	states.Query = sum("state", teamSeconds) + " / on () group_left () " + sum("", recordedSeconds)
	requests := []request{
		report("First screen", "parts", "findings,summary,forecasts,periods,departments,teams"),
		report("Report", "timezone", "UTC"),
		report("Report of one team", "team", ledgerTeam(0)),
		states.bind(dashboard{end: c.End, length: 30 * dayLength, step: time.Hour}),
	}
	for _, id := range c.Tables {
		requests = append(requests, report("Table "+id, "table", id))
	}
	return requests
}

func (c *capacityCommand) start(ctx context.Context, t *target, args ...string) (*store, error) {
	// The long interval keeps further compactor passes out of the measurement.
	common := []string{"--compactor.interval=24h", fmt.Sprint("--query.timeout=", c.Timeout)}
	return startStore(ctx, t, c.Dir, append(common, args...)...)
}

// measure sends req to a new process of t with further arguments, and adds its cost to results.
func (c *capacityCommand) measure(
	ctx context.Context, t *target, req request, results *requestCosts, args ...string,
) error {
	s, err := c.start(ctx, t, args...)
	if err != nil {
		return err
	}
	defer s.kill()
	if err := s.waitIdle(ctx, 200*time.Millisecond); err != nil {
		return err
	}
	cost, body, err := meter{Timeout: c.Timeout}.once(ctx, s, req)
	switch {
	case err != nil:
	case req.path == runsPath:
		err = checkRuns(body)
	case req.params.Get("table") == "budgets":
		err = c.checkBudgets(body)
	case req.path == capacityPath && !req.params.Has("team") && !req.params.Has("table"):
		err = c.checkHours(body)
	}
	u, usageErr := s.usage()
	if err := errors.Join(err, usageErr); err != nil {
		return err
	}
	results.wall = append(results.wall, cost.wall.Seconds())
	results.cpu = append(results.cpu, cost.cpu.Seconds())
	results.peakRSS = append(results.peakRSS, megabytes(u.peakRSS))
	return s.stop()
}

// checkRuns verifies that a list has runs, and no note that it is incomplete or approximate.
func checkRuns(body []byte) error {
	var page struct {
		Data struct {
			Total int
			Notes []string
		}
	}
	if err := json.Unmarshal(body, &page); err != nil {
		return fmt.Errorf("parse runs: %w", err)
	}
	if page.Data.Total == 0 || len(page.Data.Notes) > 0 {
		return fmt.Errorf("got %d runs and the notes %q; try a new --dir", page.Data.Total, page.Data.Notes)
	}
	slog.Info("listed runs", "total", page.Data.Total)
	return nil
}

// checkHours verifies that a report accounts for all GPUs.
func (c *capacityCommand) checkHours(body []byte) error {
	var report struct {
		Data struct{ Summary []struct{ Value float64 } }
	}
	if err := json.Unmarshal(body, &report); err != nil {
		return fmt.Errorf("parse report: %w", err)
	}
	want := float64(c.Nodes * gpusPerNode * 24 * c.Days)
	for _, total := range report.Data.Summary {
		if within(total.Value, want, 1e-9) {
			return nil
		}
	}
	return fmt.Errorf("the report's summary lacks %g GPU-hours: %v", want, report.Data.Summary)
}
