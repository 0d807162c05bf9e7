package e2e

import (
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// With three ingesters and a replication factor of 3, any one may crash, hang, lose its disk or restart without failing
// writes or making results incomplete. With two down, queries fail with an error that names both, even on a querier
// that has never seen them.
func TestClusterToleratesOneIngesterFailure(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	distributor, querier := c.startDefault()
	l := newLedger(t, 80)
	write := func(n int) {
		t.Helper()
		for range n {
			require.Equal(t, 204, l.write(distributor))
		}
	}
	write(5)
	require.NoError(t, l.check(querier))
	// A query for one GPU node goes only to the ingesters that store its series, which here are all three.
	// The ledger writes four series for each node.
	got := querier.instant(`count(m{cluster="c",node="node-7"})`, l.at(4))
	require.Equal(t, `"4"`, string(got[0].Value[1]))

	t.Log("killing one ingester")
	c.nodes["ingester-1"].kill()
	write(5)
	require.NoError(t, l.check(querier))
	c.start("ingester-1", "ingester")
	c.waitSettled(3)
	write(5)
	require.NoError(t, l.check(querier))

	t.Log("suspending another ingester")
	c.nodes["ingester-2"].signal(syscall.SIGSTOP)
	write(5)
	require.NoError(t, l.check(querier))
	c.nodes["ingester-2"].signal(syscall.SIGCONT)
	c.waitSettled(3)
	write(2)
	require.NoError(t, l.check(querier))

	t.Log("wiping an ingester's disk")
	c.nodes["ingester-0"].kill()
	require.NoError(t, os.RemoveAll(filepath.Join(c.dir, "ingester-0")))
	write(2)
	c.start("ingester-0", "ingester")
	c.waitSettled(3)
	write(2)
	require.NoError(t, l.check(querier))

	t.Log("killing two ingesters")
	c.nodes["ingester-1"].kill()
	c.nodes["ingester-2"].kill()
	// ingester-0 lost data and does not count toward the read quorum, so a query fails as soon as either killed ingester
	// fails to respond. The error is only certain to name both once they have been detected as down.
	namesBoth := func(q *node) func() bool {
		return func() bool {
			err := l.check(q)
			require.ErrorContains(t, err, "503")
			return strings.Contains(err.Error(), "ingester-1 (") && strings.Contains(err.Error(), "ingester-2 (")
		}
	}
	waitFor(t, "queries fail", func() bool { return l.check(querier) != nil })
	waitFor(t, "the error names both ingesters", namesBoth(querier))
	waitFor(t, "writes are rejected", func() bool { return l.write(distributor) == 503 })
	fresh := c.start("querier-2", "querier")
	fresh.waitStatus("has read the registry", func(s clusterStatus) bool { return s.NotReady == "" })
	waitFor(t, "the error names both ingesters", namesBoth(fresh))
	resp := fresh.get("/api/v1/query", url.Values{
		"query": {"count(m)"}, "time": {formatTime(l.at(4))}, "partial_response": {"true"},
	})
	require.Equal(t, "success", resp.Status, resp.Error)
	require.Len(t, resp.Warnings, 1)
	require.Contains(t, resp.Warnings[0], "result may be incomplete")

	t.Log("restarting both ingesters")
	c.start("ingester-1", "ingester")
	c.start("ingester-2", "ingester")
	c.waitSettled(3)
	write(2)
	require.NoError(t, l.check(querier))
	require.NoError(t, l.check(fresh))
}

// The first ingester becomes ready without any peers. A process that has the same bucket but a different cluster name
// must not become ready, or a rollout would replace working processes with misconfigured ones.
func TestClusterNotReadyWithForeignBucket(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	c.start("ingester-0", "ingester").waitReady()
	for _, role := range []string{"distributor", "ingester", "querier"} {
		foreign := c.start("foreign "+role, role, "--cluster.name=other "+role)
		foreign.waitNotReady("--cluster.name")
	}
	c.start("distributor", "distributor").waitReady()
}

// A fourth ingester joins and accepts writes, then another leaves and uploads its data. Query results must be complete
// throughout.
func TestClusterScaleUpAndDown(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	c := newCluster(t)
	distributor, querier := c.startDefault()
	l := newLedger(t, 200)
	writeAndCheck := func(n int) {
		t.Helper()
		for range n {
			require.Equal(t, 204, l.write(distributor))
			require.NoError(t, l.check(querier))
		}
	}
	writeAndCheck(5)
	c.start("ingester-3", "ingester")
	// Keep writing while the ingester joins, up to a total of 16 to 30 requests.
	for len(l.acked) < 30 {
		writeAndCheck(1)
		// The new ingester is the sixth member.
		if s, err := distributor.status(); err == nil && len(s.Members) >= 6 && l.next > 15 {
			break
		}
	}
	c.waitSettled(4)
	writeAndCheck(5)
	waitFor(t, "the new ingester reports that it holds samples", func() bool {
		s, err := querier.status()
		require.NoError(t, err)
		for _, m := range s.Members {
			if m.Name == "ingester-3" {
				// Rendezvous hashing gives a standard deviation of 14 slots, so the tolerance is almost six of them.
				require.InDelta(t, 768, m.SlotsOwned, 80, "with 3 replicas on 4 ingesters, each owns 3/4 of the 1,024 slots")
				return m.SlotsHeld > 0
			}
		}
		return false
	})

	leaver := c.nodes["ingester-1"]
	leaver.requestLeave()
	for {
		writeAndCheck(1)
		if leaver.exitsWithin(200 * time.Millisecond) {
			break
		}
	}
	leaver.requireSuccess()
	writeAndCheck(3)
	c.waitSettled(3)
	// Queries no longer depend on the ingester that left, so another one may fail.
	// Three ingesters, the distributor and the querier remain.
	querier.waitStatus("sees that the ingester left", func(s clusterStatus) bool { return len(s.Members) == 5 })
	c.nodes["ingester-0"].kill()
	writeAndCheck(3)
	s, err := querier.status()
	require.NoError(t, err)
	for _, m := range s.Members {
		require.NotEqual(t, "ingester-1", m.Name)
	}
}

// An ingester whose WAL was corrupt must not count toward the read quorum for the affected data.
//
// In this and the other data loss tests, the cluster would recover by itself once the remaining replicas are uploaded
// and visible to all queriers. A long --ingester.visible-after keeps that from happening during the test.
func TestClusterDataLossAfterWALCorruption(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	c := newCluster(t, "--ingester.visible-after=1h") // Delays data loss recovery beyond the end of the test.
	distributor, querier := c.startDefault()
	l := newLedger(t, 40)
	corrupt := c.nodes["ingester-0"]
	healthy := c.nodes["ingester-1"]
	down := c.nodes["ingester-2"]
	down.kill()
	for range 3 {
		require.Equal(t, 204, l.write(distributor), "two ingesters are a quorum")
	}
	corrupt.kill()
	corruptWAL(t, filepath.Join(corrupt.dir(), "ingester", "anonymous"), 1) // The first request's samples.
	c.start(down.name, down.role)
	for range 2 { // On the second start the WAL is intact, but the data loss must be remembered.
		c.start(corrupt.name, corrupt.role)
		c.waitSettled(3)
		require.NoError(t, l.check(querier), "the healthy ingester has all samples")
		l.requireQueryFailsWithout(healthy, querier)
		c.start(healthy.name, healthy.role)
		c.waitSettled(3)
		corrupt.interrupt()
	}
}

// On SIGTERM a process immediately reports that it is not ready, but keeps serving until load balancers have noticed.
func TestClusterServesDuringShutdownDelay(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	c.start("ingester-0", "ingester", "--replication-factor=1")
	n := c.start("all", "distributor,querier", "--replication-factor=1", "--shutdown-delay=1h")
	c.waitSettled(1)
	l := newLedger(t, 4)
	require.Equal(t, 204, l.write(n))
	n.signal(syscall.SIGTERM)
	n.waitStatus("is shutting down", func(s clusterStatus) bool { return s.NotReady == "shutting down" })
	require.Equal(t, 204, l.write(n))
	require.NoError(t, l.check(n))
	resp, err := http.Get(n.url + "/api/v1/labels")
	require.NoError(t, err)
	resp.Body.Close()
	require.True(t, resp.Close, "the server should close the connection so that the client reconnects elsewhere")
}

// When two of three ingesters lose their disks, the third immediately uploads its data. Queries recover without
// operator action, and soon no longer depend on that ingester.
func TestClusterRecoversFromTwoLostDisks(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	c := newCluster(t)
	distributor, querier := c.startDefault()
	l := newLedger(t, 40)
	for range 3 {
		require.Equal(t, 204, l.write(distributor))
	}
	lost := []*node{c.nodes["ingester-0"], c.nodes["ingester-1"]}
	for _, n := range lost {
		n.kill()
	}
	for _, n := range lost {
		require.NoError(t, os.RemoveAll(n.dir()))
		c.start(n.name, n.role)
	}
	waitFor(t, "writes succeed", func() bool { return l.write(distributor) == 204 })
	waitFor(t, "the querier knows the lost range", func() bool {
		return metricValue(t, querier.server, "varve_lost_ranges") == 1
	})
	l.warnings = 1 // Varve cannot know that the third ingester had every sample.
	waitFor(t, "queries succeed", func() bool {
		err := l.check(querier)
		if err != nil {
			require.ErrorContains(t, err, "ingester-")
		}
		return err == nil
	})
	waitFor(t, "the data loss is recovered", func() bool {
		return metricValue(t, querier.server, "varve_cluster_ingesters_with_data_loss") == 0
	})
	third := c.nodes["ingester-2"]
	third.kill()
	require.Equal(t, 204, l.write(distributor))
	require.NoError(t, l.check(querier), "the samples should be in the bucket")
}

// An ingester that restarts with an empty disk must not count toward the read quorum for the data it lost. Until that
// data is recovered, a second unavailable ingester must make queries fail instead of returning incomplete results.
func TestClusterDataLossAfterDiskLoss(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "--ingester.visible-after=1h") // Delays data loss recovery beyond the end of the test.
	distributor, querier := c.startDefault()
	l := newLedger(t, 40)
	for range 3 {
		require.Equal(t, 204, l.write(distributor))
	}
	lost := c.nodes["ingester-0"]
	healthy := c.nodes["ingester-1"]
	down := c.nodes["ingester-2"]
	down.kill()
	for range 3 {
		require.Equal(t, 204, l.write(distributor), "two ingesters are a quorum")
	}
	lost.kill()
	require.NoError(t, os.RemoveAll(lost.dir()))
	c.start(down.name, down.role)
	c.start(lost.name, lost.role)
	c.waitSettled(3)
	require.NoError(t, l.check(querier), "the healthy ingester has all samples")

	l.requireQueryFailsWithout(healthy, querier)
	querier.kill()
	c.start(querier.name, querier.role)
	c.waitSettled(2)
	require.ErrorContains(t, l.check(querier), "ingester-0 (data loss", "a new querier should learn of the data loss")

	// The data loss is remembered across restarts of this and other ingesters.
	c.start(healthy.name, healthy.role)
	c.waitSettled(3)
	lost.interrupt()
	c.start(lost.name, lost.role)
	c.waitSettled(3)
	require.NoError(t, l.check(querier))
	l.requireQueryFailsWithout(healthy, querier)

	// With /cluster/forget, an operator can accept the data loss instead of waiting for the other ingesters to upload
	// their replicas. A running ingester must receive that request itself.
	forget := func(at *node) (int, string) {
		resp, err := http.PostForm(at.url+"/cluster/forget", url.Values{"name": {lost.name}})
		require.NoError(t, err)
		defer resp.Body.Close()
		text, err := io.ReadAll(resp.Body)
		require.NoError(t, err)
		return resp.StatusCode, string(text)
	}
	code, text := forget(querier)
	require.Equal(t, 400, code)
	require.Contains(t, text, "send this request directly to it at "+lost.http)
	code, text = forget(lost)
	require.Equal(t, 200, code, text)
	waitFor(t, "queries succeed", func() bool {
		resp, err := http.Get(querier.url + "/api/v1/query?query=m")
		require.NoError(t, err)
		resp.Body.Close()
		return resp.StatusCode == 200
	})
	c.start(healthy.name, healthy.role)
	c.waitSettled(3)
	require.NoError(t, l.check(querier))
	// Some samples are now only on the healthy ingester, so every query must read it. The extra matcher matches all
	// series. It only makes the queries differ, so that the querier may choose different ingesters for each.
	// The loop takes at least 3.6s, longer than a querier trusts its copy of the registry (propagationDelay, 3s with
	// --gossip.fast); see State.AllowsMinimalReads.
	for k := range 12 {
		got := querier.instant(fmt.Sprintf(`sum(count_over_time(m{also!="%d"}[1h]))`, k), l.at(l.next))
		require.Equal(t, fmt.Sprintf("%q", fmt.Sprint(len(l.acked)*l.series)), string(got[0].Value[1]))
		time.Sleep(300 * time.Millisecond) // Continue until the querier may read from only a quorum of ingesters.
	}
}

