package client

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/input"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/rules/backtest"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/ruler/api"
	"github.com/varvedb/varve/ruler/recompute"
)

type rulesCmd struct {
	Status   rulesStatusCmd   `cmd:"" default:"withargs" help:"Name the rules that ran ahead of their inputs."`
	Check    rulesCheckCmd    `cmd:"" help:"Validate rule files."`
	Backtest rulesBacktestCmd `cmd:"" help:"Report when alerts would have fired in the past. Writes nothing."`
	Backfill rulesBackfillCmd `cmd:"" help:"Compute recording rules over the past, at the steps that have no results."`
}

type rulesStatusCmd struct {
	formatFlag
	serverFlags
}

func (*rulesStatusCmd) Help() string {
	return `This is the default command. With each time range, it prints the backfill that mends the recorded results.`
}

func (c *rulesStatusCmd) Run(e cli.Env) error {
	type rule struct{ Name string }
	type group struct{ Rules []rule }
	type answer struct {
		Groups   []group
		Outdated []recompute.Outdated
	}
	response, err := decode[answer](c.get(e.Ctx, "rules", url.Values{"type": {"record"}}))
	if err != nil {
		return err
	}
	for _, warning := range response.Warnings {
		fmt.Fprintln(e.Stderr, "Warning:", warning)
	}
	list := response.Data.Outdated
	if c.wantsJSON() {
		return json.NewEncoder(e.Stdout).Encode(append([]recompute.Outdated{}, list...))
	}
	// The model's rules run for every tenant, so only others show that the tenant is the intended one.
	hasOwnRules := slices.ContainsFunc(response.Data.Groups, func(g group) bool {
		return slices.ContainsFunc(g.Rules, func(r rule) bool { return !series.IsModelMetric(r.Name) })
	})
	if !hasOwnRules {
		fmt.Fprintln(e.Stdout, "This tenant has no recording rules of its own. To choose another one, pass --tenant.")
	} else if len(list) == 0 {
		fmt.Fprintln(e.Stdout, "No recording rule is known to have run ahead of its inputs.")
	}
	for _, o := range list {
		fmt.Fprintf(e.Stdout, "%s\n    %s%s\n", cliutil.Printable(o.Summary), o.Command, c.connectionFlags())
	}
	return nil
}

type rulesCheckCmd struct {
	Files []string `arg:"" name:"file" type:"existingfile" help:"Prometheus rule files."`
}

func (c *rulesCheckCmd) Run(e cli.Env) (errs error) {
	// The GPU model has the built-in alerts. It is needed only to warn of alerts that reuse their names.
	model, err := gpu.New(gpu.DefaultConfig())
	if err != nil {
		return err
	}
	for _, file := range c.Files {
		content, groups, err := readRuleFile(file)
		if err != nil {
			errs = errors.Join(errs, err)
			continue
		}
		fmt.Fprintf(e.Stdout, "%s is valid: %s\n", file, describeRuleFile(content, groups))
		for _, warning := range model.Clashes(groups...) {
			fmt.Fprintln(e.Stdout, "Warning:", warning)
		}
	}
	return errs
}

func readRuleFile(name string) ([]byte, []*rules.Group, error) {
	content, err := input.ReadFile(name)
	if err != nil {
		return nil, nil, err
	}
	groups, err := gpu.Parse(name, content, gpu.DefaultConfig().Defaults)
	return content, groups, err
}

func describeRuleFile(content []byte, groups []*rules.Group) string {
	// A source file describes an exporter, instead of holding rules.
	if gpu.IsSource(content) {
		return "a source of the GPU model"
	}
	numRules := 0
	for _, g := range groups {
		numRules += len(g.Rules)
	}
	return cliutil.Plural(numRules, "rule")
}

// replayFlags are shared by backtests and backfills.
type replayFlags struct {
	File string `arg:"" optional:"" type:"existingfile" help:"Prometheus rule file. Can be omitted with --gpu."`

	Start cliutil.TimeFlag `required:"" placeholder:"TIME" help:"Start of the time range: an RFC 3339 timestamp, a date, Unix seconds, or a duration relative to now such as -30d."`
	End   cliutil.TimeFlag `placeholder:"TIME" help:"End of the time range, in the same formats. Defaults to now."`
	GPU   bool             `name:"gpu" help:"Compute the GPU model as well, instead of reading its stored series."`

	serverFlags
}

