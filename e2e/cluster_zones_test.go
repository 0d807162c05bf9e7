package e2e

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// With six ingesters in three zones and a custom node label, a query for one GPU node reads only the ingesters that own
// the node's slot, and the cluster tolerates the loss of a whole zone.
func TestClusterZones(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	c := newCluster(t, "--slots.node-labels=machine,node")
	for i := range 6 {
		c.start(fmt.Sprintf("ingester-%d", i), "ingester", fmt.Sprintf("--node.zone=zone-%d", i/2))
	}
	distributor := c.start("distributor", "distributor")
	querier := c.start("querier", "querier")
	c.waitSettled(6)
	const nodes = 60
	start := time.Now().Add(-10 * time.Minute).Truncate(time.Second)
	e := remotewrite.NewEncoder(remotewrite.Protocol2)
	round := 0
	write := func() {
		t.Helper()
		e.Reset()
		for i := range nodes {
			machine := fmt.Sprintf("m-%d", i)
			e.Series(series.FromStrings("__name__", "z", "cluster", "c", "machine", machine, "node", "pod"))
			e.Sample(0, start.Add(time.Duration(round)*time.Second).UnixMilli(), 1)
		}
		round++
		distributor.writeWithRetry(remotewrite.Protocol2, e.Snappy())
	}
	sum := func(selector string) string {
		t.Helper()
		query := fmt.Sprintf("sum(sum_over_time(z{%s}[10m]))", selector)
		// Retry, because on a slow machine gossip may wrongly declare ingesters dead. Slots then move, and the query
		// fails while more than one zone is unavailable.
		var resp apiResponse
		waitFor(t, "the query succeeds", func() bool {
			resp = querier.query(query, start.Add(time.Duration(round)*time.Second))
			return resp.Status == "success"
		})
		result := resp.result(t)
		require.Len(t, result, 1)
		return string(result[0].Value[1])
	}
	// fanout returns the mean number of ingesters read by a query for selector.
	fanout := func(selector string) float64 {
		t.Helper()
		queried := func(suffix string) float64 {
			return metricValue(t, querier.server, "varve_querier_ingesters_queried"+suffix)
		}
		sumBefore, countBefore := queried("_sum"), queried("_count")
		sum(selector)
		return (queried("_sum") - sumBefore) / (queried("_count") - countBefore)
	}
	for range 5 {
		write()
	}
	require.Equal(t, fmt.Sprintf(`"%d"`, 5*nodes), sum(""))
	// For 30s after a slot has moved, queries also read its former owners.
	waitFor(t, "single-node queries read two of three replicas", func() bool {
		for i := range nodes {
			if fanout(fmt.Sprintf(`cluster="c",machine="m-%d"`, i)) != 2 {
				return false
			}
		}
		return true
	})
	waitFor(t, "unrestricted queries read two of three zones", func() bool { return fanout("") == 4 })
	require.Equal(t, `"5"`, sum(`cluster="c",machine="m-7"`))
	// Series are hashed by machine, which comes first in --slots.node-labels. A matcher on the node label therefore does
	// not identify a slot, and the query must read two whole zones of two ingesters each.
	waitFor(t, "a query by node reads two zones", func() bool { return fanout(`cluster="c",node="pod"`) == 4 })

	// The first ingesters to start still list slots that they have since handed over, and queries would count on them
	// for those. Each owns about half of the 1,024 slots, so 600 is 512 with some slack.
	c.waitHandover(600)
	t.Log("killing one zone")
	c.nodes["ingester-2"].kill()
	c.nodes["ingester-3"].kill()
	for range 5 {
		write()
	}
	require.Equal(t, fmt.Sprintf(`"%d"`, 10*nodes), sum(""))
	for i := range 5 {
		require.Equal(t, `"10"`, sum(fmt.Sprintf(`cluster="c",machine="m-%d"`, i)))
	}

	t.Log("starting a querier with different slot labels")
	c.start("wrong-labels", "querier", "--slots.cluster-labels=site").waitNotReady("--slots.node-labels")
}

