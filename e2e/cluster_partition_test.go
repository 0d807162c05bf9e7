package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore/providers/filesystem"

	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// waitHandover waits until no ingester lists more than maxSlots slots in the registry, a directory in the bucket that
// tells queriers which ingesters have data for which slots. The first ingesters to start own more than their share, and
// those slots stay listed for a while after others join.
func (c *cluster) waitHandover(maxSlots int) {
	c.t.Helper()
	bucket, err := filesystem.NewBucket(filepath.Join(c.dir, "bucket"))
	require.NoError(c.t, err)
	waitFor(c.t, "formerly owned slots expire from the registry", func() bool {
		entries, err := registry.NewReader(bucket).List(c.t.Context())
		require.NoError(c.t, err)
		return !slices.ContainsFunc(entries, func(e registry.Entry) bool { return e.Held.Len() > maxSlots })
	})
}

// blockableBucket creates a second path to the bucket that can be blocked. It returns the flag that selects this path.
func (c *cluster) blockableBucket() (flag string, block, unblock func()) {
	c.t.Helper()
	dir := filepath.Join(c.dir, "bucket")
	link := filepath.Join(c.dir, "bucket-link")
	config := link + ".yaml"
	require.NoError(c.t, os.MkdirAll(dir, 0o777))
	writeBucketConfig(c.t, config, link)
	block = func() { require.NoError(c.t, os.Remove(link)) }
	unblock = func() { require.NoError(c.t, os.Symlink(dir, link)) }
	unblock()
	return "--objstore.config-file=" + config, block, unblock
}

// A network partition separates the distributor and two ingesters from the querier and the other three. The two
// ingesters take over the slots of the three. For some slots, the querier can still reach all previous owners, so it
// must learn from the registry that they no longer have all the data. Otherwise it would return stale results.
//
// For the same reason, while the two ingesters cannot reach the bucket to register their new slots, they must accept
// writes only for the slots that they registered earlier. A distributor on their side that cannot reach the bucket
// either must stop accepting writes, because the other side no longer tells it of deletions.
func TestClusterNetworkPartition(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	c := newCluster(t)
	c.net = newNetwork(t)
	bucketFlag, block, unblock := c.blockableBucket()
	var distributorSide, querierSide []*node
	for i := range 5 {
		if i < 2 {
			distributorSide = append(distributorSide, c.start(fmt.Sprintf("ingester-%d", i), "ingester", bucketFlag))
		} else {
			querierSide = append(querierSide, c.start(fmt.Sprintf("ingester-%d", i), "ingester"))
		}
	}
	distributor := c.start("distributor", "distributor")
	withoutBucket := c.start("without-bucket", "distributor", bucketFlag)
	querier := c.start("querier", "querier")
	distributorSide = append(distributorSide, distributor, withoutBucket)
	querierSide = append(querierSide, querier)
	c.waitSettled(5)
	const nodes = 30 // Simulated GPU nodes, not cluster members.
	start := time.Now().Add(-10 * time.Minute).Truncate(time.Second)
	round := 0
	var acked [nodes]int // The latest acknowledged round of each node.
	name := func(i int) string { return fmt.Sprintf("node-%d", i) }
	// write sends the next sample of each node in its own request and returns the number of successful requests.
	write := func() (n int) {
		t.Helper()
		round++
		for i := range nodes {
			e := remotewrite.NewEncoder(remotewrite.Protocol2)
			// The round label creates a new series in every other round.
			e.Series(series.FromStrings("__name__", "m", "cluster", "c", "node", name(i), "round", fmt.Sprint(round/2)))
			e.Sample(0, start.Add(time.Duration(round)*time.Second).UnixMilli(), float64(round))
			code, text := distributor.post(remotewrite.Protocol2, e.Snappy())
			require.Contains(t, []int{204, 503}, code, text)
			if code == 204 {
				acked[i] = round
				n++
			}
		}
		return n
	}
	// query reads each node's latest sample and returns the number of successful queries. A successful query must
	// include the latest acknowledged sample.
	query := func() (n int) {
		t.Helper()
		for i := range nodes {
			at := start.Add(time.Duration(round) * time.Second)
			resp := querier.query(fmt.Sprintf(`max(m{cluster="c",node="%s"})`, name(i)), at)
			if resp.Status != "success" {
				continue
			}
			result := resp.result(t)
			require.Len(t, result, 1)
			last, err := strconv.Atoi(strings.Trim(string(result[0].Value[1]), `"`))
			require.NoError(t, err)
			require.GreaterOrEqual(t, last, acked[i], name(i))
			n++
		}
		return n
	}
	c.waitHandover(750) // With three replicas, each of the five ingesters owns about 614 of the 1,024 slots.
	require.Equal(t, nodes, write())
	require.Equal(t, nodes, query())

	block()
	for _, a := range distributorSide {
		for _, b := range querierSide {
			a.host.cut(b.host)
		}
	}
	require.Positive(t, query(), "some slots should have all owners on the querier's side")
	distributor.waitStatus("assigns all slots to the two reachable ingesters", func(s clusterStatus) bool {
		for _, m := range s.Members {
			if m.Name == "ingester-0" {
				return m.SlotsOwned == s.Slots.Total
			}
		}
		return false
	})
	// A write needs two of three replicas, so it now needs both ingesters. It succeeds only in the slots that both have
	// registered. Queries succeed in slots that the querier's side can answer alone.
	for range 5 {
		accepted := write()
		require.Positive(t, accepted, "some slots should already be registered for both ingesters")
		require.Less(t, accepted, nodes)
		require.Positive(t, query())
	}

	waitFor(t, "the distributor without the bucket rejects even an empty write", func() bool {
		code, text := withoutBucket.post(remotewrite.Protocol2, remotewrite.NewEncoder(remotewrite.Protocol2).Snappy())
		return code == 503 && strings.Contains(text, "out of touch")
	})

	t.Log("restoring access to the bucket")
	unblock()
	waitFor(t, "all writes succeed", func() bool {
		n := write()
		query()
		return n == nodes
	})
	require.Zero(t, query(), "queries should fail, because the latest samples are on the other side of the partition")
}
