// Package api serves the ruler's HTTP endpoints. It parses requests and encodes responses, and leaves the work to the
// other packages of the ruler.
package api

import (
	"context"
	"encoding/json"
	"io"
	"math"
	"net/http"
	"slices"
	"time"

	"github.com/varvedb/varve/gpu/verdict"
	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/cliutil"
	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/ruler"
	"github.com/varvedb/varve/ruler/groups"
	"github.com/varvedb/varve/ruler/host"
)

type handler struct {
	*ruler.Ruler

	// backtests take memory outside the budget of queries. One tenant cannot stop those of the others.
	backtests *fair.Gate
	// lookups limits the requests of a tenant in lookUp and lookUpVerdicts. Tenants do not wait for each other.
	lookups *fair.Gate
}

// New returns the handler of the rule endpoints. The caller must authorize requests, limit their bodies, and put their
// tenant into the context. A process must have only one, because it limits concurrent requests.
func New(r *ruler.Ruler) http.Handler {
	h := &handler{
		Ruler:     r,
		backtests: fair.NewGate(2, host.OnePerTenant), lookups: fair.NewGate(math.MaxInt32, host.OnePerTenant),
	}
	mux := http.NewServeMux()
	routes := map[string]func(w http.ResponseWriter, req *http.Request, tenant string) error{
		"GET /api/v1/rules":              h.serveRules,
		"GET /api/v1/alerts":             h.serveAlerts,
		"GET /api/v1/alerts/external":    h.serveExternalAlerts,
		"GET /api/v1/alertmanagers":      h.serveAlertmanagers,
		"POST /api/v1/rules/backtest":    h.serveBacktest,
		"POST /api/v1/rules/backfill":    h.serveBackfill,
		"GET /api/v1/silences":           h.serveSilences,
		"POST /api/v1/silences/create":   h.createSilence,
		"POST /api/v1/silences/expire":   h.expireSilence,
		"GET /api/v1/gpu/doctor":         h.serveDoctor,
		"GET /api/v1/gpu/verdicts":       h.serveVerdicts,
		"POST /api/v1/admin/gpu/verdict": h.serveGiveVerdict,
		// Mimir's ruler configuration API.
		"GET /config/v1/rules":                        h.getGroups,
		"GET /config/v1/rules/{namespace}":            h.getGroups,
		"GET /config/v1/rules/{namespace}/{group}":    h.getGroup,
		"POST /config/v1/rules/{namespace}":           h.setGroup,
		"DELETE /config/v1/rules/{namespace}":         h.deleteGroups,
		"DELETE /config/v1/rules/{namespace}/{group}": h.deleteGroups,
	}
	for pattern, serve := range routes {
		mux.HandleFunc(pattern, func(w http.ResponseWriter, req *http.Request) {
			name, _ := tenant.FromContext(req.Context()) // The list of Alertmanagers has none.
			if err := serve(w, req, name); err != nil {
				httpapi.WriteError(w, err)
			}
		})
	}
	return mux
}

// respond sends the result of a request. It returns nil, for the handler to return.
func respond(w http.ResponseWriter, data any, warnings []string) error {
	httpapi.WriteData(w, data, warnings...)
	return nil
}

// null is the data of a change. Unlike nil, it is not omitted from the response.
var null = json.RawMessage("null")

// respondAccepted is like respond for a change that takes effect later.
func respondAccepted(w http.ResponseWriter, warnings ...string) error {
	httpapi.Write(w, http.StatusAccepted, httpapi.Response[any]{Status: httpapi.Success, Data: null, Warnings: warnings})
	return nil
}

func pathOf(req *http.Request, tenant string) groups.Path {
	return groups.Path{Tenant: tenant, Namespace: req.PathValue("namespace"), Name: req.PathValue("group")}
}

func (h *handler) getGroup(w http.ResponseWriter, req *http.Request, tenant string) error {
	body, err := h.Groups.Get(req.Context(), pathOf(req, tenant), h.Model.BuiltInGroups)
	if err != nil {
		return err
	}
	w.Header().Set("Content-Type", "application/yaml")
	_, _ = w.Write(body) // This fails only if the client has disconnected.
	return nil
}

func (h *handler) getGroups(w http.ResponseWriter, req *http.Request, tenant string) error {
	write, err := h.Groups.List(req.Context(), pathOf(req, tenant))
	if err != nil {
		return err
	}
	w.Header().Set("Content-Type", "application/yaml")
	if err := write(w); err != nil {
		h.Host.Logger.Debug("failed to send rule groups", "tenant", tenant, "err", err)
		panic(http.ErrAbortHandler) // A truncated listing must not end normally.
	}
	return nil
}

func (h *handler) setGroup(w http.ResponseWriter, req *http.Request, tenant string) error {
	body, err := io.ReadAll(req.Body)
	if err != nil {
		return host.Invalid("read rule group: %w", err)
	}
	group, err := h.Groups.Put(req.Context(), tenant, req.PathValue("namespace"), body)
	if err != nil {
		return err
	}
	return respondAccepted(w, h.Model.Clashes(group)...)
}

func (h *handler) deleteGroups(w http.ResponseWriter, req *http.Request, tenant string) error {
	if err := h.Groups.Delete(req.Context(), pathOf(req, tenant), h.Model.BuiltInGroups); err != nil {
		return err
	}
	return respondAccepted(w)
}

func (h *handler) serveDoctor(w http.ResponseWriter, req *http.Request, tenant string) error {
	now := h.Host.Now()
	at, err := cliutil.ParseTime(req.URL.Query().Get("time"), now, now.Truncate(time.Second).UnixMilli())
	if err != nil {
		return host.Invalid("%w", err)
	}
	diagnosis, err := h.Model.Diagnose(req.Context(), tenant, time.UnixMilli(at), h.Survey)
	if err != nil {
		return err
	}
	return respond(w, diagnosis, nil)
}

// serveVerdicts lists the verdicts that the credential may see.
func (h *handler) serveVerdicts(w http.ResponseWriter, req *http.Request, tenant string) error {
	list, err := h.lookUpVerdicts(req.Context(), tenant)
	if err != nil {
		return err
	}
	if id := req.URL.Query().Get("failure"); id != "" {
		list = slices.DeleteFunc(list, func(v verdict.Listed) bool { return !v.Concerns(id) })
	}
	if restriction := auth.FromContext(req.Context()).Matchers; len(restriction) > 0 {
		list = verdict.Restrict(list, restriction)
	}
	return respond(w, list, nil)
}

// lookUpVerdicts lists a tenant's verdicts in its turn. The turn ends before the response, which a client can delay.
func (h *handler) lookUpVerdicts(ctx context.Context, tenant string) ([]verdict.Listed, error) {
	release, err := h.lookups.Acquire(ctx)
	if err != nil {
		return nil, err
	}
	defer release()
	return h.Model.Verdicts(ctx, tenant)
}

func (h *handler) serveGiveVerdict(w http.ResponseWriter, req *http.Request, tenant string) error {
	v, warnings, err := h.Model.GiveVerdict(req.Context(), tenant, req.URL.Query())
	if err != nil {
		return err
	}
	return respond(w, v, warnings)
}
