package e2e

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// A distributor whose clock is 15 minutes behind sees current samples as too far in the future. It must return a
// retryable error: senders would drop the samples on a 4xx, although other distributors can accept them.
func TestClusterClockSkew(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "--replication-factor=1")
	c.start("ingester", "ingester")
	distributor := c.start("distributor", "distributor")
	querier := c.start("querier", "querier")
	c.waitSettled(1)
	skewed := c.start("skewed", "distributor", "--clock-skew=-15m")
	now := time.Now()
	e := remotewrite.NewEncoder(remotewrite.Protocol2)
	e.Series(series.FromStrings("__name__", "now"))
	e.Sample(0, now.UnixMilli(), 1)
	skewed.waitStatus("detects its clock skew", func(s clusterStatus) bool {
		return s.NotReady == "local clock is 15m0s behind the cluster median"
	})
	code, message := skewed.post(remotewrite.Protocol2, e.Snappy())
	require.Equal(t, 503, code, message)
	require.Regexp(t, `local clock is (14m5\ds|15m\ds) behind`, message) // Each probe measures it again, with its delay.
	code, message = distributor.post(remotewrite.Protocol2, e.Snappy())
	require.Equal(t, 204, code, message)
	require.Len(t, querier.instant("now", now), 1)
}

// A member whose clock is ahead would find no samples for its alerts, and would delete samples that have yet to come.
func TestClusterClockAhead(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "--replication-factor=1", "--web.enable-admin-api", "--rules.poll-interval=200ms")
	c.start("ingester", "ingester")
	healthy := c.start("healthy", "querier,ruler")
	c.waitSettled(1)
	skewed := c.start("skewed", "querier,ruler", "--clock-skew=8h")
	skewed.waitNotReady("ahead of the cluster median")
	skewed.requirePost(503, "/api/v1/admin/tsdb/delete_series?match[]=x", "")
	// With this many groups, the skewed ruler would almost certainly own some if it took part.
	const groups = 16
	for i := range groups {
		group := fmt.Sprintf("{name: g%d, interval: 10s, rules: [{record: r%[1]d, expr: vector(1)}]}", i)
		healthy.requirePost(202, "/config/v1/rules/team", group)
	}
	waitFor(t, "all groups record", func() bool { return len(healthy.instant(`{__name__=~"r.+"}`, time.Now())) == groups })
}
