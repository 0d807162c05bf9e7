package quorum

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/metadata"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/series"
)

// nonSelectCalls returns the read operations other than Scan, by name.
func (fx *fixture) nonSelectCalls(ctx context.Context) map[string]func() (any, error) {
	return map[string]func() (any, error){
		"label values": func() (any, error) { return fx.labels(ctx, "node") },
		"label names":  func() (any, error) { return fx.labels(ctx, "") },
		"exemplars": func() (any, error) {
			return fx.store.Exemplars(ctx, "a", 0, 10, []*labels.Matcher{eq("__name__", "m")})
		},
		"metadata": func() (any, error) { return fx.store.Metadata(ctx, "a", "") },
		"stats":    func() (any, error) { return fx.store.HeadStats(ctx, "a", nil) },
	}
}

// APIs that cannot return warnings must fail even if partial responses are allowed.
func TestPartialResultRequiresWarnings(t *testing.T) {
	fx := newFixture(t, 3)
	down := errors.New("down")
	// With two of three replicas down, there is no quorum.
	for _, f := range fx.fakes[1:] {
		f.err = down
	}
	fx.fakes[0].meta = map[string][]metadata.Metadata{"m": {{Help: "one"}}}
	fx.partial = true
	calls := fx.nonSelectCalls(t.Context())
	for _, name := range []string{"node", ""} {
		_, warnings, err := fx.store.Labels(t.Context(), fx.request(), name)
		require.NoError(t, err, name)
		require.Len(t, warnings, 1, name)
	}
	for _, name := range []string{"exemplars", "metadata", "stats"} {
		got, err := calls[name]()
		require.ErrorContains(t, err, "ingester-01 (down), ingester-02 (down)", name)
		require.ErrorIs(t, err, down, "error must wrap the ingesters' errors")
		if name == "metadata" {
			require.Equal(t, fx.fakes[0].meta, got, "partial response must accompany the error")
		} else {
			require.Empty(t, got, name)
		}
	}
}

func TestDeadlineNotAttributedToIngesters(t *testing.T) {
	fx := newFixture(t, 3)
	for _, f := range fx.fakes {
		f.hang = make(chan struct{})
	}
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	for name, fetch := range fx.nonSelectCalls(ctx) {
		_, err := fetch()
		require.ErrorIs(t, err, context.DeadlineExceeded, name)
		require.Equal(t, series.Unavailable, series.KindOf(err), name)
		require.NotContains(t, err.Error(), "ingester-0", name)
	}
}

// Neither a remaining quorum nor partial responses may hide that the query exceeded its budget of fetched bytes.
func TestBudgetErrorAbortsQuery(t *testing.T) {
	fx := newFixture(t, 3)
	fx.addSeries("m node-1 0", []point{{1, 7}})
	errOverBudget := series.Errorf(series.Limited, "%w: 7 bytes", budget.ErrExceeded)
	fx.fakes[2].err = errOverBudget
	ctx := t.Context()
	for _, partial := range []bool{false, true} {
		fx.partial = partial
		// The ingester fails after one series. With 0, below, it fails at once.
		fx.fakes[2].failAfter = 1
		_, _, err := fx.query(ctx, eq("__name__", "m"))
		require.ErrorIs(t, err, budget.ErrExceeded, "in the middle of a stream")
		fx.fakes[2].failAfter = 0
		_, _, err = fx.query(ctx, eq("__name__", "m"))
		require.ErrorIs(t, err, budget.ErrExceeded)
		require.Equal(t, series.Limited, series.KindOf(err))
		_, err = fx.nonSelectCalls(ctx)["label values"]()
		require.ErrorIs(t, err, budget.ErrExceeded)
	}
}

// Distinct exemplars may share a timestamp.
func TestExemplarsDeduplicated(t *testing.T) {
	fx := newFixture(t, 3)
	ls := labels.FromStrings("__name__", "m")
	x := func(value float64) exemplar.Exemplar {
		return exemplar.Exemplar{Labels: labels.FromStrings("trace_id", "1"), Ts: 1, Value: value}
	}
	for i, f := range fx.fakes {
		stored := []exemplar.Exemplar{x(1), x(2)}
		if i == 2 { // The last replica has missed one.
			stored = stored[:1]
		}
		f.exemplars = []exemplar.QueryResult{{SeriesLabels: ls, Exemplars: stored}}
	}
	got, err := fx.nonSelectCalls(t.Context())["exemplars"]()
	require.NoError(t, err)
	require.Equal(t, []exemplar.QueryResult{{SeriesLabels: ls, Exemplars: []exemplar.Exemplar{x(1), x(2)}}}, got)
}

// The Prometheus API returns [], and a nil slice would encode as null.
func TestExemplarsEmptyResult(t *testing.T) {
	got, err := newFixture(t, 3).nonSelectCalls(t.Context())["exemplars"]()
	require.NoError(t, err)
	require.Equal(t, []exemplar.QueryResult{}, got)
}
