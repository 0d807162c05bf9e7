package rules_test

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"math/rand/v2"
	"net/url"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	promrules "github.com/prometheus/prometheus/rules"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/rules"
)

const (
	firstStep = int64(1_800_000_000_000)
	stepMs    = int64(60_000)
	numSteps  = 50
)

// scenario is a group, and what the expression x returns at each step.
type scenario struct {
	group   *rules.Group
	results [numSteps]promql.Vector
	fails   [numSteps]bool
}

// newScenario returns a random scenario. Rules fail only if faulty is set.
func newScenario(t *testing.T, rng *rand.Rand, faulty bool) *scenario {
	pick := func(options ...string) string { return options[rng.IntN(len(options))] }
	alertLabels := []string{"{}", "{severity: page}", "{slot: 'gpu-{{ $labels.gpu }}'}", "{level: '{{ $value }}'}"}
	recordLabels := []string{"{}", "{team: a}"}
	if faulty { // These make duplicates.
		alertLabels = append(alertLabels, "{gpu: '{{ $value }}'}")
		recordLabels = append(recordLabels, "{gpu: any}")
	}
	// Exceeding the limit keeps an alerting rule's state, which Prometheus clears, so such a group only records.
	limit := 0
	if faulty && rng.IntN(5) == 0 {
		limit = 1 + rng.IntN(3)
	}
	file := fmt.Sprintf("groups:\n- name: g\n  limit: %d\n  rules:\n  - {record: r, expr: x, labels: %s}\n",
		limit, pick(recordLabels...))
	for i := 0; i < 3 && limit == 0; i++ {
		file += fmt.Sprintf("  - {alert: A%d, expr: x, for: %s, keep_firing_for: %s, labels: %s, annotations: "+
			"{text: '{{ $labels.gpu }} is {{ $value | humanize }} on {{ $externalURL }}'}}\n",
			i, pick("0s", "1m", "90s", "4m"), pick("0s", "0s", "1m", "150s", "6m"), pick(alertLabels...))
	}
	groups, err := rules.Parse("f.yml", []byte(file), rules.Defaults{Interval: time.Minute})
	require.NoError(t, err)
	s := &scenario{group: groups[0]}
	for gpu := range 4 {
		present := false
		value := 0.0
		meanRun := []int{2, 5, 20}[rng.IntN(3)] // The steps until the series appears or disappears.
		for i := range s.results {
			if rng.IntN(meanRun) == 0 {
				present = !present
			}
			if rng.IntN(8) == 0 {
				value = []float64{0, 1, 2500, math.NaN()}[rng.IntN(4)]
			}
			s.fails[i] = faulty && rng.IntN(10) == 0
			if present {
				s.results[i] = append(s.results[i], promql.Sample{
					Metric: labels.FromStrings("__name__", "x", "gpu", fmt.Sprint(gpu)), T: firstStep + int64(i)*stepMs, F: value,
				})
			}
		}
	}
	return s
}

func (s *scenario) instant(_ context.Context, _ string, t time.Time) (promql.Vector, error) {
	i := (t.UnixMilli() - firstStep) / stepMs
	if s.fails[i] {
		return nil, errors.New("injected")
	}
	return slices.Clone(s.results[i]), nil
}

func (s *scenario) query(ctx context.Context, q rules.Query) (m promql.Matrix, _ error) {
	for t := q.Steps.Start; t <= q.Steps.End; t += q.Steps.Interval {
		v, err := s.instant(ctx, q.Expr, time.UnixMilli(t))
		if err != nil {
			return nil, err
		}
		for _, p := range v {
			m = rules.Concat(m, promql.Matrix{{Metric: p.Metric, Floats: []promql.FPoint{{T: p.T, F: p.F}}}})
		}
	}
	return m, nil
}

// trace is what an evaluation of a scenario has done.
type trace struct {
	samples  []string
	states   [numSteps][]string // The failed rules and the alerts after each step.
	resolved []string
}

func (tr *trace) addSample(ls labels.Labels, t int64, v float64) {
	tr.samples = append(tr.samples, fmt.Sprintf("%s step %d: %x", ls, (t-firstStep)/stepMs, math.Float64bits(v)))
}

func (tr *trace) AppenderV2(context.Context) storage.AppenderV2 { return tr }
func (*trace) Commit() error                                    { return nil }
func (*trace) Rollback() error                                  { return nil }

func (tr *trace) Append(
	_ storage.SeriesRef, ls labels.Labels, _, t int64, v float64, _ *histogram.Histogram, _ *histogram.FloatHistogram,
	_ storage.AOptions,
) (storage.SeriesRef, error) {
	tr.addSample(ls, t, v)
	return 0, nil
}

func describeAlert(a rules.Alert) string {
	if a.ResolvedAt != 0 {
		a.KeepFiringSince = 0 // It has no meaning any more.
	}
	return fmt.Sprint(a.Labels, a.Annotations, a.State(), a.Value, a.ActiveAt, a.FiredAt, a.ResolvedAt, a.KeepFiringSince)
}

func externalURL() *url.URL { return &url.URL{Scheme: "http", Host: "varve"} }

