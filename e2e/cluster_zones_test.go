package e2e

import (
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// Six ingesters in three zones, and nodes that are named by a label of one's own: a query about some nodes asks only those who have them, and
// a whole zone may fail.
func TestZones(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "--slots.node-labels=machine,node")
	for i := range 6 {
		c.start(fmt.Sprintf("ingester-%d", i), "ingester", fmt.Sprintf("--node.zone=zone-%d", i/2))
	}
	distributor, querier := c.start("distributor", "distributor"), c.start("querier", "querier")
	c.settled(6)
	const nodes = 60
	begin := time.Now().Add(-10 * time.Minute).Truncate(time.Second)
	e := remotewrite.NewEncoder(remotewrite.Protocol2)
	round := 0
	write := func() {
		t.Helper()
		e.Reset()
		for i := range nodes {
			e.Series(series.FromStrings("__name__", "z", "cluster", "c", "machine", fmt.Sprintf("m-%d", i), "node", "a pod's name"))
			e.Sample(0, begin.Add(time.Duration(round)*time.Second).UnixMilli(), 1)
		}
		round++
		distributor.takes(remotewrite.Protocol2, e.Snappy())
	}
	sum := func(selector string) string {
		t.Helper()
		query := url.Values{"query": {fmt.Sprintf("sum(sum_over_time(z{%s}[10m]))", selector)}, "time": {fmt.Sprint(begin.Add(time.Duration(round) * time.Second).Unix())}}
		// On a slow machine gossip takes ingesters for dead that are not, so that slots move, and for a while more than a zone is missing.
		var a answer
		waitFor(t, "a query is answered", func() bool { a = querier.get("/api/v1/query", query); return a.Status == "success" })
		var data struct{ Result []point }
		mustUnmarshal(t, a.Data, &data)
		require.Len(t, data.Result, 1)
		return string(data.Result[0].Value[1])
	}
	asked := func(selector string) float64 {
		t.Helper()
		before, n := metric(t, querier.server, "varve_querier_ingesters_queried_sum"), metric(t, querier.server, "varve_querier_ingesters_queried_count")
		sum(selector)
		return (metric(t, querier.server, "varve_querier_ingesters_queried_sum") - before) / (metric(t, querier.server, "varve_querier_ingesters_queried_count") - n)
	}
	for range 5 {
		write()
	}
	require.Equal(t, fmt.Sprintf(`"%d"`, 5*nodes), sum(""))
	waitFor(t, "two of three are asked: for half a minute those who owned a slot before the last one came are, too", func() bool {
		for i := range nodes {
			if asked(fmt.Sprintf(`cluster="c",machine="m-%d"`, i)) != 2 {
				return false
			}
		}
		return true
	})
	waitFor(t, "a zone is spared", func() bool { return asked("") == 4 })
	require.Equal(t, `"5"`, sum(`cluster="c",machine="m-7"`))
	waitFor(t, "a machine's name would come first, so that it may be any slot", func() bool { return asked(`cluster="c",node="a pod's name"`) == 4 })

	c.forgotten(600)
	t.Log("a zone fails")
	c.nodes["ingester-2"].kill()
	c.nodes["ingester-3"].kill()
	for range 5 {
		write()
	}
	require.Equal(t, fmt.Sprintf(`"%d"`, 10*nodes), sum(""))
	for i := range 5 {
		require.Equal(t, `"10"`, sum(fmt.Sprintf(`cluster="c",machine="m-%d"`, i)))
	}

	t.Log("a querier that reckons with other labels is in no cluster with them")
	odd := c.start("odd", "querier", "--slots.cluster-labels=site")
	waitFor(t, "it says why it is not ready", func() bool {
		s, err := odd.status()
		return err == nil && strings.Contains(s.NotReady, "--slots.node-labels")
	})
}

// A cluster moves to other machines zone by zone: new ingesters join, and all the old ones of the zone leave at the same time. No write is refused
// meanwhile, and no answer lacks anything.
func TestClusterMovesZoneByZone(t *testing.T) {
	t.Parallel() // it waits most of the time
	c := newCluster(t)
	join := func(i int) *node {
		return c.start(fmt.Sprintf("ingester-%d", i), "ingester", fmt.Sprintf("--node.zone=zone-%d", i/2%3))
	}
	for i := range 6 {
		join(i)
	}
	distributor, querier := c.start("distributor", "distributor"), c.start("querier", "querier")
	c.settled(6)
	h := newLedger(t, 40)
	writeAndRead := func() {
		t.Helper()
		require.Equal(t, 204, h.write(distributor))
		require.NoError(t, h.check(querier))
	}
	writeAndRead()
	zones := 1
	if soak() {
		zones = 3
	}
	for zone := range zones {
		for i := range 2 {
			join(6 + 2*zone + i).waitReady()
			writeAndRead()
		}
		var left []*node
		for i := range 2 {
			n := c.nodes[fmt.Sprintf("ingester-%d", 2*zone+i)]
			require.Equal(t, http.StatusAccepted, postCode(n.url+"/cluster/leave"))
			left = append(left, n)
		}
		for _, n := range left {
			for ended := false; !ended; {
				writeAndRead()
				select {
				case <-n.done:
					ended = true
				case <-time.After(100 * time.Millisecond):
				}
			}
			require.Equal(t, 0, n.cmd.ProcessState.ExitCode(), n.log)
		}
		writeAndRead()
	}
}
