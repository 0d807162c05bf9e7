package e2e

import (
	"fmt"
	"net/url"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/cluster/registry"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// floors waits until the registry says of all three ingesters that what they have of a time, and of before it, is in the bucket.
func (c *cluster) floors(upTo time.Time) {
	c.t.Helper()
	document, err := os.ReadFile(c.bucket)
	require.NoError(c.t, err)
	bkt, err := bucket.Open(c.t.Context(), document)
	require.NoError(c.t, err)
	defer bkt.Close()
	for i := range 3 {
		name := fmt.Sprintf("ingester-%d", i)
		waitFor(c.t, name+" has promised a floor", func() bool {
			e, err := registry.Read(c.t.Context(), bkt, name)
			require.NoError(c.t, err)
			return e != nil && e.InBucketBefore() > upTo.UnixMilli()
		})
	}
}

// What is long past is answered though two of three ingesters are gone, as the bucket has it, also by a querier that never knew them. What the bucket may
// not have is an error, however old it is.
func TestClusterAnswersForLongAgoWithoutIngesters(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "--ingester.idle-timeout=1s")
	distributor, querier := c.usual()
	old, recent := newLedger(t, 40), newLedger(t, 40)
	old.begin = old.begin.Add(-30 * time.Hour)
	for _, h := range []*ledger{old, recent} {
		for range 3 {
			waitFor(t, "a write is taken", func() bool { return h.write(distributor) == 204 }) // not while a head is cut
		}
	}
	c.floors(old.at(old.next + 2))
	require.NoError(t, old.check(querier))
	require.NoError(t, recent.check(querier))

	one, two := c.nodes["ingester-1"], c.nodes["ingester-2"]
	namesBoth := func(text string) bool {
		return strings.Contains(text, "ingester-1 (") && strings.Contains(text, "ingester-2 (")
	}
	one.kill()
	two.kill()
	for _, q := range []*node{querier, c.start("querier-2", "querier")} {
		waitFor(t, q.name+" knows the registry", func() bool { s, err := q.status(); return err == nil && s.NotReady == "" })
		waitFor(t, q.name+" answers for what is long past", func() bool { return old.check(q) == nil })
		waitFor(t, q.name+" says who is missing for the rest", func() bool { err := recent.check(q); return err != nil && namesBoth(err.Error()) })
		require.NoError(t, old.check(q))
	}

	t.Log("something as old comes to a new tenant, and only to the two")
	c.args = nil // it stays in their heads
	c.start(one.name, one.role)
	c.start(two.name, two.role)
	c.settled(3)
	c.nodes["ingester-0"].kill()
	encoder := remotewrite.NewEncoder(remotewrite.Protocol2)
	encoder.Series(series.FromStrings("__name__", "late"))
	encoder.Sample(0, old.begin.UnixMilli(), 1)
	waitFor(t, "it is taken", func() bool {
		code, _ := distributor.as("new").post(remotewrite.Protocol2, encoder.Snappy())
		return code == 204
	})
	c.start("ingester-0", "ingester")
	c.settled(3)
	at := url.Values{"query": {"late"}, "time": {fmt.Sprint(old.begin.Unix())}}
	a := querier.as("new").get("/api/v1/query", at)
	require.Equal(t, "success", a.Status, a.Error)
	require.Contains(t, string(a.Data), `"late"`)
	one.kill()
	two.kill()
	a = querier.as("new").get("/api/v1/query", at)
	require.Equal(t, "error", a.Status, "nobody else has it")
	require.True(t, namesBoth(a.Error), a.Error)
}
