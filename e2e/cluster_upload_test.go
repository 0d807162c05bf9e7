package e2e

import (
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/bucket/blocktest"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// useS3 backs the cluster with a blocktest.S3Handler. If middleware is not nil, it wraps the server's handler.
func (c *cluster) useS3(middleware func(http.Handler) http.Handler) {
	handler, name := blocktest.S3Handler(c.t)
	if middleware != nil {
		handler = middleware(handler)
	}
	s3 := httptest.NewUnstartedServer(handler)
	if c.net != nil { // Hosts in namespaces reach the test process at the bridge address.
		var err error
		s3.Listener, err = net.Listen("tcp", c.net.prefix+".1:0")
		require.NoError(c.t, err)
	}
	s3.Start()
	c.t.Cleanup(s3.Close)
	require.NoError(c.t, os.WriteFile(c.bucketConfig, fmt.Appendf(nil, `
type: S3
config:
  bucket: %s
  endpoint: %s
  access_key: test
  secret_key: testsecret
  insecure: true
  bucket_lookup_type: path
`, name, s3.Listener.Addr()), 0o600))
}

// While blocks are cut, uploaded and removed from the ingesters' disks, every querier must return each sample exactly
// once.
func TestClusterQueriesDuringUploads(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	c := newCluster(t, "--replication-factor=2", "--ingester.out-of-order-time-window=3h")
	c.useS3(nil)
	ingesters := []*node{c.start("ingester-0", "ingester"), c.start("ingester-1", "ingester")}
	distributor := c.start("distributor", "distributor")
	queriers := []*node{c.start("querier-0", "querier"), c.start("querier-1", "distributor,querier")}
	c.waitSettled(2)
	e := remotewrite.NewEncoder(remotewrite.Protocol2)
	start := time.Now().Add(-20 * time.Hour).Truncate(time.Hour)
	check := func(minutes int) {
		t.Helper()
		for _, q := range queriers {
			at := start.Add(time.Duration(minutes-1) * time.Minute)
			got := q.instant(fmt.Sprintf("sum(sum_over_time(m[%dm]))", minutes), at)
			require.Len(t, got, 1)
			want := fmt.Sprintf(`"%d"`, 8*minutes)
			require.Equal(t, want, string(got[0].Value[1]), "%s after %d minutes", q.name, minutes)
		}
	}
	const steps = 18 * 60
	for k := 0; k < steps; k += 60 {
		e.Reset()
		for i := range 8 {
			e.Series(series.FromStrings("__name__", "m", "cluster", "c", "node", fmt.Sprintf("node-%d", i)))
			for j := k; j < k+60; j++ {
				e.Sample(0, start.Add(time.Duration(j)*time.Minute).UnixMilli(), 1)
			}
		}
		distributor.writeWithRetry(remotewrite.Protocol2, e.Snappy())
		check(k + 60)
	}
	// The 18 hours make about nine blocks of two hours on each ingester. The default local retention of 6h keeps three,
	// and both ingesters upload their own.
	waitFor(t, "most blocks are in the bucket only", func() bool {
		check(steps)
		for _, i := range ingesters {
			if metricValue(t, i.server, "varve_ingester_local_blocks") > 3 {
				return false
			}
		}
		return metricValue(t, queriers[0].server, "varve_bucket_store_blocks_loaded") > 10
	})
}
