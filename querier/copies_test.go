package querier_test

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"testing"
	"time"

	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/store"
	"github.com/varvedb/varve/compactor"
	"github.com/varvedb/varve/pkg/series"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// downObjects fails each read with the error of fail.
type downObjects struct {
	scan.ObjectReader
	fail func(context.Context) error
}

func (o downObjects) At(ctx context.Context, _ string, _ int64) io.ReaderAt {
	return failingReader(func() error { return o.fail(ctx) })
}

type failingReader func() error

func (f failingReader) ReadAt([]byte, int64) (int, error) { return 0, f() }

// Queries prefer today's copies to the ingester's blocks, but must not come to depend on the bucket for that.
// Copies are the disposable blocks that the compactor writes for the two-hour ranges of a day that has not ended.
func TestTodaySurvivesBucketOutage(t *testing.T) {
	t.Parallel()
	s := newServer(t, nil)
	db := s.Ingester.DB
	for from := midnight; from < midnight+4*hour; from += 2 * hour {
		queriertest.Fill(t, db, func(app storage.AppenderV2) {
			for at := from + second; at < from+2*hour; at += minute {
				for i := range 200 { // A query of only a few series would read the ingester anyway.
					ls := labelSet("__name__", "x", "gpu", fmt.Sprint(i/2), "prometheus_replica", fmt.Sprint(i%2))
					mustAppend(t, app, ls, at, float64(at))
				}
			}
		})
		require.NoError(t, db.CompactHead(rangeHead(db, from, from+2*hour)))
	}
	for _, b := range db.Blocks() {
		s.UploadDir(b.Dir())
	}
	// At noon, the query starts more than six hours ago (see unsettledRange), so it prefers the bucket.
	now := func() time.Time { return time.UnixMilli(midnight + 12*hour) }
	cfg := compactor.DefaultConfig(2 * time.Hour)
	cfg.Dir = t.TempDir()
	cfg.MinFreeDisk = 1
	// Ranges this small get copies only if they are sharded.
	cfg.MinShards = 2
	replicaLabels := func(string) []string { return querier.DefaultConfig().ReplicaLabels }
	c, err := compactor.New(cfg, compactor.Options{Bucket: s.Bucket, Now: now, ReplicaLabels: replicaLabels})
	require.NoError(t, err)
	require.False(t, c.RunOnce(t.Context())) // No work is left.

	query := func(t *testing.T, objects scan.ObjectReader, path string) string {
		blocks, err := store.Open(queriertest.StoreConfig(), store.Options{Catalog: catalog.New(s.Bucket), Objects: objects})
		require.NoError(t, err)
		defer blocks.Close()
		require.NoError(t, blocks.Sync(t.Context(), testTenant))
		s.Listen(func(c *querier.Config, o *querier.Options) {
			c.IngesterRetention = 24 * time.Hour
			if _, isDown := objects.(downObjects); isDown {
				// Give up on a hanging bucket after 120 ms of the two-minute timeout.
				c.BucketTimeoutRatio = 0.001
			}
			o.Bucket = blocks
			o.Now = now
			o.Registerer = nil
		})
		resp := s.Get(path, queriertest.RangeParams(midnight+hour, midnight+3*hour, "query", "sum(x)", "step", "30m"))
		require.Equal(t, http.StatusOK, resp.Code, resp.Body)
		return resp.Body
	}
	// With a healthy bucket, the plan must use the compactor's projections, or the outages below would test nothing.
	require.Contains(t, query(t, &s.Objects, "/api/v1/explain"), projectedRead(hour, 3*hour))
	want := query(t, &s.Objects, "/api/v1/query_range")

	for _, c := range []struct {
		name string
		fail func(context.Context) error
	}{
		{"the bucket fails", func(context.Context) error { return series.Errorf(series.Unavailable, "503") }},
		{"all files are corrupt", func(context.Context) error { return series.Errorf(series.Corrupt, "bad checksum") }},
		{"the bucket hangs", func(ctx context.Context) error {
			<-ctx.Done()
			return ctx.Err()
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			require.JSONEq(t, want, query(t, downObjects{&s.Objects, c.fail}, "/api/v1/query_range"))
		})
	}
}
