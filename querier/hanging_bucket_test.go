package querier_test

import (
	"context"
	"net/http"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/blocks/store"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// remoteIngesters leave uploaded blocks to the bucket, and serve none, like a quorum.Store.
type remoteIngesters struct{ source.Recent }

func (r remoteIngesters) Scan(ctx context.Context, req source.Request) (source.Selection, error) {
	req.SkipUploaded = true
	sel, err := r.Recent.Scan(ctx, req)
	if list, ok := sel.(*source.List); ok {
		list.Info.Blocks = nil
	}
	return sel, err
}

// The block list is valid, but the blocks in it cannot be read.
func TestRecentQueriesAvoidHangingBucket(t *testing.T) {
	t.Parallel()
	s := newServer(t, nil)
	queriertest.Fill(t, s.Ingester.DB, func(app storage.AppenderV2) {
		mustAppend(t, app, labelSet("__name__", "x", "gpu", "0"), midnight+hour, 1)
	})
	require.NoError(t, s.Ingester.DB.CompactHead(rangeHead(s.Ingester.DB, midnight, midnight+2*hour)))
	s.UploadDir(s.Ingester.DB.Blocks()[0].Dir())

	for _, c := range []struct {
		name      string
		ingesters source.Recent
		now       int64
		code      int
		warnings  int
	}{
		{name: "single process", ingesters: s.Ingester, now: midnight + 3*hour, code: http.StatusOK},
		{name: "cluster", ingesters: remoteIngesters{s.Ingester}, now: midnight + 3*hour, code: http.StatusOK, warnings: 1},
		{
			name: "beyond the retention of a cluster's ingesters", ingesters: remoteIngesters{s.Ingester},
			now: midnight + 20*hour, code: http.StatusServiceUnavailable,
		},
	} {
		for _, path := range []string{"query_range", "series", "labels", "label/gpu/values"} {
			t.Run(c.name+"/"+path, func(t *testing.T) {
				params := queriertest.RangeParams(midnight, midnight+2*hour, "query", "x", "match[]", "x", "step", "1h")
				var noticed atomic.Bool // The request is the first to meet the outage.
				objects := downObjects{&s.Objects, func(context.Context) error {
					noticed.Store(true)
					return bucket.ErrHanging
				}}
				opts := store.Options{Catalog: catalog.New(s.Bucket), Objects: objects}
				blocks, err := store.Open(queriertest.StoreConfig(), opts)
				require.NoError(t, err)
				defer blocks.Close()
				s.Listen(func(cfg *querier.Config, o *querier.Options) {
					cfg.IngesterRetention = 6 * time.Hour
					o.Ingesters = c.ingesters
					o.Bucket = blocks
					o.BucketHangs = noticed.Load
					o.Now = func() time.Time { return time.UnixMilli(c.now) }
					o.Registerer = nil
				})

				resp := s.Get("/api/v1/"+path, params)
				require.Equal(t, c.code, resp.Code, resp.Body)
				require.Len(t, resp.Warnings, c.warnings)
				if c.code == http.StatusOK {
					require.Regexp(t, `"gpu"|"0"`, string(resp.Data))
				}
			})
		}
	}
}
