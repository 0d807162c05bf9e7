package querier_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/httpapi"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

func TestFailedEvaluationInvitesNoRetry(t *testing.T) {
	s := newServer(t, nil)
	queriertest.Fill(t, s.Ingester.DB, combine(
		queriertest.Gauge("x", base, base+hour), queriertest.Gauge("y", base, base+hour)))
	query := rules.Query{Expr: `x + on () {__name__=~"x|y"}`, Steps: rules.At(base + hour)}

	_, err := s.Querier.Evaluate(tenant.NewContext(t.Context(), testTenant), query)
	require.ErrorContains(t, err, "duplicate series")
	require.False(t, rules.Retryable(err))
	require.Equal(t, httpapi.Execution, httpapi.StatusOf(err))
}
