package live

import (
	"strings"
	"time"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/proto/clusterpb"
)

// StatusToProto converts a status for another process.
func StatusToProto(g *Status) *clusterpb.RuleGroup {
	return &clusterpb.RuleGroup{
		Name: ValidUTF8(g.Name), File: ValidUTF8(g.File), Rules: convertAll(g.Rules, ruleToProto),
		IntervalSeconds: g.Interval, Limit: int64(g.Limit),
		EvaluationSeconds: g.EvaluationTime, LastEvaluationNanos: timeToProto(g.LastEvaluation),
		Quarantine: ValidUTF8(g.Quarantine), Inactive: g.Inactive, Sources: ValidUTF8(g.Sources),
	}
}

// StatusFromProto is the inverse of StatusToProto.
func StatusFromProto(g *clusterpb.RuleGroup) *Status {
	return &Status{
		Name: g.Name, File: g.File, Rules: convertAll(g.Rules, ruleFromProto),
		Interval: g.IntervalSeconds, Limit: int(g.Limit),
		EvaluationTime: g.EvaluationSeconds, LastEvaluation: timeFromProto(g.LastEvaluationNanos),
		Quarantine: g.Quarantine, Inactive: g.Inactive, Sources: g.Sources,
	}
}

func ruleToProto(r *RuleStatus) *clusterpb.Rule {
	out := &clusterpb.Rule{
		Name: ValidUTF8(r.Name), Query: ValidUTF8(r.Query), Labels: labelsToProto(r.Labels),
		Health: r.Health, LastError: ValidUTF8(r.LastError),
		EvaluationSeconds: r.EvaluationTime, LastEvaluationNanos: timeToProto(r.LastEvaluation),
	}
	// RuleStatus.addAlerts sets this type together with the pointers below.
	if r.Type == "alerting" {
		out.Alerting = &clusterpb.Alerting{
			State: r.State, ForSeconds: *r.Duration, KeepFiringForSeconds: *r.KeepFiringFor,
			Annotations: labelsToProto(*r.Annotations), Alerts: convertAll(r.Alerts, alertToProto),
		}
	}
	return out
}

func ruleFromProto(r *clusterpb.Rule) *RuleStatus {
	out := &RuleStatus{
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

func alertToProto(a *AlertStatus) *clusterpb.Alert {
	return &clusterpb.Alert{
		Labels: labelsToProto(a.Labels), Annotations: labelsToProto(a.Annotations),
		State: a.State, Value: float64(a.Value),
		ActiveAtNanos: timeToProto(a.ActiveAt), KeepFiringSinceNanos: timeToProto(a.KeepFiringSince),
	}
}

func alertFromProto(a *clusterpb.Alert) *AlertStatus {
	return &AlertStatus{
		Labels: rules.LabelsFromMap(a.Labels), Annotations: rules.LabelsFromMap(a.Annotations),
		State: a.State, Value: rules.Value(a.Value),
		ActiveAt: timeFromProto(a.ActiveAtNanos), KeepFiringSince: timeFromProto(a.KeepFiringSinceNanos),
	}
}

func labelsToProto(ls labels.Labels) map[string]string {
	m := make(map[string]string, ls.Len())
	ls.Range(func(l labels.Label) { m[ValidUTF8(l.Name)] = ValidUTF8(l.Value) })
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

// ValidUTF8 replaces invalid bytes, which a template can produce. Protobuf would reject the whole response.
func ValidUTF8(s string) string { return strings.ToValidUTF8(s, "\uFFFD") }

// convertAll never returns nil, which the HTTP API would not show as an empty list.
func convertAll[From, To any](in []From, convert func(From) To) []To {
	out := make([]To, len(in))
	for i, v := range in {
		out[i] = convert(v)
	}
	return out
}
