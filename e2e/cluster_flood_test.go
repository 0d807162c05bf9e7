package e2e

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// An application and a priority metric flood a cluster, whose ingesters then restart. The floods gain nothing by that,
// and a GPU that falls off the bus still raises its alert. Once many priority metrics flood, an alert says so.
func TestClusterFlood(t *testing.T) {
	t.Parallel()
	const limit = 2000
	const ingesters = 4 // Each has only a share of the limit.
	c := newCluster(t, "--gpu.model", fmt.Sprint("--limits.max-global-series-per-tenant=", limit),
		"--limits.series-grace=0s", // Whether slots move during a restart depends on timing, and would double their limit.
		"--rules.evaluation-interval=1s", "--rules.query-offset=1s", "--rules.poll-interval=1s")
	for i := range ingesters {
		c.start(fmt.Sprint("ingester-", i), "ingester")
	}
	front := c.start("front", "distributor,querier,ruler")
	c.waitSettled(ingesters)

	// send writes a sample to each of n series of a metric, and returns the status once that is not 503.
	send := func(metric string, n int, value float64, more ...string) (code int) {
		e := remotewrite.NewEncoder(remotewrite.Protocol2)
		for i := range n {
			pairs := []string{"__name__", metric, "Hostname", fmt.Sprint("n", i)}
			if strings.HasPrefix(metric, "DCGM_") { // A series that names a GPU has an allowance beyond the cap.
				pairs = append(pairs, "UUID", fmt.Sprint("GPU-", i))
			}
			e.Series(series.FromStrings(append(pairs, more...)...))
			e.Sample(0, time.Now().UnixMilli(), value)
		}
		waitFor(t, "the write of "+metric+" is not shed", func() bool {
			code, _ = front.post(remotewrite.Protocol2, e.Snappy())
			return code != http.StatusServiceUnavailable
		})
		return code
	}
	flood := func() {
		require.Equal(t, http.StatusBadRequest, send("app", 3*limit, 1))
		require.Equal(t, http.StatusBadRequest, send("kube_pod_info", 3*limit, 1))
		const want = 3 * (limit + limit/2) // Three copies of the limit and of one metric's cap.
		var stored float64
		waitFor(t, "all replicas have the floods", func() bool {
			stored = 0
			for i := range ingesters {
				stored += metricValue(t, c.nodes[fmt.Sprint("ingester-", i)].server, "varve_ingester_memory_series")
			}
			return stored >= want
		})
		require.InDelta(t, want, stored, 2*ingesters, "each ingester may round both of its shares up")
	}
	waitAlert := func(name string) {
		waitFor(t, name+" fires", func() bool {
			send("DCGM_FI_DEV_GPU_TEMP", 1, 50)
			return strings.Contains(string(front.get("/api/v1/alerts", nil).Data), name)
		})
	}

	flood()
	for i := range ingesters {
		name := fmt.Sprint("ingester-", i)
		c.nodes[name].kill()
		c.start(name, "ingester")
		c.waitSettled(ingesters)
	}
	flood()

	require.Equal(t, http.StatusNoContent, send("DCGM_FI_DEV_XID_ERRORS", 1, 0, "err_code", "0"))
	waitFor(t, "the model knows the GPU", func() bool {
		send("DCGM_FI_DEV_GPU_TEMP", 1, 50)
		return len(front.instant("varve:gpu_info", time.Now())) == 1
	})
	require.Equal(t, http.StatusNoContent, send("DCGM_FI_DEV_XID_ERRORS", 1, 79, "err_code", "79"))
	waitAlert("GPULost")

	for _, field := range strings.Fields("SM_CLOCK POWER_USAGE MEMORY_TEMP FB_USED FB_FREE GPU_UTIL") {
		require.Equal(t, http.StatusBadRequest, send("DCGM_FI_DEV_"+field, 3*limit, 1))
	}
	waitAlert("GPUInputsLost")
}
