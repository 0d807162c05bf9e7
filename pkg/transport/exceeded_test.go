package transport

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/budget"
	"github.com/varvedb/varve/pkg/series"
)

func TestPeerReportsLackOfQueryMemory(t *testing.T) {
	err := FromStatus("ingester a", ToStatus(series.Errorf(series.Unavailable, "%w", budget.ErrExceeded)))
	require.True(t, budget.IsExceeded(err))
	require.NotErrorIs(t, err, budget.ErrExceeded, "other replicas must still be asked")
	require.Equal(t, series.Unavailable, series.KindOf(err))
	require.EqualError(t, err, "ingester a: query memory limit exceeded")

	require.False(t, budget.IsExceeded(FromStatus("ingester a", ToStatus(series.Errorf(series.Unavailable, "down")))))
}
