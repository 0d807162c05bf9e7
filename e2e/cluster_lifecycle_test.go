package e2e

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	"github.com/varvedb/varve/ingester/rpc"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/transport"
)

// A distributor that has not yet learned that an ingester is leaving keeps writing to it. The ingester must upload
// everything it acknowledges, and reject later writes with a retryable error so that they go to other ingesters.
func TestClusterLeaveUploadsAcknowledgedWrites(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	distributor, querier := c.startDefault()
	l := newLedger(t, 40)
	require.Equal(t, 204, l.write(distributor))
	leaver := c.nodes["ingester-1"]

	// A direct connection to the ingester plays the distributor whose view is stale.
	secretText, err := os.ReadFile(c.secretFile)
	require.NoError(t, err)
	secret, err := transport.ParseSecret(secretText)
	require.NoError(t, err)
	options, err := transport.DialOptions(transport.TLS{Secret: secret})
	require.NoError(t, err)
	conn, err := grpc.NewClient("passthrough:///"+leaver.grpc, options...)
	require.NoError(t, err)
	defer conn.Close()
	staleClient := rpc.NewWriteClient(leaver.name, conn)
	write := func(k int) error {
		b := &series.Batch{Samples: []series.Sample{{T: l.at(k).UnixMilli(), V: 1}}}
		lset := series.FromStrings("__name__", "stale", "k", fmt.Sprint(k))
		b.Entries = []series.Entry{{Labels: lset, Samples: series.Range{To: 1}}}
		var res series.AppendResult
		ctx, cancel := context.WithTimeout(context.Background(), 15*time.Second)
		defer cancel()
		call := staleClient.NewCall("anonymous", b, nil)
		if err := call.Do(ctx); err != nil {
			return err
		}
		call.AddTo(&res)
		require.Equal(t, 1, res.Samples)
		return nil
	}
	require.NoError(t, write(0))

	acked := 1
	rejection := ""
	const leaving = "ingester is leaving the cluster"
	leaver.requestLeave()
	for {
		err := write(acked)
		switch {
		case err == nil:
			require.Empty(t, rejection, "write accepted after the final flush")
			acked++
		// Once the expected rejection has been seen, keep it: later errors come from the exit of the process.
		case !strings.HasSuffix(rejection, leaving):
			require.Equal(t, series.Unavailable, series.KindOf(err))
			rejection = err.Error()
		}
		if len(l.acked) < 30 {
			require.Equal(t, 204, l.write(distributor), "the other ingesters should accept the write")
		}
		if leaver.exitsWithin(20 * time.Millisecond) {
			break
		}
	}
	leaver.requireSuccess()
	t.Logf("the ingester accepted %d writes while leaving", acked-1)
	require.True(t, strings.HasSuffix(rejection, leaving), rejection)
	waitFor(t, fmt.Sprintf("the %d unreplicated samples are in the bucket", acked), func() bool {
		// Each direct write has created a series of its own. The query time is after all of them.
		resp := querier.query(`count(count_over_time(stale[2h]))`, l.at(acked+l.next))
		if resp.Status != "success" {
			return false
		}
		result := resp.result(t)
		if len(result) != 1 {
			return false
		}
		n, err := strconv.Atoi(strings.Trim(string(result[0].Value[1]), `"`))
		require.NoError(t, err)
		return n >= acked // One more sample may have been stored if its response was lost.
	})
	require.NoError(t, l.check(querier))
}

