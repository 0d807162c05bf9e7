package rules

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/template"

	"github.com/varvedb/varve/pkg/budget"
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

// resume adjusts an alert that has expired in Alertmanager during an outage. It returns false if the alert must be
// dropped: it is resolved, or it was pending and the outage exceeds outageTolerance.
func (a *Alert) resume(outage time.Duration) bool {
	switch {
	case a.ResolvedAt != 0:
		return false
	case a.FiredAt != 0: // Sending it would page again, so it is pending until its expression returns it.
		// ActiveAt stays, so the alert then fires at once, without waiting out "for" again.
		a.FiredAt = 0
		a.KeepFiringSince = 0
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
func (v *Value) UnmarshalText(text []byte) error {
	f, err := strconv.ParseFloat(string(text), 64)
	*v = Value(f)
	return err
}

// resolvedRetention is how long a resolved alert is kept, so that it can be sent again. It matches Prometheus.
const resolvedRetention = 15 * time.Minute

// After a pause of this length, recorded series may leave the lookback before their rules have resumed.
const longPause = 3 * time.Minute

// match locates a sample in the result of an alerting expression. A backtest can have millions, so it has no pointers.
// step is a position in Steps, series one in the matrix, and index one in that series, as sampleOf counts.
type match struct{ step, series, index int32 }

func (at match) sample(m promql.Matrix) promql.Sample { return sampleOf(&m[at.series], int(at.index)) }

// sampleOf returns sample i of s, counting first its floats and then its histograms.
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
	// annotations is parallel to matches if the evaluation is live, and otherwise nil.
	annotations []labels.Labels
	weight      int // How many alerts it counts as in the quota, given its size; see Weight.
}

// evalAlerts advances a rule's alerts by the result of its expression. If the evaluation is live, it returns the series
// that describe them. On error, the alerts are unchanged.
//
// An evaluation that is not live, such as a backtest, also omits the annotations; see Env.Live.
func (e *Evaluator) evalAlerts(
	ctx context.Context, s *State, m promql.Matrix, steps Steps, query QueryFunc,
) (promql.Matrix, error) {
	timelines, err := e.admitAlerts(ctx, s, m, steps, query)
	if err != nil {
		return nil, err
	}
	// The inputs of a rule may be absent only because the rules that record them paused too; see Env.Hold.
	if s.advancedAt > 0 && steps.Start-s.advancedAt > max(longPause.Milliseconds(), steps.Interval) {
		s.resumedAt = steps.Start
	}
	s.advancedAt = steps.End
	// An alert that the expression no longer returns must still advance, so that it can resolve.
	for hash := range s.Alerts {
		if timelines[hash] == nil {
			timelines[hash] = &timeline{}
		}
	}
	for hash, line := range timelines { // Alerts are independent, so each goes through all steps in turn.
		if a := e.followTimeline(s, s.Alerts[hash], line, m, steps); a != nil {
			s.Alerts[hash] = a
		} else {
			delete(s.Alerts, hash)
		}
	}
	e.limitResolved(s)
	if !e.env.Live {
		return nil, nil
	}
	return alertSeries(s.Alerts, steps.End), nil
}

// followTimeline takes an alert through all steps, and returns it as of the last. Both a and the result are nil if
// there is no alert with the timeline's labels at that time.
func (e *Evaluator) followTimeline(s *State, a *Alert, line *timeline, m promql.Matrix, steps Steps) *Alert {
	next := 0 // The first match that has not been applied.
	numSteps := steps.Len()
	for i := 0; i < numSteps; i++ {
		hasNext := next < len(line.matches)
		if a == nil {
			if !hasNext {
				return nil
			}
			i = int(line.matches[next].step) // Nothing happens before the next match.
		}
		t := steps.Start + int64(i)*steps.Interval
		present := hasNext && int(line.matches[next].step) == i
		if present {
			if a == nil || a.ResolvedAt != 0 {
				a = &Alert{ActiveAt: t}
			}
			// The old labels are equal, but would keep the symbol table of an earlier step, with all its annotations.
			a.Labels = line.labels
			a.Value = Value(line.matches[next].sample(m).F)
			if e.env.Live {
				a.Annotations = line.annotations[next]
			}
			next++
		}
		if !e.advance(s, a, present, t) {
			a = nil
		}
	}
	return a
}

// admitAlerts expands the templates for the result of a rule, and reserves its alerts in the quota.
func (e *Evaluator) admitAlerts(
	ctx context.Context, s *State, m promql.Matrix, steps Steps, query QueryFunc,
) (map[uint64]*timeline, error) {
	x := &expander{ctx: ctx, rule: s.Rule, query: query, env: e.env}
	if !s.Rule.BuiltIn {
		x.meter = newMeter(ctx, cmp.Or(e.env.allowance, new(ruleAllowance)), e.env.Throttle)
		defer x.meter.close()
	}
	timelines, err := x.timelines(m, steps)
	if err != nil {
		return nil, err
	}
	if e.env.Live {
		if err := x.annotate(m, timelines); err != nil {
			return nil, err
		}
	}
	return timelines, e.env.Quota.setActive(&s.share, x.weight+s.keptWeight(timelines))
}

// keptWeight returns the weight of the alerts that keep_firing_for may retain although they have no timeline.
func (s *State) keptWeight(timelines map[uint64]*timeline) (weight int) {
	if s.Rule.BuiltIn || s.Rule.KeepFiringFor == 0 {
		return 0
	}
	for hash, a := range s.Alerts {
		if timelines[hash] == nil && a.State() == "firing" {
			weight += Weight(a.Labels, a.Annotations)
		}
	}
	return weight
}

// limitResolved forgets a rule's resolved alerts early if they exceed the quota. OnResolve has reported them.
func (e *Evaluator) limitResolved(s *State) {
	weight := 0
	for _, a := range s.Alerts {
		if a.ResolvedAt != 0 && !s.Rule.BuiltIn {
			weight += Weight(a.Labels, a.Annotations)
		}
	}
	fits := e.env.Quota.setResolved(&s.share, weight)
	if !fits && weight > 0 {
		maps.DeleteFunc(s.Alerts, func(_ uint64, a *Alert) bool { return a.ResolvedAt != 0 })
	}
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
		// Its inputs may not have resumed yet, so their absence says nothing.
	case a.FiredAt == 0: // A pending alert ends without being resolved.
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
	a.ResolvedAt = t
	if e.env.OnResolve != nil {
		e.env.OnResolve(s.Rule, *a)
	}
}

// alertSeries returns the samples of ALERTS and ALERTS_FOR_STATE at step t.
func alertSeries(alerts map[uint64]*Alert, t int64) (m promql.Matrix) {
	for _, a := range alerts {
		if a.ResolvedAt != 0 {
			continue
		}
		ls := a.Labels.Map()
		ls[model.MetricNameLabel] = "ALERTS_FOR_STATE"
		activeAt := float64(a.ActiveAt / 1000)
		m = append(m, promql.Series{Metric: LabelsFromMap(ls), Floats: []promql.FPoint{{T: t, F: activeAt}}})

		ls[model.MetricNameLabel] = "ALERTS"
		ls["alertstate"] = a.State()
		m = append(m, promql.Series{Metric: LabelsFromMap(ls), Floats: []promql.FPoint{{T: t, F: 1}}})
	}
	return m
}

// expander expands the templates of an alerting rule.
type expander struct {
	ctx   context.Context
	rule  *Rule
	query QueryFunc
	env   Env
	meter *meter // Limits the work of the templates. It is nil for a built-in rule, which has no limits.

	weight   int   // Of the alerts so far.
	queryErr error // A retryable failure of a template's query.
}

// timeDependent matches the templates whose result can change while a series keeps its labels.
var timeDependent = regexp.MustCompile(`[$.][vV]alue|query|now`)

// timelines groups the samples by the hash of their alert's labels.
func (x *expander) timelines(m promql.Matrix, steps Steps) (map[uint64]*timeline, error) {
	timelines := map[uint64]*timeline{}
	perSample := timeDependent.MatchString(x.rule.Labels.String())
	for k := range m {
		var line *timeline
		for i := range len(m[k].Floats) + len(m[k].Histograms) {
			sample := sampleOf(&m[k], i)
			if i == 0 || perSample {
				var err error
				if line, err = x.timelineOf(sample, timelines); err != nil {
					return nil, err
				}
			}
			line.matches = append(line.matches, match{step: int32(steps.Index(sample.T)), series: int32(k), index: int32(i)})
		}
	}
	if err := sortMatches(m, timelines); err != nil {
		return nil, err
	}
	// Fail if a template's query is worth a retry. Its error message would otherwise become a label value, which would
	// make a new alert and resolve the old one.
	return timelines, x.queryErr
}

// sortMatches sorts the matches of each timeline. It fails if two of them have the same step.
func sortMatches(m promql.Matrix, timelines map[uint64]*timeline) error {
	var conflict labels.Labels
	alertOf := map[uint64]uint64{} // From the hash of each series that collides to that of its alert.
	for hash, line := range timelines {
		slices.SortFunc(line.matches, func(a, b match) int { return int(a.step - b.step) })
		for i := 1; i < len(line.matches); i++ {
			if a, b := line.matches[i-1], line.matches[i]; a.step == b.step {
				conflict = line.labels
				alertOf[m[a.series].Metric.Hash()] = hash
				alertOf[m[b.series].Metric.Hash()] = hash
			}
		}
	}
	if len(alertOf) == 0 {
		return nil
	}
	identity := func(ls labels.Labels) uint64 { return cmp.Or(alertOf[ls.Hash()], ls.Hash()) }
	return &duplicateError{labels: conflict, identity: identity}
}

// timelineOf returns the timeline of a sample's alert, and adds it if it is new.
func (x *expander) timelineOf(s promql.Sample, timelines map[uint64]*timeline) (*timeline, error) {
	expanded, err := x.expandAll("label", x.rule.Labels, s)
	if err != nil {
		return nil, err
	}
	ls := s.Metric.Map()
	delete(ls, model.MetricNameLabel)
	maps.Copy(ls, expanded)
	ls[model.AlertNameLabel] = x.rule.Name
	maps.DeleteFunc(ls, func(_, value string) bool { return value == "" })
	// With the dedupelabels tag, a labels.Builder would add the expanded text to the series' symbol table, for good.
	line := &timeline{labels: LabelsFromMap(ls)}
	hash := line.labels.Hash()
	if known := timelines[hash]; known != nil {
		return known, nil
	}
	timelines[hash] = line
	return line, x.weigh(line, labels.EmptyLabels())
}

// annotate expands the annotations of each match.
// Unlike timelines, it ignores queryErr, because an error message in an annotation does not make a new alert.
func (x *expander) annotate(m promql.Matrix, timelines map[uint64]*timeline) error {
	for _, line := range timelines {
		for _, at := range line.matches {
			expanded, err := x.expandAll("annotation", x.rule.Annotations, at.sample(m))
			if err != nil {
				return err
			}
			annotations := LabelsFromMap(expanded)
			line.annotations = append(line.annotations, annotations)
			if err := x.weigh(line, annotations); err != nil {
				return err
			}
		}
	}
	return nil
}

// weigh accounts for the memory of an alert whenever it grows, so that a flood stops early.
func (x *expander) weigh(line *timeline, annotations labels.Labels) error {
	if x.meter == nil {
		return nil
	}
	added := max(0, Weight(line.labels, annotations)-line.weight)
	line.weight += added
	x.weight += added
	if line.weight > maxAlertBytes/alertUnitBytes {
		return x.meter.exceed("the labels and annotations of an alert exceed the limit of %d bytes", maxAlertBytes)
	}
	quotaErr := x.env.Quota.check(x.weight)
	meterErr := x.meter.chargeRule(int64(added) * alertUnitBytes) // The memory has been used in either case.
	if quotaErr != nil {
		return quotaErr
	}
	return meterErr
}

// expandAll expands the values of a rule's labels or annotations. kind says which, for errors.
func (x *expander) expandAll(kind string, texts labels.Labels, s promql.Sample) (map[string]string, error) {
	expanded := texts.Map()
	for name, text := range expanded {
		var err error
		if expanded[name], err = x.expand(text, s); err != nil {
			return nil, fmt.Errorf("%s %q: %w", kind, name, err)
		}
	}
	return expanded, nil
}

// expand fails only if it exceeds a limit or is canceled. As in Prometheus, other errors become the result.
func (x *expander) expand(text string, s promql.Sample) (string, error) {
	switch {
	case !isTemplate(text):
		return text, nil
	case x.meter == nil:
		return x.execute(templateVariables+text, s, x.instantQuery, nil), nil
	}
	source := x.rule.metered[text] // Parse has added templateVariables and the calls to the meter.
	if err := x.meter.begin(len(source)); err != nil {
		return "", err
	}
	result := x.execute(source, s, x.meteredQuery, x.meter.funcs)
	if len(result) > maxOutputBytes {
		return "", x.meter.exceed("template output exceeds the limit of %d bytes", maxOutputBytes)
	}
	return result, x.meter.err
}

func (x *expander) execute(source string, s promql.Sample, query template.QueryFunc, funcs map[string]any) string {
	externalURL := ""
	if x.env.ExternalURL != nil {
		externalURL = x.env.ExternalURL.String()
	}
	data := newTemplateData(s, externalURL)
	expander := template.NewTemplateExpander(x.ctx, source, templateName, data, model.Time(s.T), query,
		x.env.ExternalURL, nil)
	expander.Funcs(funcs)
	result, err := expander.Expand()
	if err != nil {
		// The error quotes the template, which has calls to the meter that its author never wrote.
		inserted := strings.NewReplacer(" | "+samplesFunc, "", " | "+useFunc, "")
		return fmt.Sprintf("<error expanding template: %s>", inserted.Replace(err.Error()))
	}
	return result
}

// meteredQuery charges a template for a query, and for its result before that is converted to maps.
func (x *expander) meteredQuery(ctx context.Context, expr string, t time.Time) (promql.Vector, error) {
	if len(expr) > maxTemplateBytes {
		return nil, x.meter.exceed("template query exceeds the limit of %d bytes", maxTemplateBytes)
	}
	if err := x.meter.charge(queryWork); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithDeadline(ctx, x.meter.deadline())
	defer cancel()
	v, err := x.instantQuery(ctx, expr, t)
	work := 0
	for _, s := range v {
		// Each sample becomes a map, with two elements for each label. One more pair is charged for the sample itself.
		work += budget.LabelsSize(s.Metric) + 2*valueWork*(s.Metric.Len()+1)
		if s.H != nil {
			work += s.H.Size()
		}
	}
	if limitErr := x.meter.charge(int64(work)); limitErr != nil {
		return v, limitErr
	}
	return v, err
}

func (x *expander) instantQuery(ctx context.Context, expr string, t time.Time) (v promql.Vector, err error) {
	m, err := x.query(ctx, Query{Expr: expr, Steps: At(t.UnixMilli()), Instant: true})
	if Retryable(err) {
		x.queryErr = err
	}
	for i := range m {
		v = append(v, sampleOf(&m[i], 0))
	}
	return v, err
}
