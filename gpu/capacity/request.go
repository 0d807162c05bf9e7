// Package capacity builds reports on the GPU ledger: capacity, costs, failures and suspect nodes. Each report is a
// function of the results of a few PromQL queries, and of the statements of closed months. The package owns all tables
// and their formats, and the HTTP API, which also serves the packages billing and runs. See docs/guides/capacity.md.
//
// In this package, a correction is always a billing correction; see package billing.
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

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/org"
	"github.com/varvedb/varve/gpu/capacity/purchase"
	"github.com/varvedb/varve/gpu/capacity/runs"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/pkg/series"
)

// Settings are the choices that a server configures and a request may override.
type Settings struct {
	Timezone string
	Prices   billing.Prices
	// EnergyPrice is the price of a kWh, or 0.
	EnergyPrice float64
	Currency    string
	// Operator is who runs the fleet, and issues its invoices.
	Operator string
	// Organization is nil without an organization file.
	Organization *org.Chart
}

// Request describes a report.
type Request struct {
	billing.Book
	Period string // day, week, month or quarter.
	Table  string // The ID of the only table to build, or empty for the usual ones.

	params      url.Values // As they were sent.
	energyPrice float64
	operator    string
	rows        tally.Listing
	limit       int  // The most rows in a table, or 0 for all.
	isBrief     bool // Show only the findings and the main totals.
	runs        runs.Options
	purchase    purchase.Options
	department  string // Empty for all, or noDepartment for the teams without one.
}

// shows reports whether the rows of a table are part of the answer.
func (r *Request) shows(table string) bool { return r.Table == table || (r.Table == "" && !r.isBrief) }

const (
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
	book := billing.Book{
		Scope:        tally.Scope{Now: now.In(location), Cluster: params.Get("cluster"), Team: params.Get("team")},
		Prices:       defaults.Prices,
		Currency:     cmp.Or(params.Get("currency"), defaults.Currency),
		IsEstimate:   params.Has("price"),
		Organization: defaults.Organization,
	}
	r = Request{
		Book: book, Table: params.Get("table"), params: params,
		energyPrice: defaults.EnergyPrice, operator: defaults.Operator,
	}
	if err := r.refuseIgnored(params); err != nil {
		return r, err
	}
	if err := r.parseRange(params); err != nil {
		return r, err
	}
	if err := r.parseRows(params); err != nil {
		return r, err
	}
	if r.Table == purchaseTable {
		if r.purchase, err = purchase.ParseOptions(params, r.AsOf); err != nil {
			return r, err
		}
	}

	r.Period = params.Get("period")
	switch {
	case r.Period == "" && r.End.Sub(r.Start) > 100*24*time.Hour:
		r.Period = "month"
	case r.Period == "":
		r.Period = "day"
	case !slices.Contains([]string{"day", "week", "month", "quarter"}, r.Period):
		return r, fmt.Errorf("period must be day, week, month or quarter, got %q", r.Period)
	}
	if text := params.Get("energy_price"); text != "" {
		if r.energyPrice, err = billing.ParsePrice(text); err != nil {
			return r, err
		}
	}
	// The configured prices are in the default currency. In another currency, only the months that were closed in that
	// currency have prices, which are in their statements (monthly bills).
	if r.IsEstimate {
		r.Prices, err = billing.ParsePrices(params["price"])
	} else if r.Currency != defaults.Currency {
		r.Prices = nil
	}
	return r, err
}

// refuseIgnored returns an error for a parameter that would have no effect on the requested table.
func (r *Request) refuseIgnored(params url.Values) error {
	isOfBudgets := r.Table == budgetsTable || r.Table == growthTable
	isList := !isOfBudgets && r.Table != purchaseTable
	applies := map[string]bool{
		"range start":                       r.Table != purchaseTable,
		"limit sort period energy_price":    isList,
		"order offset search":               isList && r.Table != "",
		"user state namespace workload run": r.Table == runsTable,
		"department":                        isOfBudgets || slices.Contains(tablesOfBills, r.Table),
		"date share purchase_price":         r.Table == purchaseTable,
	}
	subject := "the table " + r.Table
	if r.Table == "" {
		subject = "a report without a table"
	}
	for names, isApplicable := range applies {
		for name := range strings.FieldsSeq(names) {
			isDefault := params.Get(name) == "" || (name == "offset" && params.Get(name) == "0")
			if !isDefault && !isApplicable {
				return fmt.Errorf("%s does not apply to %.90s", name, subject)
			}
		}
	}
	return nil
}