// By the time a restarted ingester reports ready, the distributor must see it as active. Otherwise a rolling restart
// gated on readiness could leave two ingesters unavailable and fail writes.
func TestClusterReadinessGatesNextRestart(t *testing.T) {
	skipIfShort(t)
	c := newCluster(t)
	distributor, querier := c.startDefault()
	l := newLedger(t, 40)
	premature := 0
	for round := range 2 {
		for i := range 3 {
			n := c.nodes[fmt.Sprintf("ingester-%d", i)]
			n.interrupt()
			n = c.start(n.name, n.role)
			n.waitReady()
			s, err := distributor.status()
			require.NoError(t, err)
			for _, m := range s.Members {
				if m.Name == n.name && m.State != "active" {
					t.Logf("round %d: %s is ready but the distributor does not see it as active", round, n.name)
					premature++
				}
			}
			c.waitSettled(3)
			require.Equal(t, 204, l.write(distributor))
			require.NoError(t, l.check(querier))
		}
	}
	// An ingester gossips that it is active 1s before it reports ready. A stall of the test machine can delay the gossip
	// for longer than that, so tolerate one such case.
	require.LessOrEqual(t, premature, 1)
}

// Kubernetes may start each ingester only after the previous one is ready. After a full outage, the first ingester must
// therefore become ready without any peers.
func TestClusterSequentialStartup(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	c := newCluster(t)
	distributor, querier := c.startDefault()
	l := newLedger(t, 40)
	require.Equal(t, 204, l.write(distributor))
	for _, n := range c.nodes {
		n.kill()
	}
	for i := range 3 {
		n := c.nodes[fmt.Sprintf("ingester-%d", i)]
		c.start(n.name, n.role).waitReady()
	}
	for _, n := range []*node{distributor, querier} {
		c.start(n.name, n.role).waitReady()
	}
	require.Equal(t, 204, l.write(distributor))
	require.NoError(t, l.check(querier))
}

// If the leave request has wait=true, the ingester keeps running after it has left the cluster. If it exited,
// Kubernetes would restart it and it would rejoin. Its status reports when it is safe to stop.
func TestClusterLeaveWaitsForSignal(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	c := newCluster(t)
	distributor, querier := c.startDefault()
	l := newLedger(t, 40)
	require.Equal(t, 204, l.write(distributor))
	leaver := c.nodes["ingester-1"]
	require.Equal(t, http.StatusAccepted, postStatus(leaver.url+"/cluster/leave?wait=true"))
	waitFor(t, "the ingester has left", func() bool {
		s, err := leaver.status()
		require.NoError(t, err)
		return s.NotReady == "left the cluster on request, waiting for the process to be stopped"
	})
	require.Equal(t, 204, l.write(distributor))
	require.NoError(t, l.check(querier))
	leaver.interrupt()
	// Two ingesters, the distributor and the querier remain.
	querier.waitStatus("sees that the ingester left", func(s clusterStatus) bool { return len(s.Members) == 4 })
	require.Equal(t, 204, l.write(distributor))
	require.NoError(t, l.check(querier))
	c.nodes["ingester-0"].kill()
	require.NoError(t, l.check(querier), "queries should not depend on the ingester that left")
}

// An ingester that has lost data must not leave the cluster until the others have uploaded their replicas of that data.
// Leaving removes its entry from the ingester registry in the bucket, which is how queriers know about the loss. They
// could then skip the only ingester that still has some of the samples, and return incomplete results.
func TestClusterLeaveWaitsForRecovery(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	c := newCluster(t)
	for i := range 4 {
		c.start(fmt.Sprintf("ingester-%d", i), "ingester")
	}
	distributor := c.start("distributor", "distributor")
	querier := c.start("querier", "querier")
	c.waitSettled(4)
	l := newLedger(t, 80)
	for range 3 {
		require.Equal(t, 204, l.write(distributor))
	}
	down := c.nodes["ingester-1"]
	lost := c.nodes["ingester-0"]
	down.kill()
	lost.kill()
	require.NoError(t, os.RemoveAll(lost.dir()))
	c.start(lost.name, lost.role)
	c.waitSettled(3)

	lost.requestLeave()
	lost.waitLog("waiting for data loss recovery before leaving")
	require.False(t, lost.exited(), "must not leave while an ingester that may have the last replicas is down")
	c.start(down.name, down.role)
	waitFor(t, "the ingester leaves", lost.exited)
	lost.requireSuccess()
	c.waitSettled(3)
	require.Equal(t, 204, l.write(distributor))
	require.NoError(t, l.check(querier))
}
