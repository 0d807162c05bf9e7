package e2e

import (
	"net/http"
	"os"
	"regexp"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// maxWatermarkLag bounds how far an idle ingester's watermark trails the clock: 6h of local retention, 2h of
// ingester.WatermarkMargin, up to 1h for rounding down, and 1h of slack.
const maxWatermarkLag = 10 * time.Hour

var lostRangeRE = regexp.MustCompile(`^samples from (\S+) to (\S+) may be missing`)

// requireLost checks that queries over the ledger's first samples, and only those, warn that they may be missing.
func (l *ledger) requireLost(querier *node) {
	l.t.Helper()
	var resp apiResponse
	waitFor(l.t, "queries succeed", func() bool {
		resp = querier.query("m", l.start)
		return resp.Status == "success"
	})
	require.Len(l.t, resp.Warnings, 1)
	match := lostRangeRE.FindStringSubmatch(resp.Warnings[0])
	require.NotNil(l.t, match, resp.Warnings)
	from, err := time.Parse(time.RFC3339, match[1])
	require.NoError(l.t, err)
	// The loss starts at the ingesters' watermarks, before which everything was uploaded.
	require.WithinRange(l.t, from, l.start.Add(-maxWatermarkLag), l.start)
	for _, at := range []time.Time{from.Add(-time.Second), time.Now().Add(time.Hour)} {
		resp := querier.query("m", at)
		require.Equal(l.t, "success", resp.Status, resp.Error)
		require.Empty(l.t, resp.Warnings)
	}
	require.Equal(l.t, 1.0, metricValue(l.t, querier.server, "varve_lost_ranges"))
}

// wipe kills all nodes and deletes their data directories. The next nodes will take over the bucket.
func (c *cluster) wipe() {
	for _, n := range c.nodes {
		n.kill()
		require.NoError(c.t, os.RemoveAll(n.dir()))
	}
	// A throwaway process with an empty disk is refused, and its error has the code for the takeover.
	c.args = append(c.args, takeOverFlag(c.t, refusal(c.t, c.t.TempDir(), "--objstore.config-file="+c.bucketConfig)))
}

// TestClusterAllDisksWiped follows "All disks are lost" in docs/guides/runbook.md.
func TestClusterAllDisksWiped(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	// A loss is cleared only this long after its recovery uploads (see resolveLosses in package cluster), so the
	// recovery stays in progress until the restart below. Readiness must not wait for it.
	c := newCluster(t, "--ingester.visible-after=1h")
	c.useS3(nil)
	distributor, _ := c.startDefault()
	l := newLedger(t, 40)
	require.Equal(t, 204, l.write(distributor))
	c.waitWatermarks(time.Now().Add(-maxWatermarkLag))
	c.wipe()

	distributor, querier := c.startDefault()
	for _, n := range c.nodes {
		n.waitReady()
	}
	l.requireLost(querier)
	querier.waitLog("acknowledged samples may be permanently lost")
	require.Equal(t, 204, l.write(distributor))
	require.Len(t, querier.instant("m", l.at(1)), l.series)
	const dismiss = "/cluster/forget?lost_ranges=true"
	require.Equal(t, http.StatusServiceUnavailable, postStatus(querier.url+dismiss), "recovery is in progress")

	t.Log("the warning outlasts the recovery and a restart, until it is dismissed")
	for _, n := range c.nodes {
		n.interrupt()
	}
	// Without the long --ingester.visible-after, the recovery can finish.
	c.args = nil
	_, querier = c.startDefault()
	waitFor(t, "the data loss is recovered", func() bool {
		return metricValue(t, querier.server, "varve_cluster_ingesters_with_data_loss") == 0
	})
	l.requireLost(querier)
	waitFor(t, "the range is dismissed", func() bool { return postStatus(querier.url+dismiss) == http.StatusOK })
	waitFor(t, "the warning is gone", func() bool { return len(querier.query("m", l.start).Warnings) == 0 })
}

// If the new ingesters have other names, forgetting the old ones has the same effect.
func TestClusterAllIngestersForgotten(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	c := newCluster(t)
	distributor, _ := c.startDefault()
	l := newLedger(t, 40)
	require.Equal(t, 204, l.write(distributor))
	c.waitWatermarks(time.Now().Add(-maxWatermarkLag))
	c.wipe()

	for _, name := range []string{"new-0", "new-1", "new-2"} {
		c.start(name, "ingester")
	}
	querier := c.start("querier", "querier")
	c.start("distributor", "distributor")
	c.waitSettled(3)
	for _, name := range []string{"ingester-0", "ingester-1", "ingester-2"} {
		require.Equal(t, http.StatusOK, postStatus(querier.url+"/cluster/forget?name="+name))
	}
	l.requireLost(querier)
	waitFor(t, "writes succeed", func() bool { return l.write(distributor) == 204 })
}

// Members whose bucket has worked restart and take writes during an outage. A new one is not ready until it ends.
func TestClusterRestartDuringBucketOutage(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	var down atomic.Bool
	c := newCluster(t)
	c.useS3(func(next http.Handler) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if down.Load() {
				w.WriteHeader(http.StatusForbidden) // The client would retry other failures for a long time.
			} else {
				next.ServeHTTP(w, r)
			}
		})
	})
	names := []string{"a", "b", "c"}
	for _, name := range names {
		c.start(name, "all")
	}
	c.waitSettled(3)
	l := newLedger(t, 40)
	require.Equal(t, 204, l.write(c.nodes["a"]))

	down.Store(true)
	for _, name := range names {
		c.nodes[name].kill()
		c.start(name, "all")
	}
	c.waitSettled(3)
	waitFor(t, "writes succeed", func() bool { return l.write(c.nodes["a"]) == 204 })
	c.start("new", "distributor").waitNotReady("probe bucket S3 varve")
	down.Store(false)
	c.waitSettled(3)
	waitFor(t, "queries succeed", func() bool { return l.check(c.nodes["a"]) == nil })
}
