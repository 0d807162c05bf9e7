package e2e

import (
	"fmt"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore/providers/filesystem"

	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// waitWatermarks waits until the watermarks of all three ingesters are later than upTo. An ingester's watermark is the
// time before which all of its samples are in the bucket.
func (c *cluster) waitWatermarks(upTo time.Time) {
	c.t.Helper()
	config, err := os.ReadFile(c.bucketConfig)
	require.NoError(c.t, err)
	bkt, err := bucket.Open(c.t.Context(), config)
	require.NoError(c.t, err)
	defer bkt.Close()
	for i := range 3 {
		name := fmt.Sprintf("ingester-%d", i)
		waitFor(c.t, name+" has advanced its watermark", func() bool {
			e, err := registry.Read(c.t.Context(), bkt, name)
			require.NoError(c.t, err)
			return e != nil && e.EffectiveWatermark() > upTo.UnixMilli()
		})
	}
}

// Queries that end before the ingesters' watermarks succeed with two of three ingesters down, even on a querier that
// has never seen them. Queries for samples that may not be in the bucket must fail. That includes a sample that is
// written late, with a timestamp below the watermarks at that time.
func TestClusterQueriesBelowWatermarkWithoutQuorum(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	// An idle head is uploaded at once, which lets the watermarks advance.
	c := newCluster(t, "--ingester.idle-timeout=1s")
	distributor, querier := c.startDefault()
	old := newLedger(t, 40)
	recent := newLedger(t, 40)
	// A watermark trails the present by at least the local retention plus ingester.WatermarkMargin, 8h by default. It
	// can therefore pass old, but not recent, which starts 30 minutes ago, even when both have been uploaded.
	old.start = old.start.Add(-30 * time.Hour)
	for _, l := range []*ledger{old, recent} {
		for range 3 {
			// Writes may fail while the head is being compacted.
			waitFor(t, "the write succeeds", func() bool { return l.write(distributor) == 204 })
		}
	}
	c.waitWatermarks(old.at(old.next + 2)) // old.check queries up to step next+1.
	require.NoError(t, old.check(querier))
	require.NoError(t, recent.check(querier))

	one := c.nodes["ingester-1"]
	two := c.nodes["ingester-2"]
	namesBoth := func(text string) bool {
		return strings.Contains(text, "ingester-1 (") && strings.Contains(text, "ingester-2 (")
	}
	one.kill()
	two.kill()
	for _, q := range []*node{querier, c.start("querier-2", "querier")} {
		q.waitStatus("has read the registry", func(s clusterStatus) bool { return s.NotReady == "" })
		waitFor(t, q.name+" serves the old range", func() bool { return old.check(q) == nil })
		waitFor(t, q.name+" names both ingesters for the recent range", func() bool {
			err := recent.check(q)
			return err != nil && namesBoth(err.Error())
		})
		require.NoError(t, old.check(q))
	}

	// An ingester lowers its published watermark before it stores an older sample (watermark.lowerTo), so the old range
	// will need these two again.
	t.Log("writing an equally old sample for a new tenant to only two ingesters")
	c.args = nil // Restart without --ingester.idle-timeout, so that the sample is not uploaded.
	c.start(one.name, one.role)
	c.start(two.name, two.role)
	c.waitSettled(3)
	c.nodes["ingester-0"].kill()
	encoder := remotewrite.NewEncoder(remotewrite.Protocol2)
	encoder.Series(series.FromStrings("__name__", "late"))
	encoder.Sample(0, old.start.UnixMilli(), 1)
	waitFor(t, "the write succeeds", func() bool {
		code, _ := distributor.withTenant("new").post(remotewrite.Protocol2, encoder.Snappy())
		return code == 204
	})
	c.start("ingester-0", "ingester")
	c.waitSettled(3)
	at := url.Values{"query": {"late"}, "time": {fmt.Sprint(old.start.Unix())}}
	resp := querier.withTenant("new").get("/api/v1/query", at)
	require.Equal(t, "success", resp.Status, resp.Error)
	require.Contains(t, string(resp.Data), `"late"`)
	one.kill()
	two.kill()
	resp = querier.withTenant("new").get("/api/v1/query", at)
	require.Equal(t, "error", resp.Status, "no available ingester has the sample")
	require.True(t, namesBoth(resp.Error), resp.Error)
}

// Two new ingesters that die without a sample affect no query, although their registry entries list every slot.
func TestClusterNewIngestersDie(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	c := newCluster(t)
	distributor, querier := c.startDefault()
	l := newLedger(t, 40)
	require.Equal(t, 204, l.write(distributor))
	bkt, err := filesystem.NewBucket(filepath.Join(c.dir, "bucket"))
	require.NoError(t, err)
	isListed := func(name string) bool {
		s, err := querier.status()
		require.NoError(t, err)
		for _, m := range s.Members {
			if m.Name == name {
				return m.Error != "" // The querier counts it as a replica that is down.
			}
		}
		return false
	}

	for _, tc := range []struct {
		name  string
		await func(*node)
	}{
		{name: "joining", await: func(n *node) {
			waitFor(t, n.name+" has registered", func() bool {
				e, err := registry.Read(t.Context(), bkt, n.name)
				return err == nil && e != nil
			})
		}},
		{name: "ready", await: func(n *node) { n.waitReady() }},
	} {
		t.Log("killing two ingesters that are", tc.name)
		added := []*node{c.start(tc.name+"-0", "ingester"), c.start(tc.name+"-1", "ingester")}
		for _, n := range added {
			tc.await(n)
			n.kill()
		}
		for _, n := range added {
			waitFor(t, n.name+" is unreachable", func() bool { return isListed(n.name) })
		}
		require.NoError(t, l.check(querier))
		for _, n := range added {
			require.Equal(t, http.StatusOK, postStatus(querier.url+"/cluster/forget?name="+n.name))
			waitFor(t, n.name+" is forgotten", func() bool { return !isListed(n.name) })
		}
		require.NoError(t, l.check(querier)) // It also checks that there is no warning.
	}

	t.Log("killing two new ingesters that have samples")
	added := []*node{c.start("used-0", "ingester"), c.start("used-1", "ingester")}
	c.waitSettled(5)
	waitFor(t, "the write succeeds", func() bool { return l.write(distributor) == 204 })
	for _, n := range added {
		n.waitStatus("has samples", func(s clusterStatus) bool {
			for _, m := range s.Members {
				if m.Name == n.name {
					return m.SlotsHeld > 0
				}
			}
			return false
		})
	}
	for _, n := range added {
		n.kill()
	}
	require.ErrorContains(t, l.check(querier), "no read quorum")
}
