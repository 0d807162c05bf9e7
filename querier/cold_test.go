package querier_test

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/rangecache"
	"github.com/varvedb/varve/blocks/store"
	"github.com/varvedb/varve/pkg/tenant"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// roundTrip is the latency of slowBucket. It passes on the fake clock of a synctest bubble, so the duration of a query
// is a count of its dependent rounds of requests.
const roundTrip = 50 * time.Millisecond

type slowBucket struct {
	objstore.BucketReader
	requests atomic.Int64
}

func (b *slowBucket) GetRange(ctx context.Context, name string, off, length int64) (io.ReadCloser, error) {
	b.requests.Add(1)
	time.Sleep(roundTrip)
	return b.BucketReader.GetRange(ctx, name, off, length)
}

func TestColdQueriesTakeFewRounds(t *testing.T) {
	t.Parallel()
	const days, nodes = 12, 1000
	s := newServer(t, nil)
	rng := rand.New(rand.NewPCG(1, 2))
	for d := range int64(days) {
		s.Upload(func(app storage.AppenderV2) {
			for node := range nodes {
				// Random pods and values keep the files larger than a segment of the cache.
				ls := labelSet("__name__", "x", "node", fmt.Sprint("n", node), "team", fmt.Sprint(node%20),
					"pod", fmt.Sprintf("%x%x%x%x", rng.Uint64(), rng.Uint64(), rng.Uint64(), rng.Uint64()))
				// Even nodes have their samples on each half hour, including midnight, and odd nodes 1 ms before.
				for at := int64(node%2) * (hour/2 - 1); at < day; at += hour / 2 {
					mustAppend(t, app, ls, midnight+d*day+at, rng.Float64())
				}
			}
		})
	}
	s.downsampleAll()
	for _, query := range []string{
		`x{node="n7"}`, `sum(x{node="n7"})`, `max_over_time(x{team="3"}[1h])`, `rate(x{team="3",pod=~".+"}[61m])`,
		`irate(x{team="3"}[2h])`, `sum(x)`, `sum by (pod) (x{team=~"1.*"})`, `topk(3, x)`, `sum(avg_over_time(x[1h]))`,
	} {
		synctest.Test(t, func(t *testing.T) {
			bkt := &slowBucket{BucketReader: s.Bucket.Bucket}
			objects, err := rangecache.New(rangecache.Config{Dir: t.TempDir(), Bytes: 1 << 30}, bkt, nil, nil)
			require.NoError(t, err)
			defer objects.Close()
			opts := store.Options{Catalog: catalog.New(s.Bucket), Objects: objects}
			blocks, err := store.Open(queriertest.StoreConfig(), opts)
			require.NoError(t, err)
			defer blocks.Close()
			cfg := querier.DefaultConfig()
			cfg.IngesterRetention = 0 // The bubble's clock is before the data.
			cfg.Tune(1, 0)            // One worker, so that the rounds do not depend on the number of CPUs.
			q, err := querier.New(cfg, querier.Options{Ingesters: &queriertest.Ingester{}, Bucket: blocks})
			require.NoError(t, err)

			ctx := tenant.NewContext(t.Context(), testTenant)
			start := time.Now()
			from, to := time.UnixMilli(midnight+2*hour), time.UnixMilli(midnight+days*day-hour)
			prepared, err := q.Engine().NewRangeQuery(ctx, q.Queryable(), nil, query, from, to, time.Hour)
			require.NoError(t, err)
			defer prepared.Close()
			result, err := prepared.Exec(ctx).Matrix()
			require.NoError(t, err)
			require.NotEmpty(t, result)
			rounds := int(time.Since(start) / roundTrip)
			t.Logf("%s: %d requests in %d rounds", query, bkt.requests.Load(), rounds)
			// The bound is below the number of days, so a query that reads one day after another exceeds it.
			require.LessOrEqual(t, rounds, 10, query)
		})
	}
}
