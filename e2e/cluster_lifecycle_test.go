package e2e

import (
	"context"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/varvedb/varve/ingester/remote"
	"github.com/varvedb/varve/pkg/series"
)

// A distributor that has not heard that an ingester leaves writes to it until it ends. What is acknowledged is in the bucket
// when it has left; the rest is refused, so that it comes again and goes to others.
func TestClusterLeaverKeepsNothingThatItAcknowledged(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	distributor, querier := c.usual()
	h := newLedger(t, 40)
	require.Equal(t, 204, h.write(distributor))
	leaver := c.nodes["ingester-1"]
	conn, err := grpc.NewClient("passthrough:///"+leaver.grpc, grpc.WithTransportCredentials(insecure.NewCredentials()))
	require.NoError(t, err)
	defer conn.Close()
	stale := remote.NewClient(leaver.name, conn)
	write := func(k int) error {
		b := &series.Batch{Samples: []series.Sample{{T: h.at(k).UnixMilli(), V: 1}}}
		b.Entries = []series.Entry{{Labels: series.FromStrings("__name__", "stale", "k", fmt.Sprint(k)), Samples: series.Range{To: 1}}}
		var res series.AppendResult
		ctx, cancel := context.WithTimeout(context.Background(), 15*time.Second)
		defer cancel()
		err := stale.Append(ctx, "anonymous", b, &res)
		if err == nil {
			require.Equal(t, 1, res.Samples)
		}
		return err
	}
	require.NoError(t, write(0))
	acked, refused := 1, ""
	const leaving = "this ingester is leaving"
	require.Equal(t, http.StatusAccepted, postCode(leaver.url+"/cluster/leave"))
	for left := false; !left; {
		err := write(acked)
		switch {
		case err == nil:
			require.Empty(t, refused, "it takes no more after its last flush")
			acked++
		case !strings.HasSuffix(refused, leaving):
			require.Equal(t, series.Unavailable, series.KindOf(err))
			refused = err.Error()
		}
		if len(h.acked) < 30 {
			require.Equal(t, 204, h.write(distributor), "the others take it")
		}
		select {
		case <-leaver.done:
			left = true
		case <-time.After(20 * time.Millisecond):
		}
	}
	require.Equal(t, 0, leaver.cmd.ProcessState.ExitCode(), leaver.log)
	t.Logf("it took %d more writes", acked-1)
	require.True(t, strings.HasSuffix(refused, leaving), refused)
	waitFor(t, fmt.Sprintf("%d samples that only it had are in the bucket", acked), func() bool {
		a := querier.get("/api/v1/query", url.Values{"query": {`count(count_over_time(stale[2h]))`}, "time": {fmt.Sprint(h.at(acked + h.next).Unix())}})
		var data struct{ Result []point }
		if a.Status != "success" {
			return false
		}
		mustUnmarshal(t, a.Data, &data)
		if len(data.Result) != 1 {
			return false
		}
		n, err := strconv.Atoi(strings.Trim(string(data.Result[0].Value[1]), `"`))
		require.NoError(t, err)
		return n >= acked // one more, if its answer came too late
	})
	require.NoError(t, h.check(querier))
}

// One process after the other is restarted as soon as the one before says that it is ready: never are two of them silent, so
// writes, which need two of three, are never refused.
func TestClusterReadyMeansThatTheNextMayStop(t *testing.T) {
	c := newCluster(t)
	distributor, querier := c.usual()
	h := newLedger(t, 40)
	late := 0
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
					t.Logf("round %d: %s is ready, and the distributor does not know", round, n.name)
					late++
				}
			}
			c.settled(3)
			require.Equal(t, 204, h.write(distributor))
			require.NoError(t, h.check(querier))
		}
	}
	require.LessOrEqual(t, late, 1, "who is ready has said so a second before: a machine that stands still can make that too short, once")
}

// Kubernetes may start an ingester only when the one before it is ready. After all were down the first one finds
// nobody, and is ready all the same, also with a new disk.
func TestClusterStartsOneByOne(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	distributor, querier := c.usual()
	h := newLedger(t, 40)
	require.Equal(t, 204, h.write(distributor))
	for _, n := range c.nodes {
		n.kill()
	}
	require.NoError(t, os.RemoveAll(c.nodes["ingester-0"].dir()))
	for i := range 3 {
		n := c.nodes[fmt.Sprintf("ingester-%d", i)]
		c.start(n.name, n.role).waitReady()
	}
	for _, n := range []*node{distributor, querier} {
		c.start(n.name, n.role).waitReady()
	}
	require.Equal(t, 204, h.write(distributor))
	require.NoError(t, h.check(querier))
}

// Who is told to wait does not end by itself, as Kubernetes would start it again and it would join anew. It says when it may be stopped.
func TestClusterLeaverWaitsToBeStopped(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	distributor, querier := c.usual()
	h := newLedger(t, 40)
	require.Equal(t, 204, h.write(distributor))
	leaver := c.nodes["ingester-1"]
	require.Equal(t, http.StatusAccepted, postCode(leaver.url+"/cluster/leave?wait=true"))
	waitFor(t, "it has left", func() bool {
		s, err := leaver.status()
		require.NoError(t, err)
		return s.NotReady == "left the cluster, waiting to be stopped"
	})
	require.Equal(t, 204, h.write(distributor))
	require.NoError(t, h.check(querier))
	leaver.interrupt()
	waitFor(t, "the others know", func() bool { s, err := querier.status(); return err == nil && len(s.Members) == 4 })
	require.Equal(t, 204, h.write(distributor))
	require.NoError(t, h.check(querier))
	c.nodes["ingester-0"].kill()
	require.NoError(t, h.check(querier), "nobody waits for the one that left")
}

// One that has lost its disk takes no part of the account with it: it leaves once the others have brought their copies into the bucket, of which there may be one only.
func TestClusterLeaverOutlivesItsLoss(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	for i := range 4 {
		c.start(fmt.Sprintf("ingester-%d", i), "ingester")
	}
	distributor, querier := c.start("distributor", "distributor"), c.start("querier", "querier")
	c.settled(4)
	h := newLedger(t, 80)
	for range 3 {
		require.Equal(t, 204, h.write(distributor))
	}
	absent, lost := c.nodes["ingester-1"], c.nodes["ingester-0"]
	absent.kill()
	lost.kill()
	require.NoError(t, os.RemoveAll(lost.dir()))
	c.start(lost.name, lost.role)
	c.settled(3)

	require.Equal(t, http.StatusAccepted, postCode(lost.url+"/cluster/leave"))
	waitFor(t, "it has handed over, and stays", func() bool {
		return strings.Contains(lost.log.String(), "waiting for data loss recovery before leaving")
	})
	require.False(t, lost.ended(), "the absent one may have the last copies")
	c.start(absent.name, absent.role)
	waitFor(t, "it leaves", lost.ended)
	require.Equal(t, 0, lost.cmd.ProcessState.ExitCode(), lost.log)
	c.settled(3)
	require.Equal(t, 204, h.write(distributor))
	require.NoError(t, h.check(querier))
}
