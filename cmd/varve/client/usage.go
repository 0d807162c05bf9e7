package client

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/usage"
)

type usageCmd struct {
	Metric    string `placeholder:"REGEX" help:"Show only the metrics whose whole name matches."`
	UnusedFor string `placeholder:"DURATION" help:"Show only the metrics that nothing needs, and nothing has read for this long, such as 30d."`
	Top       uint   `default:"30" help:"Number of metrics to list, or 0 for all. Totals and rules always cover all."`
	Format    string `enum:"text,json,prometheus,varve" default:"text" help:"Output format. One of: ${enum}. The last two are relabeling rules, and need --unused-for."`

	serverFlags
}

func (*usageCmd) Help() string {
	return `This needs an unrestricted token, and drops nothing by itself.

Examples:

	varve usage --metric='node_.+'
	varve usage --unused-for=30d --format=prometheus`
}

func (c *usageCmd) Run(e cli.Env) error {
	wantsRules := c.Format == "prometheus" || c.Format == "varve"
	if wantsRules && c.UnusedFor == "" {
		return errors.New("relabeling rules need --unused-for, such as --unused-for=30d")
	}
	var report usage.Report
	params := url.Values{"metric": {c.Metric}, "unused_for": {c.UnusedFor}, "limit": {fmt.Sprint(c.Top)}}
	if err := c.fetch(e.Ctx, "status/usage", params, &report); err != nil {
		return err
	}

	if c.Format == "json" {
		return json.NewEncoder(e.Stdout).Encode(report)
	}
	if wantsRules {
		printUsageNotes(e.Stderr, report)
		_, err := io.WriteString(e.Stdout, report.Rules[c.Format])
		return err
	}
	if err := printUsage(e.Stdout, report); err != nil {
		return err
	}
	printUsageNotes(e.Stdout, report)
	if c.UnusedFor != "" && report.Total.Metrics > 0 {
		fmt.Fprintln(e.Stdout, "For rules that drop these metrics, add --format=prometheus or --format=varve.")
	}
	return nil
}

type usageRow struct {
	Metric   string    `column:"METRIC"`
	Series   int64     `column:"ACTIVE SERIES"`
	Bytes    string    `column:"BYTES/DAY"`
	Labels   string    `column:"MOST VALUES"`
	LastRead time.Time `column:"LAST READ (UTC)"`
	NeededBy string    `column:"NEEDED BY"`
	ReadAs   string    `column:"READ AS"`
}

func printUsage(w io.Writer, report usage.Report) error {
	var rows []usageRow
	for _, m := range report.Metrics {
		var counts []string
		for _, l := range m.Labels {
			counts = append(counts, fmt.Sprintf("%s (%d)", l.Name, l.Values))
		}
		size := "-" // Unknown, because the measured blocks do not have the metric.
		if m.BytesPerDay > 0 {
			size = cliutil.Bytes(m.BytesPerDay)
		}
		rows = append(rows, usageRow{
			Metric: usageCell(m.Name), Series: m.ActiveSeries, Bytes: size, Labels: usageCell(counts...),
			LastRead: m.LastRead, NeededBy: usageCell(m.NeededBy...), ReadAs: fmt.Sprintf("%.80s", usageCell(m.ReadAs)),
		})
	}
	if err := cliutil.List(w, false, rows); err != nil {
		return err
	}
	total := report.Total
	totals := []string{cliutil.Plural(total.Metrics, "metric"), cliutil.Count(total.ActiveSeries) + " active series"}
	if total.BytesPerDay > 0 {
		totals = append(totals, cliutil.Bytes(total.BytesPerDay)+" per day")
	}
	_, err := fmt.Fprintf(w, "\nIn all: %s.\n", strings.Join(totals, ", "))
	return err
}

// usageCell joins texts that senders and readers have chosen, which must not control the terminal.
func usageCell(texts ...string) string {
	text := strings.Join(texts, ", ")
	if strings.ContainsFunc(text, func(r rune) bool { return !strconv.IsPrint(r) }) {
		return strconv.Quote(text)
	}
	return cmp.Or(text, "-")
}

func printUsageNotes(w io.Writer, report usage.Report) {
	fmt.Fprintf(w, "Reads have been recorded since %s UTC.\n", cliutil.Time(report.RecordedSince.UnixMilli()))
	for _, note := range report.Notes {
		fmt.Fprintln(w, note)
	}
}
