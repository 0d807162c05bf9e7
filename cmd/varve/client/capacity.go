package client

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/url"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/gpu/capacity/report"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/httpapi"
)

type capacityCmd struct {
	Range    string           `xor:"start" placeholder:"RANGE" help:"A duration up to the end, such as 7d, a month such as 2026-11, a quarter such as 2026-Q4, or this- or last- followed by day, week, month, quarter or year, such as last-week. Weeks start on Monday. A report covers whole hours."`
	Start    cliutil.TimeFlag `xor:"start" placeholder:"TIME" help:"Start of the report: a date, an RFC 3339 timestamp, Unix seconds, or a duration relative to now such as -7d. Defaults to 30 days before the end."`
	End      cliutil.TimeFlag `placeholder:"TIME" help:"End of the report, in the same formats. A date stands for the start of that day. Defaults to now. The forecast is made as of this flag, whatever --range is."`
	Timezone string           `placeholder:"ZONE" help:"Time zone of dates and days. Defaults to the server's --capacity.timezone, in which the months of bills always begin."`
	Period   string           `placeholder:"NAME" help:"Length of the rows over time: day, week, month or quarter."`
	Cluster  string           `placeholder:"NAME" help:"Report on one cluster only."`
	Team     string           `placeholder:"NAME" help:"Report on one team only."`

	Department string `placeholder:"NAME" help:"Report on one department only, or with none on the teams without one. That leaves out failures, quotas, forecasts and other figures of the fleet."`

	Sort string `placeholder:"NAME" help:"Order of teams, users and workloads: waste, which is the default, or cost. With --table, also any of its columns, the largest first. Order of runs: start, which is the default, duration, gpus, wait, interruptions, goodput or cost."`

	Limit       string   `placeholder:"N" help:"Most rows in a table, or 0 for all. Defaults to 20 in text, and otherwise to all."`
	Price       []string `sep:"none" placeholder:"[MODEL=]PRICE" help:"Price of a GPU-hour, for the models whose name has the words MODEL, or else for all others. Can be repeated. The report is then an estimate that ignores the server's prices and closed months."`
	EnergyPrice string   `placeholder:"PRICE" help:"Price of a kWh. Defaults to the server's --capacity.energy-price."`
	Currency    string   `placeholder:"NAME" help:"Currency of the prices."`

	Format string   `enum:"auto,text,json,html,csv" default:"auto" help:"Output format. One of: ${enum}. The default follows the extension of --output-file, and is otherwise text, or CSV with any --table but purchase. HTML is a self-contained web page with charts."`
	File   string   `name:"output-file" type:"path" placeholder:"FILE" help:"Write to this file instead of standard output. {date} in its name stands for today's date. If the command fails, the file stays as it was."`
	All    bool     `help:"Print all figures, forecasts and tables as text, not only the findings and the main totals. --sort, --limit and --period imply it. JSON and HTML are complete by default."`
	Table  string   `placeholder:"NAME" help:"Print all rows of one table, as CSV, JSON or text: teams, departments, chargeback for cost centers, months, corrections, correction-totals by cause, budgets, growth for the workloads of a team or department that grew most, users, workloads, oversized for those that fit a smaller MIG profile, tokens for the cost of each served model, goodput, quotas, moves for the quota to move, failures, unexplained, maintenance, offenders, causes, availability, models, racks, clusters, reconciliation, periods, or focus for FinOps FOCUS 1.2. The table purchase plans how many GPUs to buy. The table runs lists jobs, and prints only as many as --limit, which defaults to 20 in text."`
	Parts  []string `placeholder:"NAME" help:"Print only these parts, or with --table these too: summary, findings, forecasts, or the names of tables."`
	PromQL bool     `name:"promql" help:"Show the query behind each figure that is printed. JSON and HTML always include them."`
	Width  int      `placeholder:"N" help:"Width of the text in characters. Wider tables are printed in parts. Defaults to the terminal's width, or else 80."`

	Runs     runFlags      `embed:""`
	Purchase purchaseFlags `embed:""`

	serverFlags
}

