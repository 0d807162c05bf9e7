package distributor

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"
	"go.opentelemetry.io/collector/pdata/pmetric/pmetricotlp"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/catalog/catalogtest"
	"github.com/varvedb/varve/pkg/outofrange"
	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/pkg/tenant"
)

// deleteMetric publishes a tombstone for the samples of a metric from 20 to 10 ms before testNow.
func (s *testServer) deleteMetric(bkt objstore.Bucket, metric string) *block.Tombstone {
	tomb, err := block.NewTombstone(ms(testNow)-20, ms(testNow)-10, testNow, block.MetricSelector(metric))
	require.NoError(s.t, err)
	require.NoError(s.t, catalogtest.Update(s.t.Context(), bkt, "anonymous", catalog.Delete(tomb)))
	return tomb
}

// writeBefore writes samples of a metric at the given numbers of milliseconds before testNow.
func (s *testServer) writeBefore(p remotewrite.Protocol, metric string, value float64, ages ...int64) response {
	e := remotewrite.NewEncoder(p)
	e.Series(rawLabels("__name__", metric))
	for _, age := range ages {
		e.Sample(0, ms(testNow)-age, value)
	}
	return s.post(p, e.Snappy())
}

func TestWriteIntoDeletedRange(t *testing.T) {
	s := newTestServer(t, nil)
	bkt := objstore.NewInMemBucket()
	s.SetCatalog(catalog.New(bkt))
	x := s.deleteMetric(bkt, "x") // Before the first write, as after a restart.
	for _, p := range []remotewrite.Protocol{remotewrite.Protocol1, remotewrite.Protocol2} {
		resp := s.writeBefore(p, "x", 1, 21, 20, 10, 9) // Both ends of the deleted range, and 1 ms outside each.
		require.Equal(t, http.StatusBadRequest, resp.code)
		require.Contains(t, resp.body, x.ID.String())
		require.Equal(t, http.StatusNoContent, s.writeBefore(p, "y", 1, 15).code)
	}
	require.Equal(t, map[int64]float64{ms(testNow) - 21: 1, ms(testNow) - 9: 1}, s.store.values(`{__name__="x"}`))
	require.EqualValues(t, 4, s.discarded(series.ReasonDeleted)) // Two samples for each protocol.

	otlp := newOTLPBuilder()
	otlp.gauge("x", 1, testNow.Add(-15*time.Millisecond))
	body, err := pmetricotlp.NewExportRequestFromMetrics(otlp.md).MarshalJSON()
	require.NoError(t, err)
	resp := s.send(http.MethodPost, otlpPath, remotewrite.Protocol1, bytes.NewReader(body),
		"Content-Type", typeJSON, "Content-Encoding", "")
	require.Contains(t, resp.body, x.ID.String())

	diverted := s.deleteMetric(bkt, outofrange.MetricName)
	y := s.deleteMetric(bkt, "y")
	require.NoError(t, s.ReloadTombstones(t.Context(), "anonymous"))
	require.Contains(t, s.writeBefore(remotewrite.Protocol1, "y", 1, 15).body, y.ID.String())
	// A utilization of 1e9 is out of range, so the sample is diverted to outofrange.MetricName, whose tombstone applies.
	require.Contains(t, s.writeBefore(remotewrite.Protocol1, "DCGM_FI_DEV_GPU_UTIL", 1e9, 15).body, diverted.ID.String())

	// A distributor that is not notified learns of changes by itself.
	require.NoError(t, catalogtest.Update(t.Context(), bkt, "anonymous", catalog.Undo(y.ID.String())))
	// After two intervals the tenant counts as idle, so its write waits for the listing.
	s.advance(2 * tombstoneRefreshInterval)
	require.Equal(t, http.StatusNoContent, s.writeBefore(remotewrite.Protocol1, "y", 1, 15).code)

	// A damaged catalog changes nothing.
	next := catalog.CommitName("anonymous", s.catalog.Known("anonymous").Number+1)
	require.NoError(t, bkt.Upload(t.Context(), next, strings.NewReader("corrupt")))
	require.ErrorIs(t, s.ReloadTombstones(t.Context(), "anonymous"), catalog.ErrDamaged)
	require.Equal(t, http.StatusNoContent, s.writeBefore(remotewrite.Protocol1, "y", 1, 15).code)
	require.Contains(t, s.writeBefore(remotewrite.Protocol1, "x", 1, 15).body, x.ID.String())
}

