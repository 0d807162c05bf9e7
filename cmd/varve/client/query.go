package client

import (
	"bufio"
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/cmd/varve/cli"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/pkg/input"
	"github.com/varvedb/varve/pkg/secret"
)

type queryCmd struct {
	Query   string            `arg:"" help:"PromQL expression."`
	Time    cliutil.TimeFlag  `xor:"start,end,step" placeholder:"TIME" help:"Time of an instant query: an RFC 3339 timestamp, a date, Unix seconds, or a duration relative to now such as -7d. Defaults to now."`
	Start   cliutil.TimeFlag  `xor:"start" placeholder:"TIME" help:"Start of a range query, in the same formats."`
	End     cliutil.TimeFlag  `xor:"end" placeholder:"TIME" help:"End of a range query, in the same formats. Defaults to now."`
	Step    string            `xor:"step" placeholder:"DURATION" help:"Step of a range query, as a duration or in seconds. Defaults to a round value that gives at most 250 steps."`
	Param   map[string]string `mapsep:"none" placeholder:"NAME=VALUE" help:"Further parameter of the HTTP API, such as dedup=false or timeout=30s. Can be repeated."`
	NoCache bool              `help:"Bypass the results cache."`
	Explain bool              `help:"Print the plan instead of running the query."`
	Analyze bool              `help:"Run the query, and print the plan with statistics instead of the result."`
	Format  string            `enum:"text,json" default:"text" help:"Output format: the result or plan (text), or the API's response (json)."`

	serverFlags
}

func (*queryCmd) Help() string {
	return `If the start of a range query is relative to now, it is rounded down to a multiple of the step, as in Grafana.
Aligned steps can be answered from downsampled data. Labels that all series have in common are printed only once.
Warnings and other annotations go to standard error.

Examples:

	varve query 'avg by (cluster) (DCGM_FI_DEV_GPU_TEMP)'
	varve query --tenant=team-a --start=-30d --step=1d 'avg(avg_over_time(DCGM_FI_DEV_GPU_UTIL[1d]))'
	varve query --start=-30d --explain 'topk(5, max_over_time(DCGM_FI_DEV_POWER_USAGE[1h]))'`
}

// queryData is the data of the query and explain endpoints.
type queryData struct {
	ResultType model.ValueType
	Result     json.RawMessage
	Text       string // the plan
}

func (c *queryCmd) Run(e cli.Env) error {
	endpoint, form, err := c.request(e.Now())
	if err != nil {
		return err
	}
	header := http.Header{"Content-Type": {"application/x-www-form-urlencoded"}}
	if c.NoCache {
		header.Set("Cache-Control", "no-store")
	}
	reply, err := c.do(e.Ctx, http.MethodPost, endpoint, nil, header, []byte(form.Encode()))
	if err != nil {
		return err
	}
	defer reply.Body.Close()

	body, err := io.ReadAll(reply.Body)
	if err != nil {
		return fmt.Errorf("read response: %w", err)
	}
	var resp httpapi.Response[queryData]
	if json.Unmarshal(body, &resp) != nil || resp.Status == "" {
		return fmt.Errorf("unexpected response from %s: %s: %.200q", secret.Scrub(c.URL), reply.Status, body)
	}

	switch {
	case c.Format == "json":
		_, err = fmt.Fprintf(e.Stdout, "%s\n", body)
	case endpoint == "explain": // A query that fails may still have a plan.
		_, err = io.WriteString(e.Stdout, resp.Data.Text)
	case resp.Status == httpapi.Success:
		err = printResult(e.Stdout, resp.Data.ResultType, resp.Data.Result)
	}
	for _, annotation := range append(resp.Warnings, resp.Infos...) {
		fmt.Fprintln(e.Stderr, annotation)
	}
	if resp.Status != httpapi.Success {
		// A canceled query's 499 has no name, so the server's status line reads "499 status code 499".
		status := strings.TrimSpace(fmt.Sprint(reply.StatusCode, " ", http.StatusText(reply.StatusCode)))
		return fmt.Errorf("query failed (%s): %s", status, resp.Error)
	}
	return err
}

// request returns the API endpoint and the parameters that the flags ask for.
func (c *queryCmd) request(now time.Time) (string, url.Values, error) {
	endpoint := "query"
	form := url.Values{"query": {c.Query}}
	switch {
	case c.Start != "":
		endpoint = "query_range"
		if err := c.setRange(form, now); err != nil {
			return "", nil, err
		}
	case c.End != "" || c.Step != "":
		return "", nil, errors.New("--end and --step require --start")
	case c.Time != "":
		form.Set("time", formatSeconds(c.Time.Millis(now, 0)))
	}

	if c.Explain || c.Analyze {
		endpoint = "explain"
		form.Set("analyze", strconv.FormatBool(c.Analyze))
	}
	for name, value := range c.Param {
		form.Set(name, value)
	}
	return endpoint, form, nil
}