// While one of three zones is down, the others take on none of its slots, however long the outage lasts. The cluster
// can therefore lose another zone as soon as the first is back. Only forgetting a zone moves its slots.
func TestClusterZoneOutage(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	c := newCluster(t, "--cluster.restart-timeout=2s")
	zone := func(name string) []string { return []string{name + "-0", name + "-1"} }
	for _, name := range slices.Concat(zone("a"), zone("b"), zone("c")) {
		c.start(name, "ingester", "--node.zone="+name[:1])
	}
	distributor := c.start("distributor", "distributor")
	querier := c.start("querier", "querier")
	c.waitSettled(6)
	c.waitHandover(600)
	l := newLedger(t, 200)
	writeAndRead := func(to *node) {
		t.Helper()
		waitFor(t, "the write succeeds", func() bool { return l.write(to) == 204 })
		waitFor(t, "the query succeeds", func() bool { return l.check(querier) == nil })
	}
	waitOutage := func(n *node) {
		t.Helper()
		n.waitStatus("sees two owners for each slot", func(s clusterStatus) bool { return s.Slots.Degraded == s.Slots.Total })
		require.Equal(t, 1.0, metricValue(t, n.server, "varve_cluster_zones_unreachable"))
	}
	writeAndRead(distributor)

	t.Log("killing zone c")
	for _, name := range zone("c") {
		c.nodes[name].kill()
	}
	waitOutage(distributor) // The slots have two owners only once the restart timeout is over.
	writeAndRead(distributor)
	late := c.start("late-distributor", "distributor")
	late.waitReady()
	waitOutage(late)
	writeAndRead(late)

	t.Log("restarting zone c, and killing zone a")
	for _, name := range zone("c") {
		c.start(name, "ingester")
	}
	c.waitSettled(6)
	c.waitHandover(600)
	for _, name := range zone("a") {
		c.nodes[name].kill()
	}
	waitOutage(distributor)
	writeAndRead(distributor)

	t.Log("forgetting zone a")
	for _, name := range zone("a") {
		waitFor(t, name+" is forgotten", func() bool { return postStatus(querier.url+"/cluster/forget?name="+name) == 200 })
	}
	distributor.waitStatus("sees three owners", func(s clusterStatus) bool { return s.Slots.Healthy == s.Slots.Total })
	require.Zero(t, metricValue(t, distributor.server, "varve_cluster_zones_unreachable"))
	writeAndRead(distributor)
}

// A cluster migrates to new machines one zone at a time: new ingesters join, then all old ingesters of the zone leave
// together. No write may fail and no result may be incomplete.
func TestClusterMigratesZoneByZone(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	c := newCluster(t)
	join := func(i int) *node {
		return c.start(fmt.Sprintf("ingester-%d", i), "ingester", fmt.Sprintf("--node.zone=zone-%d", i/2%3))
	}
	for i := range 6 {
		join(i)
	}
	distributor := c.start("distributor", "distributor")
	querier := c.start("querier", "querier")
	c.waitSettled(6)
	l := newLedger(t, 40)
	writeAndRead := func() {
		t.Helper()
		require.Equal(t, 204, l.write(distributor))
		require.NoError(t, l.check(querier))
	}
	writeAndRead()
	const zones = 3
	for zone := range zones {
		for i := range 2 {
			join(6 + 2*zone + i).waitReady()
			writeAndRead()
		}
		var leavers []*node
		for i := range 2 {
			n := c.nodes[fmt.Sprintf("ingester-%d", 2*zone+i)]
			n.requestLeave()
			leavers = append(leavers, n)
		}
		for _, n := range leavers {
			for {
				writeAndRead()
				if n.exitsWithin(100 * time.Millisecond) {
					break
				}
			}
			n.requireSuccess()
		}
		writeAndRead()
	}
}