// runFlags apply only to --table=runs.
type runFlags struct {
	User      string `placeholder:"NAME" help:"List the runs of one user only."`
	State     string `placeholder:"NAME" help:"List the runs in one state only, such as running, completed or failed."`
	Namespace string `placeholder:"NAME" help:"List the runs of one namespace only."`
	Workload  string `placeholder:"NAME" help:"List the runs of one workload or Slurm job ID only."`
	Run       string `placeholder:"ID" help:"List only the runs with this value in the column run."`
	Search    string `placeholder:"TEXT" help:"List only the runs that have each of these words in their name, workload, team, user or cluster, in any case."`
	Order     string `placeholder:"NAME" help:"Direction in which runs are sorted: desc, which is the default, or asc."`
	Offset    int    `placeholder:"N" help:"Number of runs to skip."`
}

// purchaseFlags apply only to --table=purchase.
type purchaseFlags struct {
	NeededOn      string   `placeholder:"DATE" help:"With --table=purchase, the date on which the GPUs are needed. Defaults to 90 days from now, and can be up to two years ahead."`
	Share         string   `placeholder:"SHARE" help:"With --table=purchase, the share of hours that are to have no queue, from 50% to 100%. Defaults to 95%."`
	PurchasePrice []string `sep:"none" placeholder:"[MODEL=]PRICE" help:"With --table=purchase, the price of buying one GPU, with models as in --price. Can be repeated. Without it, the plan has the cost of a year of GPU-hours."`
}

func (*capacityCmd) Help() string {
	return `Examples:

	varve capacity --range=last-week
	varve capacity --range=last-week --all | less
	varve capacity --range=last-week --output-file='capacity-{date}.html'
	varve capacity --range=last-month --timezone=Asia/Tokyo --price=H100=2.50 --price=1.20 --format=html > report.html
	varve capacity --range=7d --team=robotics --sort=cost
	varve capacity --range=7d --table=runs --user=ada --sort=goodput --order=asc --format=text
	varve capacity --table=purchase --needed-on=2027-06-01 --share=95% --purchase-price=H100=28000
	varve capacity --range=2026-11 --table=focus > focus.csv`
}

func (c *capacityCmd) listsRuns() bool { return c.Table == "runs" }

// Validate is called by the flag parser.
func (c *capacityCmd) Validate() error {
	if c.All && c.Table != "" {
		return errors.New("--all and --table can't be used together")
	}
	if c.listsRuns() {
		return nil
	}
	if c.Runs != (runFlags{}) {
		return errors.New("--user, --state, --namespace, --workload, --run, --search, --order and --offset " +
			"require --table=runs")
	}
	if c.Table != "" && c.Limit != "" {
		return errors.New("--limit and --table can't be used together, except with --table=runs")
	}
	return nil
}

// outputFormat resolves --format=auto, and checks that the format fits --table.
func (c *capacityCmd) outputFormat() (string, error) {
	oneTable := c.Table != ""
	format := c.Format
	extension := strings.ToLower(strings.TrimPrefix(filepath.Ext(c.File), "."))
	if format == "auto" && slices.Contains([]string{"json", "html", "csv"}, extension) {
		format = extension
	}
	switch format {
	case "auto":
		if oneTable && c.Table != "purchase" && len(c.Parts) == 0 { // A plan is for people to read.
			return "csv", nil
		}
		return "text", nil
	case "csv":
		if !oneTable {
			return "", errors.New("--format=csv requires --table, such as --table=teams")
		}
	case "html":
		if oneTable && !c.listsRuns() {
			return "", errors.New("--table requires --format=csv, --format=json or --format=text")
		}
	}
	return format, nil
}

