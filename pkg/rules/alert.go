package rules

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/template"
)

// Alert is an instance of an alerting rule. Times are steps in Unix milliseconds, or 0 if they do not apply.
type Alert struct {
	Labels      labels.Labels `json:"labels"`
	Annotations labels.Labels `json:"annotations"`
	Value       Value         `json:"value"`

	ActiveAt   int64 `json:"active_at"`
	FiredAt    int64 `json:"fired_at,omitempty"`
	ResolvedAt int64 `json:"resolved_at,omitempty"`
	// KeepFiringSince is the step since which only keep_firing_for has kept the alert firing.
	KeepFiringSince int64 `json:"keep_firing_since,omitempty"`
}

// State returns pending, firing or inactive.
func (a *Alert) State() string {
	switch {
	case a.ResolvedAt != 0:
		return "inactive"
	case a.FiredAt != 0:
		return "firing"
	}
	return "pending"
}

// resume adjusts an alert that has expired in Alertmanager during an outage. It returns false if nothing is left of it.
func (a *Alert) resume(outage time.Duration) bool {
	switch {
	case a.ResolvedAt != 0:
		return false
	case a.FiredAt != 0: // Sending it would page again, so that waits until its expression returns it.
		a.FiredAt, a.KeepFiringSince = 0, 0
		return true
	}
	a.ActiveAt += outage.Milliseconds() // The outage does not count toward "for".
	return outage <= outageTolerance
}

// Value is a float that is encoded as a string, as in Prometheus' API, so that it can be NaN.
type Value float64

// MarshalText implements encoding.TextMarshaler.
func (v Value) MarshalText() ([]byte, error) {
	return strconv.AppendFloat(nil, float64(v), 'e', -1, 64), nil
}

// UnmarshalText implements encoding.TextUnmarshaler.
func (v *Value) UnmarshalText(text []byte) (err error) {
	*(*float64)(v), err = strconv.ParseFloat(string(text), 64)
	return err
}

// resolvedRetention is how long a resolved alert is kept, so that it can be sent again. It matches Prometheus.
const resolvedRetention = 15 * time.Minute

// After a pause of this length, recorded series may have left the lookback.
const longPause = 4 * time.Minute

// match locates a sample in the result of an alerting expression. A backtest can have millions, so it has no pointers.
type match struct{ step, series, index int32 }

// sampleOf returns a float of s or, beyond those, a histogram.
func sampleOf(s *promql.Series, i int) promql.Sample {
	if k := i - len(s.Floats); k >= 0 {
		return promql.Sample{Metric: s.Metric, T: s.Histograms[k].T, H: s.Histograms[k].H}
	}
	return promql.Sample{Metric: s.Metric, T: s.Floats[i].T, F: s.Floats[i].F}
}

// timeline holds the matches of one alert, sorted by step.
type timeline struct {
	labels  labels.Labels
	matches []match
}

// evalAlerts advances a rule's alerts by the result of its expression. If the evaluation is live, it returns the series
// that describe them. On error, the alerts are unchanged.
func (e *Evaluator) evalAlerts(
	ctx context.Context, s *State, m promql.Matrix, steps Steps, query QueryFunc,
) (promql.Matrix, error) {
	x := &expander{ctx: ctx, rule: s.Rule, query: query, env: e.env}
	timelines, err := x.timelines(m, steps)
	if err != nil {
		return nil, err
	}
	if s.advancedAt > 0 && steps.Start-s.advancedAt > max(longPause.Milliseconds(), steps.Interval) {
		s.resumedAt = steps.Start
	}
	s.advancedAt = steps.End
	for hash := range s.Alerts {
		if timelines[hash] == nil {
			timelines[hash] = &timeline{}
		}
	}
	for hash, line := range timelines { // Alerts are independent, so each goes through all steps in turn.
		a, matches := s.Alerts[hash], line.matches
		for i, n := 0, steps.Len(); i < n && (a != nil || len(matches) > 0); i++ {
			if a == nil {
				i = int(matches[0].step)
			}
			t, present := steps.Start+int64(i)*steps.Interval, len(matches) > 0 && int(matches[0].step) == i
			if present {
				if a == nil || a.ResolvedAt != 0 {
					a = &Alert{Labels: line.labels, ActiveAt: t}
				}
				sample := sampleOf(&m[matches[0].series], int(matches[0].index))
				if a.Value, matches = Value(sample.F), matches[1:]; e.env.Live {
					a.Annotations = x.annotations(sample)
				}
			}
			if !e.advance(s, a, present, t) {
				a = nil
			}
		}
		if s.Alerts[hash] = a; a == nil {
			delete(s.Alerts, hash)
		}
	}
	if !e.env.Live {
		return nil, nil
	}
	return alertSeries(s.Alerts, steps.End), nil
}