func (s *scenario) runPrometheus(ctx context.Context) *trace {
	tr := &trace{}
	log := slog.New(slog.DiscardHandler)
	var list []promrules.Rule
	for _, r := range s.group.Rules {
		if r.Alerting {
			// true marks the rule as restored. Until then, Prometheus writes no ALERTS series.
			list = append(list, promrules.NewAlertingRule(r.Name, r.Expr, r.For, r.KeepFiringFor, r.Labels, r.Annotations,
				labels.EmptyLabels(), externalURL().String(), true, log))
		} else {
			list = append(list, promrules.NewRecordingRule(r.Name, r.Expr, r.Labels))
		}
	}
	g := promrules.NewGroup(promrules.GroupOptions{
		Name: "g", Interval: time.Minute, Limit: s.group.Limit, Rules: list,
		Opts: &promrules.ManagerOptions{
			QueryFunc: s.instant, AppendableV2: tr, Logger: log, ExternalURL: externalURL(),
			NotifyFunc: func(context.Context, string, ...*promrules.Alert) {},
		},
	})
	ms := func(t time.Time) int64 { return max(0, t.UnixMilli()) } // The zero time becomes 0, as in rules.Alert.
	for i := range tr.states {
		now := time.UnixMilli(firstStep + int64(i)*stepMs)
		g.Eval(ctx, now)
		for _, r := range list {
			if r.LastError() != nil {
				tr.states[i] = append(tr.states[i], r.Name()+" failed")
			}
			if r, ok := r.(*promrules.AlertingRule); ok {
				r.ForEachActiveAlert(func(a *promrules.Alert) {
					text := describeAlert(rules.Alert{
						Labels: a.Labels, Annotations: a.Annotations, Value: rules.Value(a.Value), ActiveAt: ms(a.ActiveAt),
						FiredAt: ms(a.FiredAt), ResolvedAt: ms(a.ResolvedAt), KeepFiringSince: ms(a.KeepFiringSince),
					})
					tr.states[i] = append(tr.states[i], text)
					if a.ResolvedAt.Equal(now) {
						tr.resolved = append(tr.resolved, text)
					}
				})
			}
		}
	}
	return tr
}

// variant is a way to evaluate a scenario.
type variant struct {
	maxWindow int    // The most steps that are evaluated at once.
	move      bool   // The group often moves to a new evaluator.
	prefix    string // Only the samples whose name has this prefix are compared.
}

// requireSame evaluates the scenario, and compares the result with want.
func (s *scenario) requireSame(t *testing.T, rng *rand.Rand, want *trace, v variant) {
	got := &trace{}
	env := rules.Env{
		Query: s.query, Live: true, ExternalURL: externalURL(),
		OnResolve: func(_ *rules.Rule, a rules.Alert) { got.resolved = append(got.resolved, describeAlert(a)) },
		Append: func(_ context.Context, _ *rules.Rule, m promql.Matrix) error {
			for _, s := range m {
				for _, p := range s.Floats {
					got.addSample(s.Metric, p.T, p.F)
				}
			}
			return nil
		},
	}
	sorted := func(list []string) []string { return slices.Sorted(slices.Values(list)) }
	e := rules.NewEvaluator(s.group, env)
	for first := 0; first < numSteps; {
		last := min(numSteps-1, first+rng.IntN(v.maxWindow))
		end := firstStep + int64(last)*stepMs
		e.Eval(t.Context(), rules.Steps{Start: firstStep + int64(first)*stepMs, End: end, Interval: stepMs})
		saved := map[string][]*rules.Alert{}
		for _, state := range e.States {
			if state.Err != nil {
				got.states[last] = append(got.states[last], state.Rule.Name+" failed")
			}
			for _, a := range state.Alerts {
				got.states[last] = append(got.states[last], describeAlert(*a))
				saved[state.Key] = append(saved[state.Key], a)
			}
		}
		require.Equal(t, sorted(want.states[last]), sorted(got.states[last]), "step %d of %s", last, s.group.Rules[0].Text())
		first = last + 1

		if v.move && rng.IntN(3) == 0 {
			data, err := json.Marshal(saved)
			require.NoError(t, err)
			saved = nil
			e = rules.NewEvaluator(s.group, env)
			require.NoError(t, json.Unmarshal(data, &saved))
			e.Restore(saved, end, 0)
		}
	}
	other := func(sample string) bool { return !strings.HasPrefix(sample, `{__name__="`+v.prefix) }
	require.Equal(t, slices.DeleteFunc(sorted(want.samples), other), slices.DeleteFunc(sorted(got.samples), other))
	require.Equal(t, sorted(want.resolved), sorted(got.resolved))
}

func TestEvaluatorMatchesPrometheus(t *testing.T) {
	seed, err := strconv.ParseUint(cmp.Or(os.Getenv("VARVE_SEED"), "1"), 10, 64)
	require.NoError(t, err)
	t.Logf("VARVE_SEED=%d", seed)
	rng := rand.New(rand.NewPCG(seed, 0))
	resolved := 0
	for i := range 12 {
		faulty := i%2 == 0
		s := newScenario(t, rng, faulty)
		want := s.runPrometheus(t.Context())
		resolved += len(want.resolved)
		s.requireSame(t, rng, want, variant{maxWindow: 1})
		// A new evaluator does not know which series the old one has recorded, and so writes no stale markers for them.
		// Only the series of alerts are compared, which Restore derives from the saved alerts.
		s.requireSame(t, rng, want, variant{maxWindow: 1, move: true, prefix: "ALERTS"})
		if !faulty { // A failure affects its whole window.
			// ALERTS is written only at the last step of a window, so only the recorded series are compared.
			s.requireSame(t, rng, want, variant{maxWindow: 20, prefix: "r"})
		}
	}
	require.Positive(t, resolved)
}
