// Package capacity serves the HTTP API of reports on the GPU ledger: capacity, costs, failures, runs and suspect nodes.
// It parses requests and writes responses. Package report has the tables, and package billing the bills. See
// docs/guides/capacity.md.
package capacity

import (
	"cmp"
	"context"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/report"
	"github.com/varvedb/varve/gpu/capacity/runs"
	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// Handler serves reports at any path but those below. The caller must authorize requests and put their tenant into the
// context.
type Handler struct {
	source billing.Source
	memory Memory
	gate   *fair.Gate
}

// Memory says where requests reserve what they hold. The zero value is unlimited.
type Memory struct {
	Pool  *budget.Pool // That of queries.
	Limit int64        // For one request, in bytes.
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

// maxConcurrent limits the requests that are served at once. Further requests wait their tenant's turn.
const maxConcurrent = 4

// NewHandler returns a handler.
func NewHandler(source billing.Source, memory Memory) *Handler {
	// Requests choose only the range, up to tally.MaxLength, and label values. The limits on memory and time still apply.
	source.Query = source.Query.AsInternal()
	return &Handler{source: source, memory: memory, gate: fair.NewGate(maxConcurrent, nil)}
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

	if err := h.admit(w, r, serve); err != nil {
		httpapi.WriteError(w, err)
	}
}

// admit calls serve in the tenant's turn, and sends its result. A slow client then holds memory, but no turn.
func (h *Handler) admit(w http.ResponseWriter, r *http.Request, serve func(*http.Request) (*document, error)) error {
	if err := r.ParseForm(); err != nil {
		return series.Errorf(series.Invalid, "parse parameters: %w", err)
	}
	endTurn, err := h.gate.Acquire(r.Context())
	if err != nil {
		return err
	}
	endTurn = sync.OnceFunc(endTurn)
	defer endTurn()
	ctx, memory, err := h.memory.Pool.Admit(r.Context(), h.memory.Limit)
	if err != nil {
		return err
	}
	defer memory.Close()

	doc, err := serve(r.WithContext(ctx))
	if err != nil {
		return cmp.Or(budget.Preempted(ctx), err)
	}
	endTurn()
	return doc.send(ctx, w)
}

// parse returns a request for the context's tenant, without its statements.
func (h *Handler) parse(ctx context.Context, params url.Values) (*request, error) {
	book, err := h.source.Open(ctx)
	if err != nil {
		return nil, err
	}
	req, err := parseRequest(params, book)
	if err != nil {
		return nil, err
	}
	return req, req.confine(auth.FromContext(ctx))
}

// serveMonth closes or reopens a month, or says whether it can be closed, with the server's own settings.
func (h *Handler) serveMonth(r *http.Request) (*document, error) {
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
		if err := h.source.Reload(); err != nil {
			obstacle = series.Errorf(series.Invalid, "cannot close %s: %w", month, err)
		}
	}

	req, err := h.parse(ctx, url.Values{"range": {month}})
	if err != nil {
		return nil, err
	}
	book := &req.report.Book
	switch {
	case r.URL.Path == ClosingPath:
		return asJSON(book.Readiness(ctx, h.source.Bucket, h.source.Query, obstacle))
	case r.URL.Path == ReopenPath:
		return asJSON(book.Reopen(ctx, h.source.Bucket, h.source.Query, force))
	case obstacle != nil:
		return nil, obstacle
	}
	return asJSON(book.Close(ctx, h.source.Bucket, h.source.Query, force))
}

// runsPerPage is the default limit at RunsPath.
const runsPerPage = "50"

// render serves the endpoints that change nothing: suspects, runs, prices and reports.
func (h *Handler) render(r *http.Request) (*document, error) {
	ctx, params := r.Context(), r.Form
	if r.URL.Path == RunsPath {
		params.Set("table", report.Runs)
		params.Set("limit", cmp.Or(params.Get("limit"), runsPerPage))
	}
	req, err := h.parse(ctx, params)
	if err != nil {
		return nil, err
	}
	book := req.report.Book
	switch r.URL.Path {
	case SuspectsPath:
		return asJSON(report.FindSuspects(ctx, h.source.Query, book.Scope))
	case RunsPath, PricesPath:
		if err := book.Load(ctx, h.source.Bucket); err != nil {
			return nil, err
		}
		if r.URL.Path == PricesPath {
			return asJSON(book.Schedule(ctx, h.source.Query, params["model"]))
		}
		return asJSON(runs.List(ctx, h.source.Bucket, h.source.Query, book, req.report.Runs, req.report.Limit))
	}
	built, err := report.Build(ctx, h.source, req.report)
	if err != nil {
		return nil, err
	}
	return req.documentOf(built)
}
