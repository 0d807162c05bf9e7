package capacity

import (
	"bytes"
	"cmp"
	"context"
	"math"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/purchase"
	"github.com/varvedb/varve/gpu/capacity/runs"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// Handler serves reports at any path but those below. The caller must authorize requests and put their tenant into the
// context.
type Handler struct {
	opts Options
	gate *fair.Gate
}

// The other endpoints of Handler; see docs/reference/http-api.md.
const (
	SuspectsPath = "/api/v1/gpu/suspects"
	RunsPath     = "/api/v1/gpu/runs"
	PricesPath   = "/api/v1/capacity/prices"
	ClosingPath  = "/api/v1/capacity/closing"
	ClosePath    = "/api/v1/admin/billing/close"
	ReopenPath   = "/api/v1/admin/billing/reopen"
)

// Options are the dependencies of a Handler. All but Omissions are required.
type Options struct {
	// Settings returns the current defaults of requests.
	Settings func() *Settings
	// Reload brings the settings up to date, or says why they are not. Clients see the error, so it must not quote a
	// file, which may have other tenants' entries.
	Reload func() error
	Query  rules.QueryFunc
	// EvaluationGaps returns the time ranges in which a tenant's ledger has yet to be recomputed.
	EvaluationGaps func(ctx context.Context, tenant string) ([]block.TimeRange, error)
	// Omissions returns those in which it has been left as it is.
	Omissions func(ctx context.Context, tenant string) ([]tally.Omission, error)
	// Bucket holds the statements, which are the bills of closed months.
	Bucket objstore.Bucket
	Now    func() time.Time
}

// maxConcurrent limits the requests that are served at once. Further requests wait their tenant's turn.
const maxConcurrent = 4

// NewHandler returns a handler.
func NewHandler(opts Options) *Handler {
	// Requests choose only the range, up to tally.MaxLength, and label values. The limits on memory and time still apply.
	opts.Query = opts.Query.AsInternal()
	return &Handler{opts: opts, gate: fair.NewGate(maxConcurrent, nil)}
}

func (h *Handler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	serve := h.render
	methods := []string{http.MethodGet, http.MethodPost}
	switch r.URL.Path {
	case ClosingPath:
		serve = h.serveMonth
	case ClosePath, ReopenPath:
		serve = h.serveMonth
		methods = []string{http.MethodPost}
	}
	if !slices.Contains(methods, r.Method) {
		w.Header().Set("Allow", strings.Join(methods, ", "))
		httpapi.WriteFailure(w, httpapi.MethodNotAllowed, "method not allowed, use "+methods[0])
		return
	}

	result, err := h.admit(r, serve)
	if err != nil {
		httpapi.WriteError(w, err)
		return
	}
	w.Header().Set("X-Content-Type-Options", "nosniff")
	w.Header().Set("Content-Security-Policy", "default-src 'none'; style-src 'unsafe-inline'")
	if doc, ok := result.(document); ok {
		w.Header().Set("Content-Type", doc.contentType)
		_, _ = w.Write(doc.body) // This fails only if the client has disconnected.
		return
	}
	httpapi.WriteData(w, result)
}

// document is a result in another format than JSON.
type document struct {
	contentType string
	body        []byte
}

// admit parses the form, and calls serve in the tenant's turn.
func (h *Handler) admit(r *http.Request, serve func(*http.Request) (any, error)) (any, error) {
	if err := r.ParseForm(); err != nil {
		return nil, series.Errorf(series.Invalid, "parse parameters: %w", err)
	}
	release, err := h.gate.Acquire(r.Context())
	if err != nil {
		return nil, err
	}
	defer release()
	return serve(r)
}

// newRequest returns a request for the context's tenant, without its statements.
func (h *Handler) newRequest(ctx context.Context, params url.Values) (Request, error) {
	name, _ := tenant.FromContext(ctx) // The caller guarantees one.
	settings := *h.opts.Settings()
	settings.Prices = settings.Prices.OfTenant(name)
	settings.Organization = settings.Organization.OfTenant(name)
	req, err := ParseRequest(params, settings, h.opts.Now())
	if err != nil {
		return req, err
	}
	req.Tenant = name
	req.Restriction = tenant.RestrictionFromContext(ctx).Selector
	// If the gaps are unknown, reports still work but are provisional throughout, and closing a month needs force.
	req.EvaluationGaps, err = h.opts.EvaluationGaps(ctx, name)
	if err == nil && h.opts.Omissions != nil { // Second, because a gap turns into an omission.
		req.Omissions, err = h.opts.Omissions(ctx, name)
	}
	if err != nil { // Any hour may be affected.
		req.EvaluationGaps = []block.TimeRange{{To: math.MaxInt64}}
	}
	return req, nil
}

// serveMonth closes or reopens a month, or says whether it can be closed, with the server's own settings.
func (h *Handler) serveMonth(r *http.Request) (any, error) {
	ctx := r.Context()
	month := r.Form.Get("month")
	if _, err := time.Parse(billing.MonthFormat, month); err != nil {
		return nil, series.Errorf(series.Invalid, "month must be a past one such as 2026-11, got %.80q", month)
	}
	force, err := httpapi.BoolParam(r.Form, "force", false)
	if err != nil {
		return nil, err
	}
	// Closing fixes the prices and departments in the statement, so they must be current. Reopening stores neither, and
	// ignores the error. A restricted credential gets no checks, so it has no reason to reload the server's files.
	var obstacle error
	if skipsChecks := r.URL.Path == ClosingPath && tenant.RestrictionFromContext(ctx).Selector != ""; !skipsChecks {
		if err := h.opts.Reload(); err != nil {
			obstacle = series.Errorf(series.Invalid, "cannot close %s: %w", month, err)
		}
	}

	req, err := h.newRequest(ctx, url.Values{"range": {month}})
	if err != nil {
		return nil, err
	}
	switch {
	case r.URL.Path == ClosingPath:
		return req.Readiness(ctx, h.opts.Bucket, h.opts.Query, obstacle)
	case r.URL.Path == ReopenPath:
		return req.Reopen(ctx, h.opts.Bucket, h.opts.Query, force)
	case obstacle != nil:
		return nil, obstacle
	}
	return req.Close(ctx, h.opts.Bucket, h.opts.Query, force)
}

// render serves the endpoints that change nothing: suspects, runs, prices and reports.
func (h *Handler) render(r *http.Request) (any, error) {
	ctx := r.Context()
	params := r.Form
	if r.URL.Path == RunsPath {
		params.Set("table", runsTable)
		params.Set("limit", cmp.Or(params.Get("limit"), runsPerPage))
	}
	req, err := h.newRequest(ctx, params)
	if err != nil {
		return nil, err
	}
	if r.URL.Path == SuspectsPath {
		return FindSuspects(ctx, h.opts.Query, req.Scope)
	}

	// The budgets have a range of their own, for which they load the statements.
	if req.Table != budgetsTable || r.URL.Path == PricesPath {
		if err := req.Load(ctx, h.opts.Bucket); err != nil {
			return nil, err
		}
	}

	if r.URL.Path == RunsPath {
		return runs.List(ctx, h.opts.Bucket, h.opts.Query, req.Book, req.runs, req.limit)
	}
	if r.URL.Path == PricesPath {
		return req.Schedule(ctx, h.opts.Query, params["model"])
	}

	width, err := parseWidth(params.Get("width"))
	if err != nil {
		return nil, err
	}
	showsQueries, err := httpapi.BoolParam(params, "promql", false)
	if err != nil {
		return nil, err
	}
	report, err := h.report(ctx, req)
	if err != nil {
		return nil, err
	}
	var contentType string
	var out bytes.Buffer
	switch format := params.Get("format"); format {
	case "", "json":
		return report, nil
	case "text":
		contentType = "text/plain; charset=utf-8"
		write := report.WriteText
		if req.Table != "" {
			write = report.writeTableAsText
		} else if req.isBrief {
			write = report.writeBrief
		}
		err = write(&out, width, showsQueries)
	case "html":
		contentType = "text/html; charset=utf-8"
		err = report.writeHTML(&out)
	case "csv":
		if req.Table == "" {
			return nil, series.Errorf(series.Invalid, "format csv needs a table, such as teams or focus")
		}
		contentType = "text/csv; charset=utf-8"
		err = report.Tables[0].WriteCSV(&out) // Build has kept only the requested table.
	default:
		err = series.Errorf(series.Invalid, "format must be json, text, csv or html, got %q", format)
	}
	return document{contentType: contentType, body: out.Bytes()}, err
}

// report builds a report. Some tables need none of the usual queries.
func (h *Handler) report(ctx context.Context, req Request) (*Report, error) {
	switch req.Table {
	case budgetsTable:
		return h.reportOfBudgets(ctx, req)
	case growthTable:
		return h.reportOfGrowth(ctx, req)
	case purchaseTable:
		plan, err := purchase.Make(ctx, h.opts.Query, req.Book, req.purchase)
		if err != nil {
			return nil, err
		}
		return req.reportOfPlan(plan), nil
	case runsTable:
		page, err := runs.List(ctx, h.opts.Bucket, h.opts.Query, req.Book, req.runs, req.limit)
		if err != nil {
			return nil, err
		}
		return req.reportOfRuns(page), nil
	}
	report, err := Build(ctx, h.opts.Query, req)
	if err != nil || req.Table != "" {
		return report, err
	}
	return report, h.addBudgets(ctx, req, report)
}

func parseWidth(text string) (int, error) {
	if text == "" {
		return DefaultWidth, nil
	}
	width, err := strconv.Atoi(text)
	if err != nil || width < MinWidth {
		return 0, series.Errorf(series.Invalid, "width must be an integer of at least %d, got %.80q", MinWidth, text)
	}
	return width, nil
}