func (r *Request) parseRows(params url.Values) (err error) {
	if r.rows, err = tally.ParseListing(params); err != nil {
		return err
	}
	order := r.rows.Sort
	format := params.Get("format")
	if r.Table == runsTable {
		if r.runs, err = runs.ParseOptions(params, r.rows); err != nil {
			return err
		}
	} else if r.Table == "" && !r.hasOwnOrder("workloads") {
		return fmt.Errorf("without a table, sort must be waste or cost, got %q", order)
	}
	r.department = params.Get("department")
	all, err := httpapi.BoolParam(params, "all", false)
	if err != nil {
		return err
	}
	// Whoever sorts, shortens or divides the tables wants to see them.
	wantsTables := all || cmp.Or(order, params.Get("limit"), params.Get("period")) != ""
	r.isBrief = format == "text" && r.Table == "" && !wantsTables
	if format == "text" && (r.Table == "" || r.Table == runsTable) { // Any other table is complete in every format.
		r.limit = textRows
	}
	if text := params.Get("limit"); text != "" {
		if r.limit, err = strconv.Atoi(text); err != nil || r.limit < 0 {
			return fmt.Errorf("limit must be a number of rows, or 0 for all, got %q", text)
		}
	}
	// FOCUS is the FinOps format for billing data.
	isExport := r.Table == focusTable || (format == "csv" && r.Table != runsTable)
	if isExport && (r.limit > 0 || r.rows.Offset > 0 || len(r.rows.Words) > 0) {
		return errors.New("an export is always complete, so it cannot have a limit, an offset or a search")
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
	firstDay, monthErr := tally.ParseDate(name+"-01", r.Now.Location())
	quarter, isQuarter := parseQuarter(name, r.Now.Location())
	switch {
	case monthErr == nil:
		r.setPeriod(firstDay, "month")
	case isQuarter:
		r.setPeriod(quarter, "quarter")
	case name != "" && !isDuration:
		if err := r.parseRelativeRange(name); err != nil {
			return err
		}
	default:
		if err := r.parseBounds(params, time.Duration(length)); err != nil {
			return err
		}
	}

	if params.Get("start") == "" && r.Start.After(r.Now) {
		return errors.New("the time range is in the future")
	}
	if r.End.After(r.Now) {
		r.End = r.Now
	}
	if !r.Start.Before(r.End) || r.End.Sub(r.Start) > tally.MaxLength {
		return fmt.Errorf("start must be in the past and before end, by at most %s", model.Duration(tally.MaxLength))
	}
	r.Start = tally.HourStart(r.Start)
	r.End = tally.HourEnd(r.End)
	r.AsOf = r.Now
	if params.Get("end") != "" && r.End.Before(r.Now) {
		r.AsOf = r.End
	}
	return nil
}

// parseRelativeRange reads a range such as this-week or last-month.
func (r *Request) parseRelativeRange(name string) error {
	which, period, _ := strings.Cut(name, "-")
	isPeriod := slices.Contains([]string{"day", "week", "month", "quarter", "year"}, period)
	if (which != "this" && which != "last") || !isPeriod {
		return fmt.Errorf("range must be a duration such as 7d, a month such as 2026-11, a quarter such as 2026-Q4, or "+
			"this- or last- followed by day, week, month, quarter or year, got %q", name)
	}
	within := r.Now
	if which == "last" {
		within = tally.PeriodStart(r.Now, period).Add(-time.Hour)
	}
	r.setPeriod(within, period)
	return nil
}

// parseQuarter returns the first day of a quarter such as 2026-Q4.
func parseQuarter(name string, location *time.Location) (time.Time, bool) {
	year, number, _ := strings.Cut(strings.ToUpper(name), "-Q")
	firstMonths := map[string]string{"1": "01", "2": "04", "3": "07", "4": "10"}
	firstDay, err := tally.ParseDate(year+"-"+firstMonths[number]+"-01", location)
	return firstDay, err == nil
}

// setPeriod sets the range to the period of t. Months and quarters keep the bounds with which they were billed.
func (r *Request) setPeriod(t time.Time, period string) {
	span := tally.PeriodOf(t, period)
	r.Start, r.End = span.Start, span.End
	if period == "month" || period == "quarter" {
		r.Month = r.Start.Format(billing.MonthFormat)
	}
	if period == "quarter" {
		r.LastMonth = r.End.Add(-time.Hour).Format(billing.MonthFormat)
	}
}

// parseBounds reads start and end. length is the value of the parameter range, if that is set.
func (r *Request) parseBounds(params url.Values, length time.Duration) (err error) {
	if r.End, err = r.parseTime("end", params.Get("end"), r.Now); err != nil {
		return err
	}
	defaultStart := tally.PeriodStart(r.End, "day").AddDate(0, 0, -30)
	if params.Get("range") != "" {
		defaultStart = r.End.Add(-length)
	}
	r.Start, err = r.parseTime("start", params.Get("start"), defaultStart)
	return err
}

// parseTime is like cliutil.ParseTime, but a date is one in the report's time zone.
func (r *Request) parseTime(name, text string, defaultTime time.Time) (time.Time, error) {
	location := r.Now.Location()
	if date, err := tally.ParseDate(text, location); err == nil {
		return date, nil
	}
	ms, err := cliutil.ParseTime(text, r.Now, defaultTime.UnixMilli())
	if err != nil {
		return defaultTime, fmt.Errorf("%s: %w", name, err)
	}
	return time.UnixMilli(ms).In(location), nil
}
