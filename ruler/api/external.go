package api

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/ruler"
	"github.com/varvedb/varve/ruler/alertmanager"
)

func (h *handler) serveExternalAlerts(w http.ResponseWriter, req *http.Request, tenant string) error {
	firing, err := h.readFiring(req.Context(), tenant)
	if err != nil {
		return err
	}
	result := struct {
		Alerts       []labels.Labels `json:"alerts"`
		Alertmanager string          `json:"alertmanager,omitempty"`
	}{Alerts: []labels.Labels{}, Alertmanager: h.Alertmanager.Page()}
	if len(firing) == 0 { // Every open page polls this, so spare the rulers.
		return respond(w, result, nil)
	}
	status := h.ClusterStatus(req.Context(), tenant)
	if status.Incomplete {
		return alertmanager.ErrRulesIncomplete
	}
	for _, a := range externalAlerts(firing, status, h.Host.ReplicaLabels(tenant)) {
		result.Alerts = append(result.Alerts, a.Labels)
	}
	return respond(w, result, nil)
}

// readFiring returns the firing series of ALERTS, with their replica labels.
func (h *handler) readFiring(ctx context.Context, tenant string) (promql.Matrix, error) {
	var selectors []string
	unlabeled := ""
	for _, name := range h.Host.ReplicaLabels(tenant) {
		selectors = append(selectors, fmt.Sprintf(`ALERTS{alertstate="firing", %q!=""}`, name))
		unlabeled += fmt.Sprintf(`, %q=""`, name)
	}
	selectors = append(selectors, fmt.Sprintf(`ALERTS{alertstate="firing"%s}`, unlabeled))
	return h.lookUp(ctx, strings.Join(selectors, " or "))
}

// lookUp evaluates an expression at present, for a request. It takes none of the slots that rules wait for.
func (h *handler) lookUp(ctx context.Context, expr string) (promql.Matrix, error) {
	release, err := h.lookups.Acquire(ctx)
	if err != nil {
		return nil, err
	}
	defer release()
	return h.Host.Query(ctx, rules.Query{Expr: expr, Steps: rules.At(h.Host.Now().UnixMilli()), Internal: true})
}

// externalAlerts picks the external ones from the result of readFiring. It goes by all labels, because Prometheus and
// Varve may have rules of the same name.
func externalAlerts(
	firing promql.Matrix, status ruler.TenantStatus, replicaLabels []string,
) []alertmanager.ExternalAlert {
	deduplicate := func(ls labels.Labels) labels.Labels { return labels.NewBuilder(ls).Del(replicaLabels...).Labels() }
	own := map[string]bool{}
	unevaluated := map[string]bool{} // After a restart, ALERTS has alerts of these rules that no ruler knows yet.
	for _, rule := range status.AlertingRules() {
		if rule.Health == "unknown" {
			unevaluated[rule.Name] = true
		}
		for _, a := range rule.Alerts {
			own[rules.WithoutLabels(a.Labels, replicaLabels...).String()] = true
		}
	}

	copies := map[string][]labels.Labels{}
	for _, s := range firing {
		ls := labels.NewBuilder(s.Metric).Del(model.MetricNameLabel, "alertstate").Labels()
		key := deduplicate(ls).String()
		if !own[key] && !unevaluated[ls.Get(model.AlertNameLabel)] {
			copies[key] = append(copies[key], ls)
		}
	}
	var alerts []alertmanager.ExternalAlert
	for _, same := range copies {
		alerts = append(alerts, alertmanager.ExternalAlert{Labels: deduplicate(same[0]), Copies: same})
	}
	slices.SortFunc(alerts, func(a, b alertmanager.ExternalAlert) int { return labels.Compare(a.Labels, b.Labels) })
	return alerts
}
