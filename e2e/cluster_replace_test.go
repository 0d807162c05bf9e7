package e2e

import (
	"fmt"
	"net/http"
	"net/url"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
)

// Three days of samples come in, and all ingesters are replaced, one after the other, while nobody compacts: live samples
// are taken all the time, and no answer lacks anything.
func TestClusterOfNewIngestersWithoutACompactor(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "--ingester.out-of-order-time-window=96h", "--compactor.interval=1000h")
	distributor, querier := c.usual()
	const (
		step   = 10 * time.Minute
		steps  = 3 * 24 * 6
		series = 20
	)
	begin := time.Now().Add(-steps * step).Truncate(time.Hour)
	for from := 0; from < steps; from += 72 {
		distributor.takes(remotewrite.Protocol1, history(series, begin, step, from, from+72))
	}
	live := newLedger(t, 10)
	check := func(when string) {
		t.Helper()
		a := querier.get("/api/v1/query", url.Values{
			"query": {fmt.Sprintf("sum(count_over_time(history[%ds]))", int((steps * step).Seconds()))},
			"time":  {fmt.Sprint(begin.Add((steps - 1) * step).Unix())},
		})
		require.Equal(t, "success", a.Status, "%s: %s", when, a.Error)
		require.Empty(t, a.Warnings, when)
		require.Contains(t, string(a.Data), fmt.Sprintf(`"%d"`, steps*series), when)
		require.Equal(t, 204, live.write(distributor), when)
		require.NoError(t, live.check(querier), when)
	}
	check("at first")
	for i := range 3 {
		c.start(fmt.Sprintf("ingester-%d", 3+i), "ingester")
		c.settled(4)
		check("with another ingester")
		leaver := c.nodes[fmt.Sprintf("ingester-%d", i)]
		require.Equal(t, http.StatusAccepted, postCode(leaver.url+"/cluster/leave"))
		for left := false; !left; {
			select {
			case <-leaver.done:
				left = true
			case <-time.After(500 * time.Millisecond):
			}
			check("while one leaves")
		}
		require.Equal(t, 0, leaver.cmd.ProcessState.ExitCode(), leaver.log)
		c.settled(3)
		check("after it has left")
	}
	require.Zero(t, metric(t, c.nodes["ingester-5"].server, "varve_compactor_blocks_written_total"))
}
