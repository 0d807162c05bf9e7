package capacity

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/demand"
	"github.com/varvedb/varve/gpu/capacity/report"
	"github.com/varvedb/varve/gpu/capacity/runs"
	"github.com/varvedb/varve/gpu/capacity/table"
	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/pkg/series"
)

const (
	// textRows is the default limit in text. Other formats are complete by default.
	textRows = 20
	// maxParameterBytes keeps the queries small, which repeat the cluster and the models many times.
	maxParameterBytes = 2048
)

// request is a report, and how to write it.
type request struct {
	report report.Request
	text   report.TextOptions
	// hasNotes makes CSV begin with a line that has the notes in JSON.
	hasNotes bool
}

// parseRequest reads the parameters of the HTTP API, given the tenant's book. Its errors are of kind series.Invalid.
func parseRequest(params url.Values, book billing.Book) (*request, error) {
	r := &request{report: report.Request{Book: book, BudgetCurrency: book.Currency}}
	for _, parse := range []func(url.Values) error{r.parseTable, r.parseScope, r.parseFormat, r.parseRows, r.parsePrices} {
		if err := parse(params); err != nil {
			return nil, series.Errorf(series.Invalid, "%w", err)
		}
	}
	return r, nil
}

// parseTable finds the table, and refuses the parameters that would have no effect on it.
func (r *request) parseTable(params url.Values) (err error) {
	subject := "a report without a table"
	if id := params.Get("table"); id != "" {
		if r.report.Table, err = report.FindTable(id); err != nil {
			return err
		}
		subject = "the table " + id
	}
	for _, name := range slices.Sorted(maps.Keys(params)) {
		if slices.ContainsFunc(params[name], func(v string) bool { return len(v) > maxParameterBytes }) {
			return fmt.Errorf("parameter %.80q is longer than %d bytes", name, maxParameterBytes)
		}
		isDefault := params.Get(name) == "" || (name == "offset" && params.Get(name) == "0")
		if !isDefault && !r.report.Table.Takes(name) {
			return fmt.Errorf("%s does not apply to %s", name, subject)
		}
	}
	return nil
}

// parseScope reads whose time the report covers, and when.
func (r *request) parseScope(params url.Values) (err error) {
	book := &r.report.Book
	book.Cluster, book.Team, book.Department = params.Get("cluster"), params.Get("team"), params.Get("department")
	book.IsEstimate = params.Has("price")
	// In another zone, the end of March would be some hours into April, or short of it.
	inZone := *book
	zoneErr := parseRange(params, &inZone)
	if zoneErr == nil {
		r.report.BudgetEnd = inZone.End
	}
	location := book.Now.Location()
	if name := params.Get("timezone"); name != "" {
		if location, err = billing.LoadZone(name); err != nil {
			return err
		}
	}
	book.Now = book.Now.In(location)
	if namesMonths(params.Get("range")) && !book.IsEstimate { // A bill has one time zone. Only its display changes.
		book.Month, book.LastMonth, book.AsOf = inZone.Month, inZone.LastMonth, book.Now
		book.Start, book.End, err = inZone.Start.In(location), inZone.End.In(location), zoneErr
	} else {
		err = parseRange(params, book)
	}
	if err != nil {
		return err
	}
	if params.Get("table") == report.Purchase {
		if r.report.Purchase, err = demand.ParseOptions(params, book.AsOf); err != nil {
			return err
		}
	}

	r.report.Period = params.Get("period")
	switch period := r.report.Period; {
	case period == "" && book.Span().Length() > 100*24*time.Hour:
		r.report.Period = "month"
	case period == "":
		r.report.Period = "day"
	case !slices.Contains([]string{"day", "week", "month", "quarter"}, period):
		return fmt.Errorf("period must be day, week, month or quarter, got %q", period)
	}
	return nil
}