// replay sends the file to an endpoint and passes the events of the response to handle. It returns the time range of
// the flags, cut off at the present.
func (c *replayFlags) replay(
	e cli.Env, endpoint string, params url.Values, handle func(api.Event),
) (start, end time.Time, err error) {
	from := c.Start.Millis(e.Now(), 0)
	to := c.End.Millis(e.Now(), e.Now().UnixMilli())
	// The server gets from and to as the user gave them. start and end are only for the caller's report.
	start = time.UnixMilli(from).UTC()
	end = time.UnixMilli(min(to, e.Now().UnixMilli())).UTC()
	if c.File == "" && !c.GPU && !params.Has("rule") {
		return start, end, errors.New("expected a rule file, --gpu, or both; a backfill also accepts --rule")
	}
	var content []byte
	if c.File != "" {
		if content, err = os.ReadFile(c.File); err != nil {
			return start, end, err
		}
	}

	params.Set("file", c.File)
	params.Set("start", formatSeconds(from))
	params.Set("end", formatSeconds(to))
	params.Set("gpu", strconv.FormatBool(c.GPU))
	body, err := c.call(e.Ctx, "rules/"+endpoint, params, http.Header{"Content-Type": {"application/yaml"}}, content)
	if err != nil {
		return start, end, err
	}
	defer body.Close()
	return start, end, readEvents(e, body, handle)
}

// readEvents passes a stream of JSON events to handle, until one of them reports an error or the end.
func readEvents(e cli.Env, body io.Reader, handle func(api.Event)) error {
	progress := cliutil.NewProgress(e.Stderr, e.Now)
	defer progress.End()
	decoder := json.NewDecoder(body)
	for {
		var event api.Event
		if err := decoder.Decode(&event); err != nil {
			return fmt.Errorf("response ended early: %w", err)
		}
		if event.Error != "" {
			return errors.New(event.Error)
		}
		if event.Done {
			return nil
		}

		if event.Day != nil {
			progress.End() // The handler is about to print a line.
		}
		handle(event)
		if event.Progress > 0 {
			progress.Show(fmt.Sprintf("%.0f%%%s", 100*event.Progress, progress.ETA(int64(event.Progress*1e6), 1e6)))
		}
	}
}

type rulesBacktestCmd struct {
	Incidents string        `type:"existingfile" placeholder:"FILE" help:"CSV file of known incidents to score the alerts against. Its columns are start, optionally end, and labels that an alert must have, such as node."`
	MaxLead   time.Duration `default:"2h" help:"How long before an incident a firing counts as a warning of it."`

	Firings int `default:"10" placeholder:"N" help:"Number of firings to list for each alert. JSON has all of them."`

	formatFlag
	replayFlags
}

func (*rulesBacktestCmd) Help() string {
	return `Recording rules in the file are computed in memory. With --gpu and no alerts in the file, the built-in alerts
are tested. Each firing counts as one notification, before Alertmanager groups or repeats them.

Examples:

	varve rules backtest --start=-30d alerts.yml
	varve rules backtest --start=2026-01-01 --gpu --incidents=incidents.csv`
}

func (c *rulesBacktestCmd) readIncidents() ([]backtest.Incident, error) {
	if c.Incidents == "" {
		return nil, nil
	}
	content, err := os.ReadFile(c.Incidents)
	if err != nil {
		return nil, err
	}
	return backtest.ParseIncidents(content)
}

func (c *rulesBacktestCmd) Run(e cli.Env) error {
	incidents, err := c.readIncidents()
	if err != nil {
		return fmt.Errorf("%s: %w", c.Incidents, err)
	}

	var names []string
	var firings []rules.Firing
	start, end, err := c.replay(e, "backtest", url.Values{}, func(event api.Event) {
		names = append(names, event.Alerts...)
		firings = append(firings, event.Firings...)
		for _, warning := range event.Warnings {
			fmt.Fprintln(e.Stderr, "Warning:", warning)
		}
	})
	if err != nil {
		return err
	}

	report := backtest.NewReport(start, end, names, firings)
	if c.Incidents != "" {
		if err := c.score(e, report, incidents); err != nil {
			return err
		}
	}
	if c.wantsJSON() {
		return json.NewEncoder(e.Stdout).Encode(report)
	}
	return report.Print(e.Stdout, c.Firings)
}