// advance moves an alert to step t, with the same transitions as Prometheus. It returns false if the alert has ended.
func (e *Evaluator) advance(s *State, a *Alert, present bool, t int64) (keep bool) {
	switch {
	case a.ResolvedAt != 0:
		return t-a.ResolvedAt <= resolvedRetention.Milliseconds()
	case present:
		a.KeepFiringSince = 0
		// Unlike in Prometheus, raising "for" does not return an alert to pending, which would resolve it falsely.
		if a.FiredAt == 0 && t-a.ActiveAt >= s.Rule.For.Milliseconds() {
			a.FiredAt = t
		}
	case a.ActiveAt < s.resumedAt && t < s.resumedAt+e.env.Hold.Milliseconds():
	case a.FiredAt == 0:
		return false
	default:
		if a.KeepFiringSince == 0 {
			a.KeepFiringSince = t
		}
		if t-a.KeepFiringSince >= s.Rule.KeepFiringFor.Milliseconds() {
			e.resolve(s, a, t)
		}
	}
	return true
}

func (e *Evaluator) resolve(s *State, a *Alert, t int64) {
	if a.FiredAt == 0 || a.ResolvedAt != 0 {
		return
	}
	if a.ResolvedAt = t; e.env.OnResolve != nil {
		e.env.OnResolve(s.Rule, *a)
	}
}

func alertSeries(alerts map[uint64]*Alert, t int64) (m promql.Matrix) {
	b := labels.NewBuilder(labels.EmptyLabels())
	for _, a := range alerts {
		if a.ResolvedAt != 0 {
			continue
		}
		b.Reset(a.Labels)
		b.Set(model.MetricNameLabel, "ALERTS_FOR_STATE")
		m = append(m, promql.Series{Metric: b.Labels(), Floats: []promql.FPoint{{T: t, F: float64(a.ActiveAt / 1000)}}})
		b.Set(model.MetricNameLabel, "ALERTS").Set("alertstate", a.State())
		m = append(m, promql.Series{Metric: b.Labels(), Floats: []promql.FPoint{{T: t, F: 1}}})
	}
	return m
}

// expander expands the templates of an alerting rule.
type expander struct {
	ctx   context.Context
	rule  *Rule
	query QueryFunc
	env   Env

	queryErr error // A retryable failure of a template's query.
}

// timeDependent matches the templates whose result can change while a series keeps its labels.
var timeDependent = regexp.MustCompile(`[$.][vV]alue|query|now`)

// timelines groups the samples by the hash of their alert's labels.
func (x *expander) timelines(m promql.Matrix, steps Steps) (map[uint64]*timeline, error) {
	timelines, perSample := map[uint64]*timeline{}, timeDependent.MatchString(x.rule.Labels.String())
	for k := range m {
		var line *timeline
		for i := range len(m[k].Floats) + len(m[k].Histograms) {
			sample := sampleOf(&m[k], i)
			if i == 0 || perSample {
				ls := x.labels(sample)
				if line = timelines[ls.Hash()]; line == nil {
					line = &timeline{labels: ls}
					timelines[ls.Hash()] = line
				}
			}
			line.matches = append(line.matches, match{int32(steps.Index(sample.T)), int32(k), int32(i)})
		}
	}
	for _, line := range timelines {
		slices.SortFunc(line.matches, func(a, b match) int { return int(a.step - b.step) })
		for i := 1; i < len(line.matches); i++ {
			if line.matches[i].step == line.matches[i-1].step {
				return nil, duplicateError(line.labels)
			}
		}
	}
	return timelines, x.queryErr // A label that holds an error message would make a new alert and resolve the old one.
}

func (x *expander) labels(s promql.Sample) labels.Labels {
	b := labels.NewBuilder(s.Metric).Del(model.MetricNameLabel)
	x.rule.Labels.Range(func(l labels.Label) { b.Set(l.Name, x.expand(l.Value, s)) })
	return b.Set(model.AlertNameLabel, x.rule.Name).Labels()
}

func (x *expander) annotations(s promql.Sample) labels.Labels {
	expanded := x.rule.Annotations.Map()
	for name, text := range expanded {
		expanded[name] = x.expand(text, s)
	}
	return labelsFromMap(expanded) // In the series' symbol table, the text could not be freed.
}

// templateVariables are those that Prometheus documents for alert templates.
const templateVariables = "{{$labels := .Labels}}{{$value := .Value}}" +
	"{{$externalLabels := .ExternalLabels}}{{$externalURL := .ExternalURL}}"

func (x *expander) expand(text string, s promql.Sample) string {
	if !strings.Contains(text, "{{") {
		return text
	}
	externalURL := ""
	if x.env.ExternalURL != nil {
		externalURL = x.env.ExternalURL.String()
	}
	data := template.AlertTemplateData(s.Metric.Map(), map[string]string{}, externalURL, s)
	result, err := template.NewTemplateExpander(x.ctx, templateVariables+text, "__alert_"+x.rule.Name, data,
		model.Time(s.T), x.instantQuery, x.env.ExternalURL, nil).Expand()
	if err != nil {
		return fmt.Sprintf("<error expanding template: %s>", err)
	}
	return result
}

func (x *expander) instantQuery(ctx context.Context, expr string, t time.Time) (v promql.Vector, err error) {
	m, err := x.query(ctx, Query{Expr: expr, Steps: At(t.UnixMilli()), Instant: true})
	if Retryable(err) {
		x.queryErr = err
	}
	for _, s := range m {
		sample := promql.Sample{Metric: s.Metric, T: t.UnixMilli()}
		if len(s.Floats) > 0 {
			sample.F = s.Floats[0].F
		} else {
			sample.H = s.Histograms[0].H
		}
		v = append(v, sample)
	}
	return v, err
}
