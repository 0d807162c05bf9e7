package gputest

import (
	"context"
	"math"
	"slices"
	"sort"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/promql"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/gpu"
	"github.com/varvedb/varve/gpu/finding"
	"github.com/varvedb/varve/gpu/source"
	"github.com/varvedb/varve/pkg/rules"
)

// Record returns the values that a recorder writes from one minute to another, without stale markers.
func Record(t *testing.T, r *gpu.Recorder, query rules.QueryFunc, from, to int) (m promql.Matrix) {
	t.Helper()
	collect := func(_ context.Context, written promql.Matrix) error {
		m = append(m, Filter(written, func(p promql.FPoint) bool { return !value.IsStaleNaN(p.F) })...)
		return nil
	}
	_, err := r.Record(t.Context(), query, rules.StepsIn(Minute(from), Minute(to), time.Minute), collect)
	require.NoError(t, err)
	return m
}

// RequireSameMatrix compares two sorted matrices. Formatting them is slow, so it does that only if they may differ.
func RequireSameMatrix(t *testing.T, want, got promql.Matrix, msgAndArgs ...any) {
	t.Helper()
	samePoint := func(a, b promql.FPoint) bool { return a.T == b.T && math.Float64bits(a.F) == math.Float64bits(b.F) }
	sameSeries := func(a, b promql.Series) bool {
		return labels.Equal(a.Metric, b.Metric) && slices.EqualFunc(a.Floats, b.Floats, samePoint) &&
			slices.Equal(a.Histograms, b.Histograms)
	}
	if !slices.EqualFunc(want, got, sameSeries) {
		require.Equal(t, want.String(), got.String(), msgAndArgs...)
	}
}

// Filter returns the samples of m that satisfy keep.
func Filter(m promql.Matrix, keep func(promql.FPoint) bool) (kept promql.Matrix) {
	for _, s := range m {
		s.Floats = slices.DeleteFunc(slices.Clone(s.Floats), func(p promql.FPoint) bool { return !keep(p) })
		if len(s.Floats) > 0 {
			kept = append(kept, s)
		}
	}
	return kept
}

// RequireSameAfterRestarts compares a recorder that runs until the minute last with a succession of recorders that each
// continue from the stored model checkpoint. It adds the recorded series to db.
//
// A new recorder takes over at every minute, or with -short only at eventful minutes.
func RequireSameAfterRestarts(t *testing.T, spec *gpu.Spec, db DB, last int, name string) {
	query := cacheInputs(db.Query, last)
	steady := gpu.NewRecorder(spec, gpu.Options{})
	all := Record(t, steady, query, 0, last)
	var findings []finding.Finding
	sort.Sort(all)
	db.Insert(all...)

	isEventful := eventfulMinutes(all)
	for from := 1; from <= last; {
		to := from
		for testing.Short() && to < last && !isEventful[to+1] {
			to++
		}
		restarted := gpu.NewRecorder(spec, gpu.Options{})
		got := Record(t, restarted, query, from, to)
		findings = append(findings, restarted.TakeFindings()...)
		sort.Sort(got)
		RequireSameMatrix(t, between(all, Minute(from), Minute(to)), got, "%s: restart at minute %d", name, from)
		from = to + 1
	}
	require.ElementsMatch(t, steady.TakeFindings(), findings, "%s: the findings after restarts", name)
}

// eventfulMinutes returns the minutes at which a series begins or has just ended. State that a model checkpoint lacks
// shows as an event that a recorder misses or repeats. For example, a recorder that has forgotten since when a GPU
// idles does not call the GPU stalled at the right minute.
func eventfulMinutes(m promql.Matrix) map[int]bool {
	isEventful := map[int]bool{}
	for _, s := range m {
		for i, p := range s.Floats {
			n := MinuteOf(source.Seconds(p.T))
			if i == 0 || s.Floats[i-1].T != Minute(n-1) {
				isEventful[n] = true
			}
			if i+1 == len(s.Floats) || s.Floats[i+1].T != Minute(n+1) {
				isEventful[n+1] = true
			}
		}
	}
	return isEventful
}

// cacheInputs evaluates each query of a source once, for all minutes up to last, which makes restarts cheap.
func cacheInputs(query rules.QueryFunc, last int) rules.QueryFunc {
	type key struct {
		expr     string
		lookback time.Duration
	}
	results := map[key]promql.Matrix{}
	all := rules.StepsIn(Minute(0), Minute(last), time.Minute)
	return func(ctx context.Context, q rules.Query) (promql.Matrix, error) {
		isCovered := q.Steps.Interval == all.Interval && q.Steps.Start%all.Interval == 0 && q.Steps.End <= all.End
		if q.Internal || !isCovered {
			return query(ctx, q)
		}
		k := key{q.Expr, q.Lookback}
		if _, ok := results[k]; !ok {
			m, err := query(ctx, rules.Query{Expr: q.Expr, Lookback: q.Lookback, Steps: all})
			if err != nil {
				return nil, err
			}
			results[k] = m
		}
		return between(results[k], q.Steps.Start, q.Steps.End), nil
	}
}

// between returns a copy of the float samples from mint to maxt.
func between(m promql.Matrix, mint, maxt int64) (kept promql.Matrix) {
	for _, s := range m {
		from := sort.Search(len(s.Floats), func(i int) bool { return s.Floats[i].T >= mint })
		to := sort.Search(len(s.Floats), func(i int) bool { return s.Floats[i].T > maxt })
		if from < to {
			kept = append(kept, promql.Series{Metric: s.Metric, Floats: slices.Clone(s.Floats[from:to])})
		}
	}
	return kept
}
