package ingester

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
)

// Invalid exemplars are dropped and counted, and the samples are still stored.
func TestInvalidExemplarsAreDropped(t *testing.T) {
	ti := newTestIngester(t, nil)
	x := metric("x")
	trace := func(id string) series.LabelBytes { return lbls("trace_id", id) }
	res := ti.append("a", new(batch).
		floats(x, sampleAt(0, 1), sampleAt(time.Second, 2), sampleAt(2*time.Second, 3)).
		exemplars(x,
			series.Exemplar{Labels: trace("one"), T: at(time.Second), V: 1},
			series.Exemplar{Labels: trace("one"), T: at(time.Second), V: 1},
			series.Exemplar{Labels: trace("none")},
			series.Exemplar{Labels: trace(strings.Repeat("x", 200)), T: at(time.Second), V: 1},
			series.Exemplar{Labels: trace("future"), T: at(50 * time.Hour), V: 1},
			series.Exemplar{Labels: trace(""), T: at(2 * time.Second), V: 2}).
		exemplars(metric("no_samples"), series.Exemplar{Labels: trace("two"), T: at(0), V: 1}))
	require.Equal(t, 3, res.Samples)
	require.Zero(t, res.Rejected.Total())
	require.Equal(t, 3, res.Exemplars, "a duplicate is stored once, and counted like a resend")
	require.Equal(t, map[series.Reason]int{
		series.ReasonExemplarInvalid:  1,
		series.ReasonExemplarTooLong:  1,
		series.ReasonTooFarInFuture:   1,
		series.ReasonExemplarNoSeries: 1,
	}, countByReason(&res.Dropped))

	eq, err := ti.ExemplarQuerier(t.Context(), "a")
	require.NoError(t, err)
	got, err := eq.Select(at(0), at(time.Hour), []*labels.Matcher{byName("x")})
	require.NoError(t, err)
	require.Len(t, got, 1)
	require.Len(t, got[0].Exemplars, 2)
	require.Equal(t, `{trace_id="one"}`, got[0].Exemplars[0].Labels.String())

	eq, err = ti.ExemplarQuerier(t.Context(), "unknown")
	require.NoError(t, err)
	got, err = eq.Select(at(0), at(time.Hour), []*labels.Matcher{byName("x")})
	require.NoError(t, err)
	require.Empty(t, got)
}

func TestExemplarsSurviveRestart(t *testing.T) {
	ti := newTestIngester(t, nil)
	x := metric("x")
	b := new(batch).floats(x, sampleAt(0, 1))
	var sent []series.Exemplar
	for i := range 50 {
		sent = append(sent, traceExemplar(fmt.Sprint(i), time.Duration(i)*time.Second))
	}
	require.Equal(t, 50, ti.append("a", b.exemplars(x, sent...)).Exemplars)
	for range 2 {
		eq, err := ti.ExemplarQuerier(t.Context(), "a")
		require.NoError(t, err)
		got, err := eq.Select(at(0), at(time.Hour), []*labels.Matcher{byName("x")})
		require.NoError(t, err)
		require.Len(t, got[0].Exemplars, 50)
		ti.restart()
	}
}