func (c *queryCmd) setRange(form url.Values, now time.Time) error {
	start := c.Start.Millis(now, 0)
	end := c.End.Millis(now, now.UnixMilli())
	interval := defaultStep(time.Duration(end-start) * time.Millisecond)
	if c.Step != "" {
		var err error
		if interval, err = parseStep(c.Step); err != nil {
			return fmt.Errorf("--step: %w", err)
		}
	}
	step := interval.Milliseconds()
	if step <= 0 {
		return errors.New("--step must be at least 1ms")
	}
	isRelative := strings.HasPrefix(string(c.Start), "-")
	if isRelative {
		start -= start % step // Aligned steps can be answered from downsampled data.
	}
	form.Set("start", formatSeconds(start))
	form.Set("end", formatSeconds(end))
	form.Set("step", model.Duration(time.Duration(step)*time.Millisecond).String())
	return nil
}

// parseStep parses a duration or a number of seconds.
func parseStep(text string) (time.Duration, error) {
	if _, err := strconv.ParseFloat(text, 64); err == nil {
		text += "s"
	}
	return input.Duration(text)
}

// defaultStep returns the smallest multiple of a round duration that divides length into at most 250 steps. For
// example, a day needs steps of at least 5m46s, which are rounded up to 10m in units of 5m. The unit is the
// largest one that is less than twice the minimum step, but at least 15s.
func defaultStep(length time.Duration) time.Duration {
	step := max(length/250, time.Second)
	unit := 15 * time.Second
	for _, larger := range []time.Duration{time.Minute, 5 * time.Minute, time.Hour, 24 * time.Hour} {
		if step > larger/2 {
			unit = larger
		}
	}
	return (step + unit - 1) / unit * unit
}

func formatSeconds(ms int64) string { return strconv.FormatFloat(float64(ms)/1000, 'f', -1, 64) }

// resultSeries is an element of a vector or a matrix.
type resultSeries struct {
	Metric     model.Metric
	Value      model.String // [timestamp, "text"], which fits a sample, a scalar and a string alike.
	Histogram  *model.SampleHistogramPair
	Values     json.RawMessage // There can be millions, so they are decoded only as they are printed.
	Histograms []model.SampleHistogramPair
}

// printResult prints the labels that all series share, followed by the rest of each series.
func printResult(out io.Writer, kind model.ValueType, result json.RawMessage) (err error) {
	var list []resultSeries
	if kind == model.ValMatrix || kind == model.ValVector {
		err = json.Unmarshal(result, &list)
	} else {
		// A scalar or a string is printed like one series without labels.
		list = make([]resultSeries, 1)
		err = json.Unmarshal(result, &list[0].Value)
	}
	if err != nil {
		return fmt.Errorf("decode result: %w", err)
	}

	w := bufio.NewWriterSize(out, 64<<10)
	if common := cutCommonLabels(list); len(common) > 0 {
		fmt.Fprintf(w, "common labels: %s\n\n", formatMetric(common))
	}
	switch {
	case len(list) == 0:
		fmt.Fprintln(w, "empty result")
	case kind == model.ValMatrix:
		err = printMatrix(w, list)
	default:
		err = printVector(w, list)
	}
	return errors.Join(err, w.Flush())
}

// cutCommonLabels removes the labels that all series have, if there are several series, and returns those labels.
func cutCommonLabels(list []resultSeries) model.Metric {
	if len(list) < 2 {
		return nil
	}
	common := list[0].Metric.Clone()
	for _, s := range list {
		maps.DeleteFunc(common, func(name model.LabelName, value model.LabelValue) bool { return s.Metric[name] != value })
	}
	for _, s := range list {
		maps.DeleteFunc(s.Metric, func(name model.LabelName, _ model.LabelValue) bool { return common[name] != "" })
	}
	return common
}

// formatMetric returns a single line. Metric.String quotes label values, but not names, which may have line breaks too.
func formatMetric(m model.Metric) string { return cliutil.Printable(m.String()) }

func formatSampleTime(t model.Time) string { return t.Time().UTC().Format(time.RFC3339Nano) }

// printVector prints a row for each series. The labels come last, because they can be wider than a terminal.
func printVector(out io.Writer, list []resultSeries) error {
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	fmt.Fprintln(w, "TIME\tVALUE\tSERIES")
	for _, s := range list {
		if h := s.Histogram; h != nil {
			s.Value = model.String{Timestamp: h.Timestamp, Value: h.Histogram.String()}
		}
		fmt.Fprintf(w, "%s\t%s\t%s\n", formatSampleTime(s.Value.Timestamp), s.Value.Value, formatMetric(s.Metric))
	}
	return w.Flush()
}

// printMatrix prints the labels of each series, followed by a line for each of its points.
func printMatrix(w io.Writer, list []resultSeries) error {
	for _, s := range list {
		if _, err := fmt.Fprintln(w, formatMetric(s.Metric)); err != nil {
			return err
		}
		// Timestamps and values contain no punctuation of JSON, so [[1,"5"],[2,"NaN"]] splits into 1, 5, 2 and NaN.
		fields := bytes.FieldsFunc(s.Values, func(r rune) bool { return r <= ' ' || strings.ContainsRune(`[],"`, r) })
		for ; len(fields) > 1; fields = fields[2:] {
			var t model.Time
			if err := t.UnmarshalJSON(fields[0]); err != nil {
				return fmt.Errorf("decode result: %w", err)
			}
			fmt.Fprintf(w, "  %s  %s\n", formatSampleTime(t), fields[1])
		}
		for _, p := range s.Histograms {
			fmt.Fprintf(w, "  %s  %s\n", formatSampleTime(p.Timestamp), p.Histogram)
		}
	}
	return nil
}
