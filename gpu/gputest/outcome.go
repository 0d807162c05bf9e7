package gputest

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/source"
	"github.com/varvedb/varve/pkg/rules"
)

// Outcome is what a group has recorded, and when its alerts fired.
type Outcome struct {
	T        *testing.T
	Recorded DB
	Firings  []rules.Firing

	last int // The last minute of a replay.
}

// Replay computes the model, its rules and its alerts between two times.
func Replay(t *testing.T, spec *gpu.Spec, db DB, from, to int64) Outcome {
	t.Helper()
	o := Outcome{T: t, Recorded: DB{}, last: MinuteOf(source.Seconds(to))}
	replay := rules.Replay{MinTime: from, MaxTime: to, Query: db.Query, Append: o.Recorded.Write}
	spec.AddTo(&replay)
	var err error
	o.Firings, err = rules.Backtest(t.Context(), replay)
	require.NoError(t, err)
	return o
}

// At evaluates an expression on the recorded series.
func (o Outcome) At(t int64, expr string) promql.Matrix {
	o.T.Helper()
	m, err := o.Recorded.Query(o.T.Context(), rules.Query{Expr: expr, Steps: rules.At(t)})
	require.NoError(o.T, err)
	return m
}

// By sums the result of an expression by the values of labels, which it joins with slashes.
func (o Outcome) By(t int64, expr string, names ...string) map[string]float64 {
	o.T.Helper()
	sums := map[string]float64{}
	for _, s := range o.At(t, expr) {
		var key []string
		for _, name := range names {
			key = append(key, s.Metric.Get(name))
		}
		sums[strings.Join(key, "/")] += s.Floats[0].F
	}
	return sums
}

// Spans lists the minutes in which an expression has a result, as in "0-9 20-29".
func (o Outcome) Spans(expr string) string {
	o.T.Helper()
	afterAllScenarios := Minute(366 * 24 * 60)
	// The value of MetricCompletion is the time of a recorded step, in seconds.
	last := o.At(afterAllScenarios, "last_over_time("+output.MetricCompletion+"[2y])")[0].Floats[0].F
	steps := rules.StepsIn(Minute(0), source.Millis(last), time.Minute)
	m, err := o.Recorded.Query(o.T.Context(), rules.Query{Expr: "count(" + expr + ")", Steps: steps})
	require.NoError(o.T, err)
	var spans []string
	for _, s := range m {
		first := 0
		for i, p := range s.Floats {
			if i+1 == len(s.Floats) || s.Floats[i+1].T != p.T+steps.Interval {
				spans = append(spans, fmt.Sprintf("%d-%d", steps.Index(s.Floats[first].T), steps.Index(p.T)))
				first = i + 1
			}
		}
	}
	return strings.Join(spans, " ")
}

// Alerts counts the firings, as in "GPULost:critical=1 GPUStraggler:warning=2".
func (o Outcome) Alerts() string {
	counts := map[string]int{}
	for _, f := range o.Firings {
		counts[f.Labels.Get("alertname")+":"+f.Labels.Get("severity")]++
	}
	var list []string
	for _, name := range slices.Sorted(maps.Keys(counts)) {
		list = append(list, fmt.Sprint(name, "=", counts[name]))
	}
	return strings.Join(list, " ")
}
