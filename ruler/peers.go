package ruler

import (
	"strings"
	"time"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/proto/clusterpb"
	"github.com/varvedb/varve/ruler/live"
)

// This file has the form in which rulers send their status to other processes.

// Status returns the state of a tenant's groups on this ruler, for Options.Peers.
func (r *Ruler) Status(tenant string) *clusterpb.RuleStatesResponse {
	s := r.localStatus(tenant)
	response := &clusterpb.RuleStatesResponse{
		Groups:        convertAll(append(s.Groups, r.unusedModelFiles(tenant)...), groupToProto),
		Alertmanagers: convertAll(s.Alertmanagers, validUTF8),
	}
	for _, w := range s.warnings {
		response.Warnings = append(response.Warnings, validUTF8(w.text))
		response.WarningKinds = append(response.WarningKinds, w.kind)
	}
	return response
}

func statusFromProto(response *clusterpb.RuleStatesResponse) TenantStatus {
	s := TenantStatus{Groups: convertAll(response.Groups, groupFromProto), Alertmanagers: response.Alertmanagers}
	kinds := make([]clusterpb.WarningKind, len(response.Warnings)) // A peer's lists may differ in length.
	copy(kinds, response.WarningKinds)
	for i, text := range response.Warnings {
		s.warn(kinds[i], text)
	}
	return s
}

func groupToProto(g *live.Status) *clusterpb.RuleGroup {
	return &clusterpb.RuleGroup{
		Name: validUTF8(g.Name), File: validUTF8(g.File), Rules: convertAll(g.Rules, ruleToProto),
		IntervalSeconds: g.Interval, Limit: int64(g.Limit),
		EvaluationSeconds: g.EvaluationTime, LastEvaluationNanos: timeToProto(g.LastEvaluation),
		Quarantine: validUTF8(g.Quarantine), Inactive: g.Inactive, Sources: validUTF8(g.Sources),
	}
}

func groupFromProto(g *clusterpb.RuleGroup) *live.Status {
	return &live.Status{
		Name: g.Name, File: g.File, Rules: convertAll(g.Rules, ruleFromProto),
		Interval: g.IntervalSeconds, Limit: int(g.Limit),
		EvaluationTime: g.EvaluationSeconds, LastEvaluation: timeFromProto(g.LastEvaluationNanos),
		Quarantine: g.Quarantine, Inactive: g.Inactive, Sources: g.Sources,
	}
}

func ruleToProto(r *live.RuleStatus) *clusterpb.Rule {
	out := &clusterpb.Rule{
		Name: validUTF8(r.Name), Query: validUTF8(r.Query), Labels: labelsToProto(r.Labels),
		Health: r.Health, LastError: validUTF8(r.LastError),
		EvaluationSeconds: r.EvaluationTime, LastEvaluationNanos: timeToProto(r.LastEvaluation),
	}
	// Package live sets this type together with the pointers below.
	if r.Type == "alerting" {
		out.Alerting = &clusterpb.Alerting{
			State: r.State, ForSeconds: *r.Duration, KeepFiringForSeconds: *r.KeepFiringFor,
			Annotations: labelsToProto(*r.Annotations), Alerts: convertAll(r.Alerts, alertToProto),
		}
	}
	return out
}

func ruleFromProto(r *clusterpb.Rule) *live.RuleStatus {
	out := &live.RuleStatus{
		Type: "recording", Name: r.Name, Query: r.Query, Labels: rules.LabelsFromMap(r.Labels),
		Health: r.Health, LastError: r.LastError,
		EvaluationTime: r.EvaluationSeconds, LastEvaluation: timeFromProto(r.LastEvaluationNanos),
	}
	if a := r.Alerting; a != nil {
		out.Type = "alerting"
		out.State = a.State
		out.Duration = new(a.ForSeconds)
		out.KeepFiringFor = new(a.KeepFiringForSeconds)
		out.Annotations = new(rules.LabelsFromMap(a.Annotations))
		out.Alerts = convertAll(a.Alerts, alertFromProto)
	}
	return out
}

func alertToProto(a *live.AlertStatus) *clusterpb.Alert {
	return &clusterpb.Alert{
		Labels: labelsToProto(a.Labels), Annotations: labelsToProto(a.Annotations),
		State: a.State, Value: float64(a.Value),
		ActiveAtNanos: timeToProto(a.ActiveAt), KeepFiringSinceNanos: timeToProto(a.KeepFiringSince),
	}
}

func alertFromProto(a *clusterpb.Alert) *live.AlertStatus {
	return &live.AlertStatus{
		Labels: rules.LabelsFromMap(a.Labels), Annotations: rules.LabelsFromMap(a.Annotations),
		State: a.State, Value: rules.Value(a.Value),
		ActiveAt: timeFromProto(a.ActiveAtNanos), KeepFiringSince: timeFromProto(a.KeepFiringSinceNanos),
	}
}

func labelsToProto(ls labels.Labels) map[string]string {
	m := make(map[string]string, ls.Len())
	ls.Range(func(l labels.Label) { m[validUTF8(l.Name)] = validUTF8(l.Value) })
	return m
}

func timeToProto(t time.Time) *int64 {
	if t.IsZero() {
		return nil
	}
	return new(t.UnixNano())
}

func timeFromProto(nanos *int64) time.Time {
	if nanos == nil {
		return time.Time{}
	}
	return time.Unix(0, *nanos).UTC()
}

// validUTF8 replaces invalid bytes, which a template can produce. Protobuf would reject the whole response.
func validUTF8(s string) string { return strings.ToValidUTF8(s, "\uFFFD") }

// convertAll never returns nil, which the HTTP API would not show as an empty list.
func convertAll[From, To any](in []From, convert func(From) To) []To {
	out := make([]To, len(in))
	for i, v := range in {
		out[i] = convert(v)
	}
	return out
}
