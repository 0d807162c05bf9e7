package distributor

import (
	"math"
	"testing"

	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/prometheus/prometheus/model/value"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
)

const gpuUtil = "DCGM_FI_DEV_GPU_UTIL"

// An impossible value of a known GPU metric is stored in varve_out_of_range instead of its own series. Only exact
// metric names are checked, so the :node_sum series keeps its values.
func TestOutOfRangeReadingsAreDiverted(t *testing.T) {
	const (
		source   = `{__name__="DCGM_FI_DEV_GPU_UTIL", gpu="0"}`
		diverted = `{__name__="varve_out_of_range", gpu="0", source_metric="DCGM_FI_DEV_GPU_UTIL"}`

		// Sentinels with which DCGM reports missing data.
		int32Blank   = 2147483634
		float64Blank = 1 << 47
	)
	for _, p := range []remotewrite.Protocol{remotewrite.Protocol1, remotewrite.Protocol2} {
		// The source series has as many labels as the limit allows. The added source_metric must not count toward it.
		srv := newTestServer(t, func(c *Config) { c.MaxLabelNamesPerSeries = 2 })
		keepAll := newTestServer(t, func(c *Config) { c.DivertOutOfRange = false })
		at := ms(testNow)
		for i := range int64(3) { // Later requests use the label cache.
			e := remotewrite.NewEncoder(p)
			e.Series(rawLabels("__name__", gpuUtil, "gpu", "0"))
			for k, v := range []float64{60, int32Blank, 61, math.Float64frombits(value.StaleNaN)} {
				e.Sample(0, at+4*i+int64(k), v)
			}
			for _, name := range []string{"DCGM_FI_DEV_POWER_USAGE", "DCGM_FI_DEV_POWER_USAGE:node_sum"} {
				e.Series(rawLabels("__name__", name, "gpu", "0"))
				e.Sample(0, at+i, float64Blank)
			}
			for _, s := range []*testServer{srv, keepAll} {
				resp := s.post(p, e.Snappy())
				require.Equal(t, 204, resp.code, resp.body)
			}
		}

		// Of the six samples in each of the three requests, one of utilization and one of power are diverted.
		require.Len(t, srv.store.values(source), 9)
		require.Equal(t, 61., srv.store.values(source)[at+2])
		require.True(t, value.IsStaleNaN(srv.store.values(source)[at+3]))
		require.Equal(t, map[int64]float64{at + 1: int32Blank, at + 5: int32Blank, at + 9: int32Blank},
			srv.store.values(diverted))
		require.Empty(t, srv.store.values(`{__name__="DCGM_FI_DEV_POWER_USAGE", gpu="0"}`))
		require.Len(t, srv.store.values(`{__name__="DCGM_FI_DEV_POWER_USAGE:node_sum", gpu="0"}`), 3)
		require.Equal(t, 6., testutil.ToFloat64(srv.metrics.diverted))
		require.Equal(t, 18., testutil.ToFloat64(srv.metrics.samples))

		require.Len(t, keepAll.store.values(source), 12)
		require.Empty(t, keepAll.store.values(diverted))
	}
}

func TestOTLPOutOfRangeReadingsAreDiverted(t *testing.T) {
	srv := newTestServer(t, func(c *Config) { c.PromoteResourceAttributes = nil })
	o := newOTLPBuilder()
	o.gauge(gpuUtil, 808334905, testNow) // Far beyond 100%.
	rejected, _ := partialSuccess(t, srv.export(o.proto(t)))
	require.Zero(t, rejected)
	require.Equal(t, map[int64]float64{ms(testNow): 808334905}, srv.store.values(
		`{__name__="varve_out_of_range", instance="i-1", job="trainer", source_metric="DCGM_FI_DEV_GPU_UTIL"}`))
}
