package ruler

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"

	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/rules"
)

// externalAlert is a firing series of ALERTS that no ruler accounts for, usually because a Prometheus has sent it.
// Any write token can forge one, so it never entitles a tenant to create a silence.
type externalAlert struct {
	labels labels.Labels // As queries return them.
	// copies has the labels on each HA replica. Alertmanager gets these, unless Prometheus drops its replica label.
	copies []labels.Labels
}

func (r *Ruler) serveExternalAlerts(w http.ResponseWriter, req *http.Request, tenant string) error {
	firing, err := r.readFiring(req.Context(), tenant)
	if err != nil {
		return err
	}
	result := struct {
		Alerts       []labels.Labels `json:"alerts"`
		Alertmanager string          `json:"alertmanager,omitempty"`
	}{Alerts: []labels.Labels{}, Alertmanager: r.alertmanagerPage()}
	if len(firing) == 0 { // Every open page polls this, so spare the rulers.
		return respond(w, result, nil)
	}
	status := r.clusterStatus(req.Context(), tenant)
	if status.incomplete {
		return errRulesIncomplete
	}
	for _, a := range externalAlerts(firing, status, r.opts.ReplicaLabels(tenant)) {
		result.Alerts = append(result.Alerts, a.labels)
	}
	return respond(w, result, nil)
}

// alertmanagerPage returns the URL of Alertmanager's UI, without credentials, or "" if it is unknown.
func (r *Ruler) alertmanagerPage() string {
	page := r.cfg.AlertmanagerExternalURL
	if page == nil && len(r.sender.alertmanagers) > 0 {
		page = r.sender.alertmanagers[0].url
	}
	if page == nil {
		return ""
	}
	return page.Scheme + "://" + page.Host + strings.TrimSuffix(page.EscapedPath(), "/")
}

// readFiring returns the firing series of ALERTS, with their replica labels.
func (r *Ruler) readFiring(ctx context.Context, tenant string) (promql.Matrix, error) {
	var selectors []string
	unlabeled := ""
	for _, name := range r.opts.ReplicaLabels(tenant) {
		selectors = append(selectors, fmt.Sprintf(`ALERTS{alertstate="firing", %q!=""}`, name))
		unlabeled += fmt.Sprintf(`, %q=""`, name)
	}
	selectors = append(selectors, fmt.Sprintf(`ALERTS{alertstate="firing"%s}`, unlabeled))
	return r.lookUp(ctx, strings.Join(selectors, " or "))
}

// lookUp evaluates an expression at present, for a request. It takes none of the slots that rules wait for.
func (r *Ruler) lookUp(ctx context.Context, expr string) (promql.Matrix, error) {
	slot := r.lookups.Request(fair.Reader(ctx))
	defer slot.Release()
	if err := slot.Wait(ctx); err != nil {
		return nil, err
	}
	return r.opts.Query(ctx, rules.Query{Expr: expr, Steps: rules.At(r.opts.Now().UnixMilli()), Internal: true})
}

// externalAlerts picks the external ones from the result of readFiring. It goes by all labels, because Prometheus and
// Varve may have rules of the same name.
func externalAlerts(firing promql.Matrix, status tenantStatus, replicaLabels []string) []externalAlert {
	deduplicate := func(ls labels.Labels) labels.Labels { return labels.NewBuilder(ls).Del(replicaLabels...).Labels() }
	own := map[string]bool{}
	unevaluated := map[string]bool{} // After a restart, ALERTS has alerts of these rules that no ruler knows yet.
	for _, rule := range status.alertingRules() {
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
	var alerts []externalAlert
	for _, same := range copies {
		alerts = append(alerts, externalAlert{labels: deduplicate(same[0]), copies: same})
	}
	slices.SortFunc(alerts, func(a, b externalAlert) int { return labels.Compare(a.labels, b.labels) })
	return alerts
}