// score fails if a column that is not a label, such as a ticket's number, leaves nothing to report.
func (c *rulesBacktestCmd) score(e cli.Env, report *backtest.Report, incidents []backtest.Incident) error {
	unknown := report.Score(incidents, c.MaxLead)
	if len(unknown) == 0 {
		return nil
	}
	err := fmt.Errorf("%s: the columns %q are not labels of any alert that fired, so no alert matches an incident "+
		"that has a value there; remove or rename them", c.Incidents, unknown)
	if !slices.ContainsFunc(report.Alerts, func(a *backtest.Alert) bool { return a.Hits > 0 }) {
		return err
	}
	fmt.Fprintln(e.Stderr, "Warning:", err)
	return nil
}

type rulesBackfillCmd struct {
	DryRun  bool `help:"Only print the series that would be written or replaced."`
	Replace bool `help:"Delete the stored series that have a rule's name and static labels, whoever wrote them, and record every step again. \"varve bucket undo\" reverses it. The server must run with --web.enable-admin-api."`

	Rule []string `sep:"none" placeholder:"METRIC" help:"Use the server's rules for this metric. Can be repeated."`

	replayFlags
}

func (*rulesBackfillCmd) Help() string {
	return `For each UTC day in the time range, a rule records the steps at which no series has its name and static labels.
Nothing that is stored changes, unless you pass --replace. This needs the admin scope. Days whose raw samples have
expired are left alone. With --rule in place of a file, the time range is not widened to whole days.

Examples:

	varve rules backfill --start=-90d rules.yml
	varve rules backfill --start=-7d --replace --dry-run rules.yml
	varve rules backfill --start=2026-12-01 --end=2026-12-03 --gpu --replace`
}

func (c *rulesBackfillCmd) Run(e cli.Env) error {
	counts := map[recompute.Outcome]int{} // Days by outcome.
	failed := 0                           // Failed evaluations.
	var operation int64                   // The ID to undo, which is printed even if a later day fails.
	defer func() {
		if operation > 0 {
			fmt.Fprintf(e.Stderr, "To reverse this, run:\n    varve bucket undo%s %d\n", c.tenantFlag(), operation)
		}
	}()

	changed := recompute.Added
	heading := "Series to add to"
	if c.Replace {
		changed = recompute.Replaced
		heading = "Series to replace"
	}
	params := url.Values{"dry_run": {strconv.FormatBool(c.DryRun)}, "replace": {strconv.FormatBool(c.Replace)}}
	for _, metric := range c.Rule {
		params.Add("rule", metric)
	}
	_, _, err := c.replay(e, "backfill", params, func(event api.Event) {
		if event.Series != nil && (c.DryRun || c.Replace) {
			fmt.Fprintf(e.Stdout, "%s, %s\n", heading, strings.Join(event.Series, "\n  "))
		}
		if d := event.Day; d != nil {
			counts[d.Outcome]++
			failed += d.Failed
			// All days of a request extend one operation, so the last ID undoes them all.
			operation = d.Operation
			line := fmt.Sprintf("%s  %-9s %9s samples  %s", d.Day.Format(time.DateOnly), d.Outcome, cliutil.Count(d.Samples),
				strings.Join(d.Reasons, "; "))
			fmt.Fprintln(e.Stdout, strings.TrimSpace(line))
		}
	})
	if err != nil && len(counts) > 0 {
		return fmt.Errorf("%w; to resume, set --start to the day after the last one printed", err)
	}
	if err != nil || c.DryRun {
		return err
	}

	fmt.Fprintf(e.Stdout, "Days: %d %s, %d unchanged, %d skipped.\n",
		counts[changed], changed, counts[recompute.Unchanged], counts[recompute.Skipped])
	switch {
	case failed > 0:
		return fmt.Errorf("%s failed; the other steps have been recorded", cliutil.Plural(failed, "evaluation"))
	case counts[recompute.Skipped] > 0 && counts[changed] == 0:
		return errors.New("no day could be computed")
	case counts[changed] == 0 && !c.Replace:
		fmt.Fprintln(e.Stdout, "At every step, the rules either return nothing or already have results; see --replace.")
	}
	return nil
}
