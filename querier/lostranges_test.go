package querier

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

func TestRemoteReadRejectsLostRanges(t *testing.T) {
	s := &stores{lostRanges: func() []series.LostRange { return []series.LostRange{{From: 10, To: 20}} }}
	ctx := WithRequestOptions(tenant.NewContext(t.Context(), "a"), RequestOptions{RequireComplete: true})
	require.ErrorContains(t, s.checkComplete(ctx, read{start: 0, end: 10}), "may be missing")
	require.NoError(t, s.checkComplete(ctx, read{start: 21, end: 30}))
	require.NoError(t, s.checkComplete(t.Context(), read{start: 0, end: 10}))
}
