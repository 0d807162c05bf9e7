// Package capacity builds capacity and cost reports, and the lists of runs and suspect nodes, from the GPU ledger. Each
// is a function of the results of a few PromQL queries, and of the statements of closed months. See
// docs/guides/capacity.md and docs/guides/billing.md.
package capacity

import (
	"cmp"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"
	_ "time/tzdata" // A static binary may run without a time zone database.

	"github.com/prometheus/common/model"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/series"
)

// Settings are the choices that a server configures and a request may override.
type Settings struct {
	Timezone string
	Prices   Prices
	// EnergyPrice is the price of a kWh, or 0.
	EnergyPrice float64
	Currency    string
	// Operator is who runs the fleet, and issues its invoices.
	Operator string
}

// Request describes a report.
type Request struct {
	// Start and End are whole hours in their location, which is the report's time zone.
	Start, End time.Time
	Now        time.Time
	// EvaluationGaps are the ranges in which the ledger has yet to be recomputed.
	EvaluationGaps []block.TimeRange
	// AsOf is the time of the forecasts and of the GPUs' status: the end if the request names one, and otherwise Now.
	AsOf    time.Time
	Period  string // day, week or month.
	Cluster string // Empty for all.
	Team    string // Empty for all.
	Table   string // The ID of the only table to build, or empty for the usual ones.
	Tenant  string
	// Restriction is the selector to which the credential is restricted, if any.
	Restriction string

	prices      Prices
	isEstimate  bool         // The request has its own prices, so statements do not apply.
	statements  []*statement // Oldest first; see journal.load.
	month       string       // If the range names one.
	energyPrice float64
	currency    string
	operator    string
	byCost      bool // Sort teams, users and workloads by their cost instead of their waste.
	limit       int  // The most rows in a table, or 0 for all.
	perGPU      bool // Read the series of GPUs in place of their sums by team or workload.
	runs        runOptions

	// These are known once the charges have been read.
	products []product
	spans    []span // See priceSpans.
}

// seesSubset reports whether the request sees only some of the fleet.
func (r *Request) seesSubset() bool { return r.Restriction != "" || r.Team != "" }

const (
	maxLength = 10 * 366 * 24 * time.Hour
	// textRows is the default limit in text. Other formats are complete by default.
	textRows = 20
	// maxParameterBytes keeps the queries small, which repeat the cluster and the models many times.
	maxParameterBytes = 2048
)

// ParseRequest reads the parameters of the HTTP API. Its errors are of kind series.Invalid.
func ParseRequest(params url.Values, defaults Settings, now time.Time) (r Request, err error) {
	defer func() {
		if err != nil {
			err = series.Errorf(series.Invalid, "%w", err)
		}
	}()
	for name, values := range params {
		if slices.ContainsFunc(values, func(v string) bool { return len(v) > maxParameterBytes }) {
			return r, fmt.Errorf("parameter %.80q is longer than %d bytes", name, maxParameterBytes)
		}
	}

	zone := cmp.Or(params.Get("timezone"), defaults.Timezone, "UTC")
	location, err := time.LoadLocation(zone)
	if err != nil {
		return r, fmt.Errorf("timezone must be a name such as Europe/Berlin, got %q", zone)
	}
	r = Request{
		Now: now.In(location), Cluster: params.Get("cluster"), Team: params.Get("team"), Table: params.Get("table"),
		currency: cmp.Or(params.Get("currency"), defaults.Currency), energyPrice: defaults.EnergyPrice,
		operator: defaults.Operator, prices: defaults.Prices, isEstimate: params.Has("price"),
	}
	if err := r.parseRange(params); err != nil {
		return r, err
	}
	if err := r.parseRows(params); err != nil {
		return r, err
	}

	r.Period = params.Get("period")
	switch {
	case r.Period == "" && r.End.Sub(r.Start) > 100*24*time.Hour:
		r.Period = "month"
	case r.Period == "":
		r.Period = "day"
	case !slices.Contains([]string{"day", "week", "month"}, r.Period):
		return r, fmt.Errorf("period must be day, week or month, got %q", r.Period)
	}
	if text := params.Get("energy_price"); text != "" {
		if r.energyPrice, err = parsePrice(text); err != nil {
			return r, err
		}
	}
	// The configured prices are in the default currency. In another one, only the months that were closed in that
	// currency have prices, which are in their statements (monthly bills).
	if r.isEstimate {
		r.prices, err = ParsePrices(params["price"])
	} else if r.currency != defaults.Currency {
		r.prices = nil
	}
	return r, err
}

func (r *Request) parseRows(params url.Values) (err error) {
	order := params.Get("sort")
	format := params.Get("format")
	if r.Table == runsTable {
		if r.runs, err = parseRunOptions(params); err != nil {
			return err
		}
	} else if !slices.Contains([]string{"", "waste", "cost"}, order) {
		return fmt.Errorf("sort must be waste or cost, got %q", order)
	}
	r.byCost = order == "cost"
	if format == "text" {
		r.limit = textRows
	}
	if text := params.Get("limit"); text != "" {
		if r.limit, err = strconv.Atoi(text); err != nil || r.limit < 0 {
			return fmt.Errorf("limit must be a number of rows, or 0 for all, got %q", text)
		}
	}
	// FOCUS is the FinOps format for billing data.
	isExport := r.Table == focusTable || (format == "csv" && r.Table != runsTable)
	if r.limit > 0 && isExport {
		return errors.New("an export is always complete, so it cannot have a limit")
	}
	return nil
}

