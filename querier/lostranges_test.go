package querier

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

func TestRemoteReadRejectsLostRanges(t *testing.T) {
	f := &fanout{lostRanges: func() []series.LostRange { return []series.LostRange{{From: 10, To: 20}} }}
	ctx := WithRequestOptions(tenant.NewContext(t.Context(), "a"), RequestOptions{RequireComplete: true})
	require.ErrorContains(t, f.checkComplete(ctx, 0, 10, nil), "may be missing")
	require.NoError(t, f.checkComplete(ctx, 21, 30, nil))
	require.NoError(t, f.checkComplete(t.Context(), 0, 10, nil))
}
