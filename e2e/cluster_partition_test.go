package e2e

import (
	"encoding/json"
	"fmt"
	"net/url"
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

// forgotten waits until the registry forgets what each ingester owned before the others came: it has no more than so many slots.
func (c *cluster) forgotten(most int) {
	c.t.Helper()
	bucket, err := filesystem.NewBucket(filepath.Join(c.dir, "bucket"))
	require.NoError(c.t, err)
	waitFor(c.t, "the registry forgets what each ingester owned before the others came", func() bool {
		entries, err := registry.NewReader(bucket).List(c.t.Context())
		require.NoError(c.t, err)
		return !slices.ContainsFunc(entries, func(e registry.Entry) bool { return e.Held.Len() > most })
	})
}

// twoWays makes a path to the bucket for some of the processes, which block and unblock, and returns the flag that has them take it.
func (c *cluster) twoWays() (flag string, block, unblock func()) {
	c.t.Helper()
	folder, way := filepath.Join(c.dir, "bucket"), filepath.Join(c.dir, "way-to-the-bucket")
	config := way + ".yaml"
	require.NoError(c.t, os.MkdirAll(folder, 0o777))
	require.NoError(c.t, os.WriteFile(config, []byte("type: FILESYSTEM\nconfig:\n  directory: "+way+"\n"), 0o666))
	block = func() { require.NoError(c.t, os.Remove(way)) }
	unblock = func() { require.NoError(c.t, os.Symlink(folder, way)) }
	unblock()
	return "--objstore.config-file=" + config, block, unblock
}

// The network falls in two, and on one side two ingesters take the place of the other three. Queriers on the other side reach all who had some
// slots before, and know all the same that these are not all any more. As long as the two do not reach the bucket they cannot say so, and take only what they
// were known for.
func TestClusterSplitNetwork(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	c.net = newNetwork(t)
	way, block, unblock := c.twoWays()
	var writing, reading []*node
	for i := range 5 {
		if i < 2 {
			writing = append(writing, c.start(fmt.Sprintf("ingester-%d", i), "ingester", way))
		} else {
			reading = append(reading, c.start(fmt.Sprintf("ingester-%d", i), "ingester"))
		}
	}
	distributor, querier := c.start("distributor", "distributor", way), c.start("querier", "querier")
	writing, reading = append(writing, distributor), append(reading, querier)
	c.settled(5)
	const nodes = 30
	begin, round, acked := time.Now().Add(-10*time.Minute).Truncate(time.Second), 0, [nodes]int{}
	name := func(i int) string { return fmt.Sprintf("node-%d", i) }
	// write sends the next sample of each node by itself, and returns how many were taken.
	write := func() (n int) {
		t.Helper()
		round++
		for i := range nodes {
			e := remotewrite.NewEncoder(remotewrite.Protocol2)
			e.Series(series.FromStrings("__name__", "m", "cluster", "c", "node", name(i), "round", fmt.Sprint(round/2))) // each is new, half of the time
			e.Sample(0, begin.Add(time.Duration(round)*time.Second).UnixMilli(), float64(round))
			code, text := distributor.post(remotewrite.Protocol2, e.Snappy())
			require.Contains(t, []int{204, 503}, code, text)
			if code == 204 {
				acked[i] = round
				n++
			}
		}
		return n
	}
	// answered asks for each node's last sample, and returns how many are answered. None may lack one that was acknowledged.
	answered := func() (n int) {
		t.Helper()
		for i := range nodes {
			a := querier.get("/api/v1/query", url.Values{"query": {fmt.Sprintf(`max(m{cluster="c",node="%s"})`, name(i))}, "time": {fmt.Sprint(begin.Unix() + int64(round))}})
			if a.Status != "success" {
				continue
			}
			var data struct{ Result []point }
			require.NoError(t, json.Unmarshal(a.Data, &data))
			require.Len(t, data.Result, 1)
			last, err := strconv.Atoi(strings.Trim(string(data.Result[0].Value[1]), `"`))
			require.NoError(t, err)
			require.GreaterOrEqual(t, last, acked[i], name(i))
			n++
		}
		return n
	}
	c.forgotten(750) // of three fifths
	require.Equal(t, nodes, write())
	require.Equal(t, nodes, answered())

	block()
	for _, a := range writing {
		for _, b := range reading {
			a.host.cut(b.host)
		}
	}
	require.Positive(t, answered(), "the owners of some slots are all on this side")
	waitFor(t, "two ingesters have all slots", func() bool {
		s, err := distributor.status()
		for _, m := range s.Members {
			if m.Name == "ingester-0" {
				return err == nil && m.SlotsOwned == s.Slots.Total
			}
		}
		return false
	})
	for range 5 {
		taken := write()
		require.Positive(t, taken, "both had some slots before")
		require.Less(t, taken, nodes)
		require.Positive(t, answered())
	}

	t.Log("the bucket is back")
	unblock()
	waitFor(t, "all is taken", func() bool {
		n := write()
		answered()
		return n == nodes
	})
	require.Zero(t, answered())
}
