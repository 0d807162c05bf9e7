package e2e

import (
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// An ingester misses a sample while it restarts, and then stores a conflicting one that the other two reject. While one
// of those two is down, nothing tells which value was acknowledged.
func TestClusterWarnsOfReplicaTie(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	distributor, querier := c.startDefault()
	at := time.Now().Add(-time.Minute).Truncate(time.Second)
	request := func(v float64) []byte {
		encoder := remotewrite.NewEncoder(remotewrite.Protocol2)
		encoder.Series(series.FromStrings("__name__", "m", "node", "a"))
		encoder.Sample(0, at.UnixMilli(), v)
		return encoder.Snappy()
	}
	requireAcknowledgedValue := func() {
		t.Helper()
		resp := querier.query("m", at)
		require.Equal(t, "success", resp.Status, resp.Error)
		require.Empty(t, resp.Warnings)
		require.Equal(t, `"2"`, string(resp.result(t)[0].Value[1]))
	}

	c.nodes["ingester-0"].kill()
	distributor.writeWithRetry(remotewrite.Protocol2, request(2))
	c.start("ingester-0", "ingester")
	c.waitSettled(3)
	waitFor(t, "the restarted ingester stores the rejected value", func() bool {
		code, _ := distributor.post(remotewrite.Protocol2, request(1))
		isStored := metricValue(t, c.nodes["ingester-0"].server, "varve_ingester_memory_series") > 0
		return code == http.StatusBadRequest && isStored
	})
	requireAcknowledgedValue()

	c.nodes["ingester-1"].kill()
	resp := querier.query("m", at)
	require.Equal(t, "success", resp.Status, resp.Error)
	require.Len(t, resp.Warnings, 1)
	require.Contains(t, resp.Warnings[0], "replicas disagree")
	require.Contains(t, resp.Warnings[0], `{__name__="m", node="a"}`)

	c.start("ingester-1", "ingester")
	c.waitSettled(3)
	requireAcknowledgedValue()
}
