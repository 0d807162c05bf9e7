package e2e

import (
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"testing"
	"time"

	"github.com/johannesboyne/gofakes3"
	"github.com/johannesboyne/gofakes3/backend/s3mem"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

// onS3 gives the cluster a bucket on an S3 server. around, if it is not nil, wraps what answers.
func (c *cluster) onS3(around func(http.Handler) http.Handler) {
	backend := s3mem.New()
	require.NoError(c.t, backend.CreateBucket("varve"))
	handler := gofakes3.New(backend).Server()
	if around != nil {
		handler = around(handler)
	}
	s3 := httptest.NewUnstartedServer(handler)
	if c.net != nil { // the hosts reach the test at the bridge
		var err error
		s3.Listener, err = net.Listen("tcp", c.net.prefix+".1:0")
		require.NoError(c.t, err)
	}
	s3.Start()
	c.t.Cleanup(s3.Close)
	require.NoError(c.t, os.WriteFile(c.bucket, fmt.Appendf(nil, `
type: S3
config:
  bucket: varve
  endpoint: %s
  access_key: test
  secret_key: testsecret
  insecure: true
  bucket_lookup_type: path
`, s3.Listener.Addr()), 0o600))
}

// The seam between what is at ingesters and what is in the bucket: nothing is missing there, and nothing comes twice, while
// blocks are cut, uploaded and dropped from ingesters' disks, whichever querier is asked.
func TestSeamBetweenIngestersAndBucket(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "--replication-factor=2", "--ingester.out-of-order-time-window=3h")
	c.onS3(nil)
	ingesters := []*node{c.start("ingester-0", "ingester"), c.start("ingester-1", "ingester")}
	distributor := c.start("distributor", "distributor")
	queriers := []*node{c.start("querier-0", "querier"), c.start("querier-1", "distributor,querier")}
	c.settled(2)
	e := remotewrite.NewEncoder(remotewrite.Protocol2)
	begin := time.Now().Add(-20 * time.Hour).Truncate(time.Hour)
	check := func(minutes int) {
		t.Helper()
		for _, q := range queriers {
			got := q.instant(fmt.Sprintf("sum(sum_over_time(seam[%dm]))", minutes), begin.Add(time.Duration(minutes-1)*time.Minute))
			require.Len(t, got, 1)
			require.Equal(t, fmt.Sprintf(`"%d"`, 8*minutes), string(got[0].Value[1]), "%s after %d minutes", q.name, minutes)
		}
	}
	const steps = 18 * 60
	for k := 0; k < steps; k += 60 {
		e.Reset()
		for i := range 8 {
			e.Series(series.FromStrings("__name__", "seam", "cluster", "c", "node", fmt.Sprintf("node-%d", i)))
			for j := k; j < k+60; j++ {
				e.Sample(0, begin.Add(time.Duration(j)*time.Minute).UnixMilli(), 1)
			}
		}
		distributor.takes(remotewrite.Protocol2, e.Snappy())
		check(k + 60)
	}
	waitFor(t, "most blocks are in the bucket only", func() bool {
		check(steps)
		for _, i := range ingesters {
			if metric(t, i.server, "prometheus_tsdb_blocks_loaded") > 3 {
				return false
			}
		}
		return metric(t, queriers[0].server, "varve_bucket_store_blocks_loaded") > 10
	})
}
