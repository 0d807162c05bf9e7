package holders

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/metadata"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
	storewire "github.com/varvedb/varve/pkg/storerpc"
)

// others are the requests for something else than samples. Each returns what it got, or nil.
func (r *rig) others(ctx context.Context) map[string]func() (any, error) {
	return map[string]func() (any, error){
		"label values": func() (any, error) {
			q, _, err := r.store.Querier(ctx, "a", 0, 100, nil)
			require.NoError(r.t, err)
			defer q.Close()
			values, _, err := q.LabelValues(ctx, "node", nil)
			return values, err
		},
		"label names": func() (any, error) {
			q, _, err := r.store.Querier(ctx, "a", 0, 100, nil)
			require.NoError(r.t, err)
			defer q.Close()
			names, _, err := q.LabelNames(ctx, nil)
			return names, err
		},
		"exemplars": func() (any, error) {
			q, err := r.store.ExemplarQuerier(ctx, "a")
			require.NoError(r.t, err)
			return q.Select(0, 10, []*labels.Matcher{eq("__name__", "m")})
		},
		"metadata": func() (any, error) { return r.store.Metadata(ctx, "a", "") },
		"stats": func() (any, error) {
			stats, _, err := r.store.HeadStats(ctx, "a", "__name__", 10)
			return stats, err
		},
	}
}

// What has no room for warnings is complete or an error, whatever the request allows for.
func TestAnswersWithoutRoomForWarningsAreNeverPartial(t *testing.T) {
	r := newRig(t, 3)
	down := errors.New("down")
	for _, f := range r.fakes[1:] {
		f.err = down
	}
	r.fakes[0].facts = map[string][]metadata.Metadata{"m": {{Help: "one"}}}
	others := r.others(series.AllowPartial(t.Context()))
	for _, name := range []string{"label values", "label names"} {
		_, err := others[name]()
		require.NoError(t, err, name)
	}
	for _, name := range []string{"exemplars", "metadata", "stats"} {
		got, err := others[name]()
		require.ErrorContains(t, err, "ingester-01 (down), ingester-02 (down)", name)
		require.ErrorIs(t, err, down, "the cause can be found")
		if name == "metadata" {
			require.Equal(t, r.fakes[0].facts, got, "what is known comes with the error")
		} else {
			require.Empty(t, got, name)
		}
	}
}

// Whose time is over is told so: no ingester is to blame.
func TestTheEndOfTheTimeIsNoFaultOfIngesters(t *testing.T) {
	r := newRig(t, 3)
	for _, f := range r.fakes {
		f.hang = make(chan struct{})
	}
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	for name, ask := range r.others(ctx) {
		_, err := ask()
		require.ErrorIs(t, err, context.DeadlineExceeded, name)
		require.Equal(t, series.Unavailable, series.KindOf(err), name)
		require.NotContains(t, err.Error(), "ingester-0", name)
	}
}

// A query that has read too much ends, also where the answer would be complete without the one that told it so, and may be partial.
func TestAnEmptyBudgetEndsTheQuery(t *testing.T) {
	r := newRig(t, 3)
	r.give("m node-1 0", []point{{1, 7}})
	over := series.Errorf(series.Limited, "%w: 7 bytes", storewire.ErrBudget)
	r.fakes[2].err = over
	for _, ctx := range []context.Context{t.Context(), series.AllowPartial(t.Context())} {
		_, _, err := r.query(ctx, eq("__name__", "m"))
		require.ErrorIs(t, err, storewire.ErrBudget)
		require.Equal(t, series.Limited, series.KindOf(err))
		_, err = r.others(ctx)["label values"]()
		require.ErrorIs(t, err, storewire.ErrBudget)
	}
}

// Replicas have the same exemplars, and a time may have several.
func TestExemplarsOfOneTimeComeOnce(t *testing.T) {
	r := newRig(t, 3)
	ls := labels.FromStrings("__name__", "m")
	x := func(value float64) exemplar.Exemplar {
		return exemplar.Exemplar{Labels: labels.FromStrings("trace_id", "1"), Ts: 1, Value: value}
	}
	for i, f := range r.fakes {
		f.exemplars = []exemplar.QueryResult{{SeriesLabels: ls, Exemplars: []exemplar.Exemplar{x(1), x(2)}[:2-i/2]}}
	}
	got, err := r.others(t.Context())["exemplars"]()
	require.NoError(t, err)
	require.Equal(t, []exemplar.QueryResult{{SeriesLabels: ls, Exemplars: []exemplar.Exemplar{x(1), x(2)}}}, got)
}

// Prometheus' API answers [] where there are none, which nil would not become.
func TestNoExemplarsAreAnEmptyList(t *testing.T) {
	got, err := newRig(t, 3).others(t.Context())["exemplars"]()
	require.NoError(t, err)
	require.Equal(t, []exemplar.QueryResult{}, got)
}