// An ingester whose disk was restored from an older snapshot must not count toward the read quorum for later data.
func TestClusterDataLossAfterDiskRestore(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	// The first flag delays data loss recovery beyond the end of the test.
	// The second shortens the restored ingester's wait to see whether the original disk is still in use.
	c := newCluster(t, "--ingester.visible-after=1h", "--ingester.heartbeat-interval=1s")
	distributor, querier := c.startDefault()
	l := newLedger(t, 40)
	for range 3 {
		require.Equal(t, 204, l.write(distributor))
	}
	restored := c.nodes["ingester-0"]
	healthy := c.nodes["ingester-1"]
	down := c.nodes["ingester-2"]
	restored.interrupt()
	older := filepath.Join(t.TempDir(), "copy")
	require.NoError(t, os.CopyFS(older, os.DirFS(restored.dir())))
	c.start(restored.name, restored.role)
	c.waitSettled(3)
	down.kill()
	for range 3 {
		require.Equal(t, 204, l.write(distributor), "two ingesters are a quorum")
	}
	restored.kill()
	require.NoError(t, os.RemoveAll(restored.dir()))
	require.NoError(t, os.CopyFS(restored.dir(), os.DirFS(older)))
	c.start(down.name, down.role)
	c.start(restored.name, restored.role)
	c.waitSettled(3)
	require.NoError(t, l.check(querier), "the healthy ingester has all samples")
	l.requireQueryFailsWithout(healthy, querier)
}