func TestRelabelingReloadKeepsTombstones(t *testing.T) {
	var current tenant.Limits
	s := newTestServer(t, func(c *Config) { c.Limits = func(string) *tenant.Limits { return &current } })
	before := s.tenants.get("a", testNow)
	current.Relabeling.Key = "changed"
	after := s.tenants.get("a", testNow)
	require.NotSame(t, before, after)
	require.Same(t, before.tombstones, after.tombstones)
}

type unavailableBucket struct{ objstore.Bucket }

func (unavailableBucket) Iter(context.Context, string, func(string) error, ...objstore.IterOption) error {
	return errors.New("bucket is down")
}

func (unavailableBucket) Upload(context.Context, string, io.Reader, ...objstore.ObjectUploadOption) error {
	return errors.New("bucket is down")
}

func TestTombstonesSurviveARestartWithoutTheBucket(t *testing.T) {
	dir := t.TempDir()
	bkt := objstore.NewInMemBucket()
	start := func(bkt objstore.Bucket) *testServer {
		s := newTestServer(t, nil)
		cat := catalog.New(bkt)
		cat.Dir = dir // Keeps a local copy of the catalog across restarts.
		s.SetCatalog(cat)
		return s
	}
	s := start(bkt)
	x := s.deleteMetric(bkt, "x")
	require.NoError(t, s.ReloadTombstones(t.Context(), "anonymous"))

	s = start(unavailableBucket{bkt})
	require.Contains(t, s.writeBefore(remotewrite.Protocol1, "x", 1, 15).body, x.ID.String())
	require.Equal(t, http.StatusNoContent, s.writeBefore(remotewrite.Protocol1, "y", 1, 15).code)
}

type slowBucket struct {
	objstore.Bucket
	release chan struct{}
}

func (b slowBucket) Iter(ctx context.Context, dir string, f func(string) error, o ...objstore.IterOption) error {
	<-b.release
	return b.Bucket.Iter(ctx, dir, f, o...)
}

// Only samples from before the distributor started, which is at testNow, can be covered by a deletion that it has not
// been told of. They get 503 while the listing hangs, and newer ones are accepted.
func TestOldSamplesWaitForTheFirstListing(t *testing.T) {
	s := newTestServer(t, nil)
	bkt := slowBucket{objstore.NewInMemBucket(), make(chan struct{})}
	s.SetCatalog(catalog.New(bkt))
	s.deleteMetric(bkt.Bucket, "x")
	require.Equal(t, http.StatusServiceUnavailable, s.writeBefore(remotewrite.Protocol1, "x", 1, 15).code)
	require.Equal(t, http.StatusNoContent, s.writeBefore(remotewrite.Protocol1, "x", 1, 0).code)
	close(bkt.release)
	require.NoError(t, s.ReloadTombstones(t.Context(), "anonymous"))
	require.Equal(t, http.StatusBadRequest, s.writeBefore(remotewrite.Protocol1, "x", 1, 15).code)
}

func TestWritesContinueIfTheBucketHangsAfterStartup(t *testing.T) {
	s := newTestServer(t, nil)
	bkt := objstore.NewInMemBucket()
	s.SetCatalog(catalog.New(bkt))
	x := s.deleteMetric(bkt, "x")
	require.Error(t, s.Ready())
	s.LoadTombstones(t.Context())
	require.NoError(t, s.Ready())

	hanging := slowBucket{bkt, make(chan struct{})}
	defer close(hanging.release)
	s.catalog.Bucket = hanging
	require.Equal(t, http.StatusNoContent, s.writeBefore(remotewrite.Protocol1, "y", 1, 15).code)
	require.Contains(t, s.writeBefore(remotewrite.Protocol1, "x", 1, 15).body, x.ID.String())
}

// The deletion of a tenant may have been undone while the catalog is unreadable, so senders must keep their samples.
func TestUnconfirmedTenantDeletionIsRetryable(t *testing.T) {
	for _, c := range []struct {
		name    string
		damaged bool
		want    int
	}{
		{name: "readable catalog", want: http.StatusBadRequest},
		{name: "damaged catalog", damaged: true, want: http.StatusServiceUnavailable},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newTestServer(t, nil)
			bkt := objstore.NewInMemBucket()
			s.SetCatalog(catalog.New(bkt))
			_, err := s.catalog.DeleteTenant(t.Context(), "anonymous")
			require.NoError(t, err)
			if c.damaged {
				next := catalog.CommitName("anonymous", s.catalog.Known("anonymous").Number+1)
				require.NoError(t, bkt.Upload(t.Context(), next, strings.NewReader("corrupt")))
			}
			for range 2 { // The second write shares the read of the first.
				require.Equal(t, c.want, s.writeBefore(remotewrite.Protocol1, "x", 1, 1).code)
			}
		})
	}
}
