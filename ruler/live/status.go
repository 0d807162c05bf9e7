package live

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/rules"
)

// These types have the JSON form of Prometheus' API, with additions.

// Status describes a group.
type Status struct {
	Name           string        `json:"name"`
	File           string        `json:"file"`
	Rules          []*RuleStatus `json:"rules"`
	Interval       float64       `json:"interval"`
	Limit          int           `json:"limit"`
	EvaluationTime float64       `json:"evaluationTime"`
	LastEvaluation time.Time     `json:"lastEvaluation"`
	// Gaps are the time ranges that have yet to be recomputed.
	Gaps []string `json:"gaps,omitempty"`
	// Quarantine says why the group is quarantined, if it is.
	Quarantine string `json:"quarantine,omitempty"`
	// Inactive is set for the GPU model of a tenant without GPUs. Such a group is not listed.
	Inactive bool `json:"inactive,omitempty"`
	// Sources holds the tenant's source files for the GPU model.
	Sources string `json:"sources,omitempty"`
	// Warning, if set, is for the response as a whole.
	Warning error `json:"-"`
}

// RuleStatus describes a rule.
type RuleStatus struct {
	Type           string        `json:"type"`
	Name           string        `json:"name"`
	Query          string        `json:"query"`
	Labels         labels.Labels `json:"labels"`
	Health         string        `json:"health"`
	LastError      string        `json:"lastError,omitempty"`
	EvaluationTime float64       `json:"evaluationTime"`
	LastEvaluation time.Time     `json:"lastEvaluation"`

	// Alerting rules only.
	State         string         `json:"state,omitempty"`
	Duration      *float64       `json:"duration,omitempty"`
	KeepFiringFor *float64       `json:"keepFiringFor,omitempty"`
	Annotations   *labels.Labels `json:"annotations,omitempty"`
	Alerts        []*AlertStatus `json:"alerts,omitzero"`
}

// AlertStatus describes a pending or firing alert.
type AlertStatus struct {
	Labels          labels.Labels `json:"labels"`
	Annotations     labels.Labels `json:"annotations"`
	State           string        `json:"state"`
	ActiveAt        time.Time     `json:"activeAt"`
	KeepFiringSince time.Time     `json:"keepFiringSince,omitzero"`
	Value           rules.Value   `json:"value"`
}

// Unevaluated returns the status of a group that this ruler has not evaluated.
func Unevaluated(g *rules.Group) *Status {
	return newStatus(rules.NewEvaluator(g, rules.Env{}), time.Time{}, 0)
}

// newStatus describes a group that was last evaluated at the given time, or never if that is zero.
func newStatus(e *rules.Evaluator, at time.Time, seconds float64) *Status {
	g := &Status{
		Name: e.Group.Name, File: e.Group.File, Rules: []*RuleStatus{}, Interval: e.Group.Interval.Seconds(),
		Limit: e.Group.Limit, EvaluationTime: seconds, LastEvaluation: at,
	}
	for _, s := range e.States {
		r := &RuleStatus{
			Type: "recording", Name: s.Rule.Name, Query: s.Rule.Text(), Labels: s.Rule.Labels,
			Health: "ok", EvaluationTime: s.Duration.Seconds(), LastEvaluation: at,
		}
		if !s.Ran {
			r.Health = "unknown"
			r.LastEvaluation = time.Time{}
		} else if s.Err != nil {
			r.Health = "err"
			r.LastError = s.Err.Error()
		}
		g.Rules = append(g.Rules, r)
		if s.Rule.Alerting {
			r.addAlerts(s)
		}
	}
	return g
}

func (r *RuleStatus) addAlerts(s *rules.State) {
	r.Type = "alerting"
	r.State = "inactive"
	r.Annotations = &s.Rule.Annotations
	r.Alerts = []*AlertStatus{}
	r.Duration = new(s.Rule.For.Seconds())
	r.KeepFiringFor = new(s.Rule.KeepFiringFor.Seconds())
	if r.Health == "unknown" {
		r.State = "unknown"
	}
	for _, a := range s.Alerts {
		if a.ResolvedAt != 0 {
			continue
		}
		status := &AlertStatus{
			Labels: a.Labels, Annotations: a.Annotations, State: a.State(), ActiveAt: time.UnixMilli(a.ActiveAt).UTC(),
			Value: a.Value,
		}
		if a.KeepFiringSince != 0 {
			status.KeepFiringSince = time.UnixMilli(a.KeepFiringSince).UTC()
		}
		r.Alerts = append(r.Alerts, status)
		if r.State != "firing" {
			r.State = status.State
		}
	}
	slices.SortFunc(r.Alerts, func(a, b *AlertStatus) int { return labels.Compare(a.Labels, b.Labels) })
}

// An evaluation overruns if it takes longer than its group's interval. Its alerts are then late, and steps are missed.

// minOverrunWarning is the duration from which an overrun also is a warning, which the UI and the doctor show. A group
// with an interval of seconds may overrun it without delaying anybody.
const minOverrunWarning = time.Minute

// Status returns the status of a definition, whose runner r may be nil. The result is shared, and must not be modified.
//
// No rule is "ok" if the last evaluation has overrun, or the current one is doing so. That goes by the time of the
// call, because an evaluation may not end for a long while. overrun is set if it deserves a warning.
func (d Definition) Status(r *Runner) (_ *Status, overrun error) {
	var g *Status
	if r != nil {
		g = r.status.Load()
	}
	if g == nil {
		g = Unevaluated(d.Group)
		g.Sources = d.Sources
		g.Inactive = d.isModel() // Only a step can find GPUs.
	}
	if r == nil {
		return g, nil
	}
	return g.withOverrun(r.evaluatingSince.Load())
}

// withOverrun takes the start of the current evaluation, or nil.
func (g *Status) withOverrun(since *time.Time) (_ *Status, warning error) {
	interval := time.Duration(g.Interval * float64(time.Second))
	took := time.Duration(g.EvaluationTime * float64(time.Second))
	what := "the last evaluation took"
	if since != nil && time.Since(*since) > interval {
		took = time.Since(*since)
		what = "the evaluation has been running for"
	}
	if took <= interval {
		return g, nil
	}

	problem := fmt.Sprintf("%s %s, which is longer than the interval of %s, so alerts are late and steps are missed",
		what, took.Round(time.Millisecond), interval)
	if took > minOverrunWarning {
		warning = errors.New(problem)
	}
	late := *g
	late.Rules = slices.Clone(g.Rules)
	for i, rule := range late.Rules {
		if rule.Health == "ok" {
			failing := *rule
			failing.Health = "err"
			failing.LastError = problem
			late.Rules[i] = &failing
		}
	}
	return &late, warning
}