func (c *capacityCmd) Run(e cli.Env) error {
	// The report is buffered, so that one that fails midway leaves no part of itself in a file or a pipe.
	var whole bytes.Buffer
	if err := c.print(e, &whole); err != nil {
		return err
	}
	write := func(w io.Writer) error {
		_, err := whole.WriteTo(w)
		return err
	}
	if c.toStdout() {
		return write(e.Stdout)
	}
	return writeOutput(e.Stdout, strings.ReplaceAll(c.File, "{date}", e.Now().Format(time.DateOnly)), write)
}

func (c *capacityCmd) toStdout() bool { return c.File == "" || c.File == "-" }

func (c *capacityCmd) print(e cli.Env, out io.Writer) error {
	format, err := c.outputFormat()
	if err != nil {
		return err
	}
	width := report.DefaultWidth
	if c.toStdout() {
		width = terminalWidth(e.Stdout)
	}
	params := url.Values{
		"range":        {c.Range},
		"start":        {string(c.Start)},
		"end":          {string(c.End)},
		"timezone":     {c.Timezone},
		"cluster":      {c.Cluster},
		"price":        c.Price,
		"energy_price": {c.EnergyPrice},
		"currency":     {c.Currency},
		"team":         {c.Team},
		"department":   {c.Department},
		"sort":         {c.Sort},
		"limit":        {c.Limit},
		"table":        {c.Table},
		"parts":        {strings.Join(c.Parts, ",")},
		"user":         {c.Runs.User},
		"state":        {c.Runs.State},
		"namespace":    {c.Runs.Namespace},
		"workload":     {c.Runs.Workload},
		"run":          {c.Runs.Run},
		"search":       {c.Runs.Search},
		"order":        {c.Runs.Order},
		"offset":       {strconv.Itoa(c.Runs.Offset)},
		"period":       {c.Period},
		"format":       {format},
		"all":          {strconv.FormatBool(c.All)},
		"promql":       {strconv.FormatBool(c.PromQL)},
		"width":        {strconv.Itoa(cmp.Or(c.Width, width))},
	}
	params.Set("date", c.Purchase.NeededOn)
	params.Set("share", c.Purchase.Share)
	params["purchase_price"] = c.Purchase.PurchasePrice
	params.Set("notes", strconv.FormatBool(format == "csv"))

	body, err := c.call(e.Ctx, "capacity", params, nil, nil)
	if err != nil {
		return err
	}
	defer body.Close()
	rest := bufio.NewReader(body)
	if format == "csv" { // CSV has no room for the notes, so they go to standard error.
		var notes []string
		line, err := rest.ReadBytes('\n')
		if err := cmp.Or(err, json.Unmarshal(line, &notes)); err != nil {
			return fmt.Errorf("read the notes of the report: %w", err)
		}
		for _, note := range notes {
			fmt.Fprintln(e.Stderr, note)
		}
	}
	if _, err := rest.WriteTo(out); err != nil {
		return fmt.Errorf("read the report: %w", err)
	}
	return nil
}

func terminalWidth(out io.Writer) int {
	width := cliutil.TerminalWidth(out)
	if width == 0 {
		return report.DefaultWidth
	}
	return max(width, report.MinWidth)
}

type gpuSuspectsCmd struct {
	End     cliutil.TimeFlag `placeholder:"TIME" help:"End of the 28 days: a date, an RFC 3339 timestamp, Unix seconds, or a duration relative to now such as -7d. Defaults to now."`
	Cluster string           `placeholder:"NAME" help:"Rank the nodes of one cluster only."`

	formatFlag
	serverFlags
}

func (c *gpuSuspectsCmd) Run(e cli.Env) error {
	body, err := c.call(e.Ctx, "gpu/suspects", url.Values{"end": {string(c.End)}, "cluster": {c.Cluster}}, nil, nil)
	if err != nil {
		return err
	}
	defer body.Close()
	if c.wantsJSON() {
		_, err = io.Copy(e.Stdout, body)
		return err
	}
	response, err := httpapi.Read[report.Suspects](body)
	if err != nil {
		return fmt.Errorf("read the suspects: %w", err)
	}
	return response.Data.WriteText(e.Stdout)
}
