package capacity

import (
	"bytes"
	"context"
	"encoding/json"
	"math"
	"net/http"
	"strings"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// Handler serves /api/v1/capacity and SuspectsPath. The caller must authorize requests and put their tenant into the
// context.
type Handler struct {
	settings Settings
	query    rules.QueryFunc
	gaps     GapsFunc
	now      func() time.Time
	gate     *fair.Gate
}

// SuspectsPath is where Handler serves Suspects.
const SuspectsPath = "/api/v1/gpu/suspects"

// GapsFunc returns Request.Gaps for a tenant.
type GapsFunc func(ctx context.Context, tenant string) ([]block.TimeRange, error)

// maxConcurrent limits the reports that are built at once. Further ones wait their tenant's turn.
const maxConcurrent = 4

// NewHandler returns a handler that uses settings as the defaults of requests.
func NewHandler(settings Settings, query rules.QueryFunc, gaps GapsFunc, now func() time.Time) *Handler {
	return &Handler{settings, query, gaps, now, fair.NewGate(maxConcurrent, nil)}
}

func (h *Handler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if r.Method != http.MethodGet && r.Method != http.MethodPost {
		w.Header().Set("Allow", "GET, POST")
		auth.WriteError(w, http.StatusMethodNotAllowed, "bad_data", "method not allowed, use GET")
		return
	}
	contentType, body, err := h.render(r)
	switch kind := series.KindOf(err); {
	case err == nil:
		w.Header().Set("Content-Type", contentType)
		w.Header().Set("X-Content-Type-Options", "nosniff")
		w.Header().Set("Content-Security-Policy", "default-src 'none'; style-src 'unsafe-inline'")
		_, _ = w.Write(body) // This fails only if the client has disconnected.
	case kind == series.Invalid:
		auth.WriteError(w, http.StatusBadRequest, "bad_data", err.Error())
	case kind == series.Unavailable:
		auth.WriteError(w, http.StatusServiceUnavailable, "unavailable", err.Error())
	default:
		auth.WriteError(w, http.StatusUnprocessableEntity, "execution", err.Error())
	}
}

func (h *Handler) render(r *http.Request) (contentType string, body []byte, err error) {
	if err := r.ParseForm(); err != nil {
		return "", nil, series.Errorf(series.Invalid, "parse parameters: %w", err)
	}
	params := r.Form
	req, err := ParseRequest(params, h.settings, h.now())
	if err != nil {
		return "", nil, err
	}
	req.Restriction = tenant.RestrictionFromContext(r.Context()).Selector
	slot := h.gate.Request(fair.Reader(r.Context()))
	defer slot.Release()
	if err := slot.Wait(r.Context()); err != nil {
		return "", nil, err
	}
	tenants := tenant.AllFromContext(r.Context())
	req.Tenant = strings.Join(tenants, "|")
	for _, name := range tenants {
		gaps, err := h.gaps(r.Context(), name)
		if err != nil { // Any hour may be affected.
			gaps = []block.TimeRange{{To: math.MaxInt64}}
		}
		req.Gaps = append(req.Gaps, gaps...)
	}
	if r.URL.Path == SuspectsPath {
		suspects, err := FindSuspects(r.Context(), h.query, req)
		if err != nil {
			return "", nil, err
		}
		return encodeJSON(suspects)
	}
	report, err := Build(r.Context(), h.query, req)
	if err != nil {
		return "", nil, err
	}
	var out bytes.Buffer
	switch format := params.Get("format"); format {
	case "", "json":
		return encodeJSON(report)
	case "text":
		contentType, err = "text/plain; charset=utf-8", report.WriteText(&out, params.Get("promql") == "true")
	case "html":
		contentType, err = "text/html; charset=utf-8", report.WriteHTML(&out)
	case "csv":
		if req.Table == "" {
			return "", nil, series.Errorf(series.Invalid, "format csv needs a table, such as teams or focus")
		}
		contentType, err = "text/csv; charset=utf-8", report.Tables[0].WriteCSV(&out)
	default:
		err = series.Errorf(series.Invalid, "format must be json, text, csv or html, got %q", format)
	}
	return contentType, out.Bytes(), err
}

func encodeJSON(data any) (contentType string, body []byte, err error) {
	body, err = json.Marshal(map[string]any{"status": "success", "data": data})
	return "application/json", append(body, '\n'), err
}