// parseRange sets Start, End and AsOf from the parameters range, start and end.
func (r *Request) parseRange(params url.Values) error {
	name := params.Get("range")
	length, durationErr := model.ParseDuration(name)
	isDuration := durationErr == nil
	endConflicts := params.Get("end") != "" && !isDuration
	if name != "" && (params.Get("start") != "" || endConflicts) {
		return errors.New("range cannot be combined with start, nor with end unless it is a duration")
	}

	// A month such as 2026-11 becomes a date with this suffix.
	firstDay, monthErr := parseDate(name+"-01", r.Now.Location())
	switch {
	case monthErr == nil:
		r.Start, r.End = firstDay, monthOf(firstDay).End
		r.month = name
	case name != "" && !isDuration:
		if err := r.parseRelativeRange(name); err != nil {
			return err
		}
	default:
		if err := r.parseBounds(params, time.Duration(length)); err != nil {
			return err
		}
	}

	if r.End.After(r.Now) {
		r.End = r.Now
	}
	if !r.Start.Before(r.End) || r.End.Sub(r.Start) > maxLength {
		return fmt.Errorf("start must be in the past and before end, by at most %s", model.Duration(maxLength))
	}
	r.Start = hourStart(r.Start)
	r.End = hourEnd(r.End)
	r.AsOf = r.Now
	if params.Get("end") != "" && r.End.Before(r.Now) {
		r.AsOf = r.End
	}
	return nil
}

// parseRelativeRange reads a range such as this-week or last-month.
func (r *Request) parseRelativeRange(name string) error {
	which, period, _ := strings.Cut(name, "-")
	if (which != "this" && which != "last") || !slices.Contains([]string{"day", "week", "month", "year"}, period) {
		return fmt.Errorf("range must be a duration such as 7d, a month such as 2026-11, or this- or last- "+
			"followed by day, week, month or year, got %q", name)
	}
	current := periodStart(r.Now, period)
	r.Start, r.End = current, r.Now
	if which == "last" {
		r.Start = periodStart(current.Add(-time.Hour), period)
		r.End = current
	}
	if period == "month" {
		r.month = r.Start.Format(monthFormat)
	}
	return nil
}

// parseBounds reads start and end. length is the value of the parameter range, if that is set.
func (r *Request) parseBounds(params url.Values, length time.Duration) (err error) {
	if r.End, err = r.parseTime("end", params.Get("end"), r.Now); err != nil {
		return err
	}
	defaultStart := periodStart(r.End, "day").AddDate(0, 0, -30)
	if params.Get("range") != "" {
		defaultStart = r.End.Add(-length)
	}
	r.Start, err = r.parseTime("start", params.Get("start"), defaultStart)
	return err
}

// parseTime is like cliutil.ParseTime, but a date is one in the report's time zone.
func (r *Request) parseTime(name, text string, defaultTime time.Time) (time.Time, error) {
	location := r.Now.Location()
	if date, err := parseDate(text, location); err == nil {
		return date, nil
	}
	ms, err := cliutil.ParseTime(text, r.Now, defaultTime.UnixMilli())
	if err != nil {
		return defaultTime, fmt.Errorf("%s: %w", name, err)
	}
	return time.UnixMilli(ms).In(location), nil
}

// parseDate returns the start of a day, which may have no midnight.
func parseDate(text string, location *time.Location) (time.Time, error) {
	noon, err := time.ParseInLocation(time.DateTime, text+" 12:00:00", location)
	return periodStart(noon, "day"), err
}

// hourStart differs from Truncate, which rounds in UTC, in the time zones whose offset is not a whole number of hours.
func hourStart(t time.Time) time.Time {
	return t.Add(-time.Duration(t.Minute())*time.Minute - time.Duration(t.Second())*time.Second -
		time.Duration(t.Nanosecond()))
}

func hourEnd(t time.Time) time.Time { return hourStart(t.Add(time.Hour - 1)) }

// nextDay returns the first local midnight after t.
func nextDay(t time.Time) time.Time {
	// Aim for the next noon, because a day can have 23 or 25 hours.
	return periodStart(periodStart(t, "day").Add(36*time.Hour), "day")
}

// periodStart returns the start of the day, week, month or year of t in its location. Weeks start on Monday.
func periodStart(t time.Time, period string) time.Time {
	year, month, day := t.Date()
	switch period {
	case "week":
		day -= (int(t.Weekday()) + 6) % 7
	case "month":
		day = 1
	case "year":
		month, day = time.January, 1
	}
	start := time.Date(year, month, day, 0, 0, 0, 0, t.Location())
	if start.Hour() == 23 { // Daylight saving time has skipped midnight.
		return start.Add(time.Hour)
	}
	return start
}
