package distributor

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/fair"
	"github.com/varvedb/varve/pkg/remotewrite"
)

// An appender that has lost its series needs labels that only the request has. The request is so large that 2.0 builds
// some of them on demand even for new series.
func TestCachedSeriesAreRecreatedWithTheirLabels(t *testing.T) {
	forEachProtocol(t, func(t *testing.T, p remotewrite.Protocol) {
		srv := newTestServer(t, nil)
		long := strings.Repeat("x", 8000)
		const total = maxPooledBytes/8000 + 50
		for round := range int64(2) {
			e := remotewrite.NewEncoder(p)
			for i := range total {
				i = (i + 7*int(round)) % total // This also gives the symbols other numbers.
				e.Series(rawLabels("__name__", "m", "i", fmt.Sprint(i), "long", long))
				e.Sample(0, ms(testNow)+round, float64(i))
			}
			want204(t, srv.post(p, e.Snappy()))
			srv.store.epoch++ // As after a restart of the ingester.
		}
		require.Len(t, srv.store.floats, total)
		for i := range total {
			want := map[int64]float64{ms(testNow): float64(i), ms(testNow) + 1: float64(i)}
			require.Equal(t, want, srv.store.values(fmt.Sprintf(`{__name__="m", i="%d", long="%s"}`, i, long)))
		}
	})
}

func TestRequestThatCannotFitIsNotRetried(t *testing.T) {
	d := newTestDistributor(t, nopAppender{}, nil)
	a, b := d.reserve(fair.Client{Tenant: "a"}), d.reserve(fair.Client{Tenant: "a"})
	defer a.release()
	defer b.release()
	require.NoError(t, a.grow(int(a.limit)))
	require.ErrorIs(t, a.grow(1), remotewrite.ErrTooLarge)
	require.ErrorContains(t, b.grow(1), "distributor overloaded")
}
