package e2e

import (
	"fmt"
	"net/url"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/remotewrite"
)

// What two ingesters have of two days becomes one, while a querier answers the same all the time; what was merged is
// deleted, also if the compactor is killed on its way: until it is back ingesters may do its work.
func TestCompactorsMergeReplicas(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "--replication-factor=2", "--ingester.out-of-order-time-window=72h", "--compactor.interval=100ms", "--compactor.wait-period=1s",
		"--compactor.deletion-delay=1s", "--query.timeout=5s")
	const (
		step   = 5 * time.Minute
		steps  = 2 * 24 * 12
		series = 20
	)
	begin := time.Now().Add(-steps * step).Truncate(2 * time.Hour)
	c.start("ingester-0", "ingester")
	c.start("ingester-1", "ingester")
	distributor, querier, compactor := c.start("distributor", "distributor"), c.start("querier", "querier"), c.start("compactor", "compactor")
	c.settled(2)
	for from := 0; from < steps; from += 48 {
		distributor.takes(remotewrite.Protocol1, history(series, begin, step, from, from+48))
	}
	bkt, err := bucket.OpenDir(filepath.Join(c.dir, "bucket"))
	require.NoError(t, err)
	parts := func() int {
		all, err := catalog.List(t.Context(), bkt, "anonymous", nil)
		if err != nil { // one was deleted meanwhile
			return 1000
		}
		return len(all)
	}
	merged := func() (n float64) { // since their starts
		for _, name := range []string{"compactor", "ingester-0", "ingester-1"} {
			n += metric(t, c.nodes[name].server, "varve_compactor_blocks_written_total")
		}
		return n
	}
	killed := false
	waitFor(t, "little is left in the bucket", func() bool {
		a := querier.get("/api/v1/query", url.Values{
			"query": {fmt.Sprintf("sum(count_over_time(history[%ds]))", int((steps * step).Seconds()))},
			"time":  {fmt.Sprint(begin.Add((steps - 1) * step).Unix())},
		})
		if a.ErrorType == "timeout" { // what is merged goes sooner if queries have little time, which a slow machine may use up
			return false
		}
		require.Equal(t, "success", a.Status, a.Error)
		require.Empty(t, a.Warnings)
		require.Contains(t, string(a.Data), fmt.Sprintf(`"%d"`, steps*series))
		if !killed && merged() > 0 {
			killed = true
			compactor.kill()
			compactor = c.start("compactor", "compactor")
			compactor.waitReady()
		}
		if !killed || c.nodes["ingester-0"].pending()+c.nodes["ingester-1"].pending() > 0 {
			return false
		}
		// There were 48. Days that are over are one each, others have one for two hours, and two that are not merged yet.
		return parts() <= 20 && metric(t, compactor.server, "varve_compactor_todo_compactions") == 0 && metric(t, compactor.server, "varve_compactor_last_success_timestamp_seconds") > 0
	})
}

// pending is how many blocks of an ingester are not in the bucket.
func (n *node) pending() float64 {
	return metric(n.c.t, n.server, "varve_ingester_blocks_pending_upload")
}
