package client

import (
	"encoding/json"
	"fmt"
	"io"
	"net/url"
	"strconv"

	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/gpu/capacity"
)

type capacityCmd struct {
	Range       string   `xor:"start,end" placeholder:"NAME" help:"Calendar range: this- or last- followed by day, week, month or year, such as last-week. Weeks start on Monday."`
	Start       string   `xor:"start" placeholder:"TIME" help:"Start of the report: a date, an RFC 3339 timestamp, Unix seconds, or a duration relative to now such as -7d. Defaults to 30 days before the end."`
	End         string   `xor:"end" placeholder:"TIME" help:"End of the report, in the same formats. A date stands for the start of that day. The forecast is made as of this time. Defaults to now."`
	Timezone    string   `placeholder:"ZONE" help:"Time zone of dates, days and months. Defaults to the server's --capacity.timezone."`
	Period      string   `placeholder:"NAME" help:"Length of the rows over time: day, week or month."`
	Cluster     string   `placeholder:"NAME" help:"Report on one cluster only."`
	Price       []string `sep:"none" placeholder:"[MODEL=]PRICE" help:"Price of a GPU-hour, for the models whose name contains MODEL, or else for all others. Can be repeated. Defaults to the server's --capacity.price."`
	EnergyPrice string   `placeholder:"PRICE" help:"Price of a kWh. Defaults to the server's --capacity.energy-price."`
	Currency    string   `placeholder:"NAME" help:"Currency of the prices."`

	JSON   bool   `xor:"format" help:"Print the API's response."`
	CSV    bool   `xor:"format" help:"Print CSV, with one figure per line."`
	Table  string `xor:"format" placeholder:"NAME" help:"Print one table as CSV: teams, workloads, periods, clusters, models, racks or offenders."`
	HTML   bool   `xor:"format" help:"Print a self-contained web page with charts."`
	PromQL bool   `name:"promql" help:"Show the query behind each figure. JSON, HTML and --csv always include them."`

	serverFlags
}

func (*capacityCmd) Help() string {
	return `Examples:

	varve capacity --range=last-week
	varve capacity --range=last-month --timezone=America/New_York --price=H100=2.50 --price=1.20 --html > report.html
	varve capacity --start=2026-01-01 --table=teams > teams.csv`
}

func (c *capacityCmd) Run(e cli.Env) error {
	format := "text"
	for name, chosen := range map[string]bool{"json": c.JSON || c.Table != "", "csv": c.CSV, "html": c.HTML} {
		if chosen {
			format = name
		}
	}
	params := url.Values{
		"range": {c.Range}, "start": {c.Start}, "end": {c.End}, "timezone": {c.Timezone}, "period": {c.Period},
		"cluster": {c.Cluster}, "price": c.Price, "energy_price": {c.EnergyPrice}, "currency": {c.Currency},
		"format": {format}, "promql": {strconv.FormatBool(c.PromQL)},
	}
	body, err := c.call(e.Ctx, "capacity", params, nil, nil)
	if err != nil {
		return err
	}
	defer body.Close()
	if c.Table == "" {
		_, err = io.Copy(e.Stdout, body)
		return err
	}
	// One table has no room for the report's notes, so they go to standard error.
	var response struct{ Data capacity.Report }
	if err := json.NewDecoder(body).Decode(&response); err != nil {
		return fmt.Errorf("read the report: %w", err)
	}
	for _, note := range response.Data.Caveats() {
		fmt.Fprintln(e.Stderr, note)
	}
	return response.Data.WriteCSV(e.Stdout, c.Table)
}