// parseFormat reads the format, which decides the parts that a report has by default.
func (r *request) parseFormat(params url.Values) error {
	req := &r.report
	req.Format = cmp.Or(params.Get("format"), "json")
	if !slices.Contains([]string{"json", "text", "csv", "html"}, req.Format) {
		return fmt.Errorf("format must be json, text, csv or html, got %q", req.Format)
	}
	width, err := strconv.Atoi(cmp.Or(params.Get("width"), strconv.Itoa(report.DefaultWidth)))
	if err != nil || width < report.MinWidth {
		return fmt.Errorf("width must be an integer of at least %d, got %.80q", report.MinWidth, params.Get("width"))
	}
	showsQueries, queriesErr := httpapi.BoolParam(params, "promql", false)
	all, allErr := httpapi.BoolParam(params, "all", false)
	r.hasNotes, err = httpapi.BoolParam(params, "notes", false)
	if err := cmp.Or(queriesErr, allErr, err); err != nil {
		return err
	}
	r.text = report.TextOptions{Width: width, ShowsQueries: showsQueries, Table: req.Table}

	for part := range strings.SplitSeq(strings.Join(params["parts"], ","), ",") {
		if part = strings.TrimSpace(part); slices.Contains(report.AllParts(), part) {
			req.Parts = append(req.Parts, part)
		} else if part != "" {
			return fmt.Errorf("parts must be some of %s, got %.80q", strings.Join(report.AllParts(), ", "), part)
		}
	}
	// Whoever sorts, shortens or divides the tables wants to see them.
	wantsTables := all || cmp.Or(params.Get("sort"), params.Get("limit"), params.Get("period")) != ""
	switch {
	case req.Table != nil || req.Parts != nil:
	case req.Format == "text" && !wantsTables:
		req.Parts, r.text.IsBrief = report.BriefParts(), true
	default:
		req.Parts = report.AllParts()
	}
	return nil
}

func (r *request) parseRows(params url.Values) (err error) {
	req := &r.report
	if req.Rows, err = table.ParseListing(params); err != nil {
		return err
	}
	listsRuns := params.Get("table") == report.Runs
	if listsRuns {
		if req.Runs, err = runs.ParseOptions(params, req.Rows); err != nil {
			return err
		}
	} else if order := req.Rows.Sort; req.Table == nil && order != "" && !report.RanksOwners(order) {
		return fmt.Errorf("without a table, sort must be waste or cost, got %q", order)
	}
	if req.Format == "text" && (req.Table == nil || listsRuns) { // Any other table is complete in every format.
		req.Limit = textRows
	}
	if text := params.Get("limit"); text != "" {
		if req.Limit, err = strconv.Atoi(text); err != nil || req.Limit < 0 {
			return fmt.Errorf("limit must be a number of rows, or 0 for all, got %q", text)
		}
	}
	isExport := params.Get("table") == report.Focus || (req.Format == "csv" && !listsRuns)
	if isExport && (req.Limit > 0 || req.Rows.Offset > 0 || len(req.Rows.Words) > 0) {
		return errors.New("an export is always complete, so it cannot have a limit, an offset or a search")
	}
	if req.Format == "csv" && (req.Table == nil || req.Parts != nil) {
		return errors.New("format csv needs a table, such as teams or focus, and no other parts")
	}
	return nil
}

func (r *request) parsePrices(params url.Values) (err error) {
	book := &r.report.Book
	if text := params.Get("energy_price"); text != "" {
		if book.EnergyPrice, err = billing.ParsePrice(text); err != nil {
			return err
		}
	}
	// The configured prices are in the server's currency. In another currency, only the months that were closed in that
	// currency have prices, which are in their statements.
	if currency := params.Get("currency"); currency != "" && currency != book.Currency {
		book.Currency, book.Prices = currency, nil
	}
	if book.IsEstimate {
		prices, err := billing.ParsePrices(params["price"])
		book.Prices = billing.NewPriceList(prices)
		return err
	}
	return nil
}

// confine limits the request to the department of a credential, if it has one.
func (r *request) confine(p *auth.Principal) error {
	book := &r.report.Book
	switch {
	case p.Department == "":
		return nil
	case book.Department != "" && book.Department != p.Department:
		return httpapi.Forbidden.Errorf("credential %q is for the department %q", p.Name, p.Department)
	case !r.report.Table.Takes("department"):
		return httpapi.Forbidden.Errorf("credential %q is for a department, and the table %s is of the whole fleet",
			p.Name, r.report.Table.ID)
	}
	book.Confine(p.Department)
	return nil
}
