package api

import (
	"context"
	"fmt"
	"net/http"

	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/gpu/inventory"
	"github.com/varvedb/varve/pkg/auth"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/ruler"
	"github.com/varvedb/varve/ruler/alertmanager"
	"github.com/varvedb/varve/ruler/host"
)

func (h *handler) serveSilences(w http.ResponseWriter, req *http.Request, tenant string) error {
	ctx := req.Context()
	silences, warnings, err := h.Alertmanager.Silences(ctx, tenant)
	if err != nil {
		return err
	}
	if len(silences) == 0 { // Every open page polls this, so spare the rulers.
		return respond(w, new(alertmanager.TenantAlerts).Describe(nil, nil, false), warnings)
	}
	status := h.ClusterStatus(ctx, tenant)
	if status.Incomplete {
		warnings = append(warnings, alertmanager.ErrRulesIncomplete.Error())
	}
	// Any other tenant could forge an alert to learn whether the site has silenced it.
	var external []alertmanager.ExternalAlert
	if tenant == h.Host.DefaultTenant {
		firing, err := h.readFiring(ctx, tenant)
		if err != nil {
			warnings = append(warnings, fmt.Sprintf("the silences of Prometheus' alerts are missing: %v", err))
		}
		external = externalAlerts(firing, status, h.Host.ReplicaLabels(tenant))
	}
	// The default tenant's alerts lack varve_tenant, and so do the silences that Alertmanager's UI makes for them.
	seesShared := auth.FromContext(ctx).HasTenant(h.Host.DefaultTenant)
	return respond(w, h.alertsOf(tenant, status).Describe(silences, external, seesShared), warnings)
}

func (h *handler) createSilence(w http.ResponseWriter, req *http.Request, tenant string) error {
	if err := req.ParseForm(); err != nil {
		return host.Invalid("parse parameters: %w", err)
	}
	alerts := h.alertsOf(tenant, h.ClusterStatus(req.Context(), tenant))
	id, warnings, err := h.Alertmanager.CreateSilence(req.Context(), req.Form, alerts, h.findGPUs)
	if err != nil {
		return err
	}
	return respond(w, map[string]string{"id": id}, warnings)
}

// findGPUs is an alertmanager.GPUFinder. The hour covers any interval of the model, and a restart of its ruler.
func (h *handler) findGPUs(ctx context.Context, place rules.Selector) (promql.Matrix, error) {
	return h.lookUp(ctx, fmt.Sprintf("group by (cluster, node) (last_over_time(%s%s[1h]))", inventory.MetricInfo, place))
}

func (h *handler) expireSilence(w http.ResponseWriter, req *http.Request, tenant string) error {
	id := req.FormValue("id")
	if id == "" {
		return host.Invalid("id is required")
	}
	alerts := h.alertsOf(tenant, h.ClusterStatus(req.Context(), tenant))
	if err := h.Alertmanager.ExpireSilence(req.Context(), id, alerts); err != nil {
		return err
	}
	return respond(w, null, nil)
}

func (h *handler) alertsOf(tenant string, status ruler.TenantStatus) *alertmanager.TenantAlerts {
	alerts := h.Alertmanager.NewTenantAlerts(tenant, status.Incomplete)
	for _, rule := range status.AlertingRules() {
		alerts.AddRule(rule.Name)
		for _, a := range rule.Alerts {
			alerts.AddAlert(a.Labels)
		}
	}
	return alerts
}
