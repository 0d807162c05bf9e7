package querier_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier"
)

func TestSplitInternalQueryIgnoresMaxQueryLength(t *testing.T) {
	m := startSplitting(t, newSplitServer(t), 1, func(_ int, _ *querier.Config, opts *querier.Options) {
		opts.Memory = budget.NewPool(1 << 30)
		opts.Memory.Limits = tenant.FixedLimits(tenant.Limits{MaxQueryLength: time.Minute})
	})[0]
	ctx := tenant.NewContext(t.Context(), testTenant)
	query := rules.Query{Expr: "sum(max_over_time(up[5m]))", Steps: rules.StepsIn(base+hour, base+2*hour, time.Minute)}
	_, err := m.Querier.Evaluate(ctx, query)
	require.ErrorContains(t, err, "max_query_length")

	result, err := rules.QueryFunc(m.Querier.Evaluate).AsInternal()(ctx, query)
	require.NoError(t, err)
	require.Len(t, result[0].Floats, query.Steps.Len())
	require.Positive(t, m.pieces("remote"))
	require.Zero(t, m.pieces("retried"))
}
