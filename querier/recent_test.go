package querier_test

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/require"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/blocks/store"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// recentEnd is the end of the data that fillRecent writes.
const recentEnd = base + 7*hour + hour/2

// fillRecent writes the temperatures of GPUs from an HA pair. Each GPU changes its pod every three hours. The first six
// hours are in local blocks, which it returns the directories of.
func fillRecent(t testing.TB, s *server, gpus int) (dirs []string) {
	db := s.Ingester.DB
	b := labels.NewScratchBuilder(0)
	queriertest.Fill(t, db, func(app storage.AppenderV2) {
		for i := range 2 * gpus {
			var ls labels.Labels
			var ref storage.SeriesRef
			gpu := i / 2
			pod := int64(-1)
			for at := base + int64(i%2)*7000; at < recentEnd; at += 30_000 {
				if next := (at + int64(gpu)*hour/7) / (3 * hour); next != pod {
					b.Reset()
					pairs := []string{
						"DCGM_FI_DRIVER_VERSION", "570.86.15", "Hostname", fmt.Sprintf("gpu-node-%04d", gpu/8),
						"UUID", fmt.Sprintf("GPU-%036d", gpu), "__name__", "DCGM_FI_DEV_GPU_TEMP",
						"cluster", fmt.Sprint("cluster-", gpu/128), "container", "trainer", "device", fmt.Sprint("nvidia", gpu%8),
						"gpu", fmt.Sprint(gpu % 8), "instance", fmt.Sprintf("10.0.0.%d:9400", gpu/8), "job", "dcgm-exporter",
						"modelName", "NVIDIA H100 80GB HBM3", "namespace", "research", "pod", fmt.Sprint("job-", gpu/8, "-", next),
						"prometheus_replica", fmt.Sprint(i % 2),
					}
					for k := 0; k < len(pairs); k += 2 {
						b.Add(pairs[k], pairs[k+1])
					}
					ls = b.Labels()
					ref = 0
					pod = next
				}
				ref, _ = app.Append(ref, ls, 0, at, float64(40+(at/30_000*int64(gpu+1))%23), nil, nil, storage.AppendV2Options{})
			}
		}
	})
	for from := base; from < base+6*hour; from += 2 * hour {
		require.NoError(t, db.CompactHead(rangeHead(db, from, from+2*hour-1)))
	}
	for _, block := range db.Blocks() {
		dirs = append(dirs, block.Dir())
	}
	return dirs
}

// blockCounter records how many local blocks the last request to an ingester covered.
type blockCounter struct {
	*queriertest.Ingester
	blocks *atomic.Int64
}

func (c blockCounter) Scan(ctx context.Context, req source.Request) (source.Selection, error) {
	selection, err := c.Ingester.Scan(ctx, req)
	if err != nil {
		return selection, err
	}
	c.blocks.Store(int64(len(selection.Summary().Blocks)))
	return selection, nil
}

func TestClusterReadsUploadedBlocksOnce(t *testing.T) {
	var blocks atomic.Int64
	s := newServer(t, func(c *querier.Config, opts *querier.Options) {
		opts.Ingesters = blockCounter{opts.Ingesters.(*queriertest.Ingester), &blocks}
		remoteIngester(t, 0, nil)(c, opts)
	})
	dirs := fillRecent(t, s, 4)
	const query = "sum_over_time(DCGM_FI_DEV_GPU_TEMP[8h])"
	want := s.Vector(query, recentEnd)
	require.NotEmpty(t, want)
	require.EqualValues(t, 3, blocks.Load())

	// A remote ingester leaves uploaded blocks to the bucket, so it now serves only the middle one.
	s.UploadDir(dirs[0])
	s.UploadDir(dirs[2])
	require.Equal(t, want, s.Vector(query, recentEnd))
	require.EqualValues(t, 1, blocks.Load())

	require.Equal(t, want, s.Vector(query, recentEnd, "partial_response", "true"))
	require.EqualValues(t, 3, blocks.Load(), "a partial response must not depend on the bucket")
}

// failingSecondListing is a bucket that fails after its first listing.
type failingSecondListing struct {
	querier.Bucket
	listed *atomic.Bool
}

func (b failingSecondListing) Snapshot(ctx context.Context, tenant string) (*store.Snapshot, error) {
	if b.listed.Swap(true) {
		return queriertest.UnavailableBucket{}.Snapshot(ctx, tenant)
	}
	return b.Bucket.Snapshot(ctx, tenant)
}

// Ingesters leave their uploaded blocks to the bucket, so they must be asked again if that fails during the query.
func TestBucketFailsAfterIngestersAreScanned(t *testing.T) {
	s := newServer(t, nil)
	s.UploadDir(fillRecent(t, s, 4)[0])
	const query = "sum_over_time(DCGM_FI_DEV_GPU_TEMP[8h])"
	want := s.Query(query, recentEnd)
	s.Listen(func(c *querier.Config, o *querier.Options) {
		remoteIngester(t, 0, nil)(c, o)
		// A query within the ingesters' retention succeeds without the bucket, with a warning.
		c.IngesterRetention = 24 * time.Hour
		o.Now = func() time.Time { return time.UnixMilli(recentEnd) }
		o.Bucket = failingSecondListing{o.Bucket, &atomic.Bool{}}
		o.Registerer = nil
	})
	got := s.Query(query, recentEnd)
	require.Len(t, got.Warnings, 1, got.Body)
	require.JSONEq(t, string(want.Data), string(got.Data))
}

// Deduplication prefers the HA replica with the shorter scrape interval. Queries skip the second replica if it is known
// not to be faster, which must not hide the hours in which it is. Hours 0-1 are in the bucket, 2-3 in a local block,
// and 4-5 in the head.
func TestFasterReplicaWinsInEveryStore(t *testing.T) {
	s := newServer(t, nil)
	scrape := func(fromHour, toHour int64) func(storage.AppenderV2) {
		return func(app storage.AppenderV2) {
			for h := fromHour; h < toHour; h++ {
				for i := range int64(2 * 7) { // Replica 1 is faster only for the series that is named after the hour.
					ls := labelSet("__name__", "x", "hour", fmt.Sprint(i/2), "prometheus_replica", fmt.Sprint(i%2))
					interval := minute
					if i%2 == 1 && i/2 == h {
						interval /= 2
					}
					for at := base + h*hour + 1000; at < base+(h+1)*hour; at += interval {
						_, err := app.Append(0, ls, 0, at, 1, nil, nil, storage.AppendV2Options{})
						require.NoError(t, err)
					}
				}
			}
		}
	}
	s.Upload(scrape(0, 2))
	queriertest.Fill(t, s.Ingester.DB, scrape(2, 6))
	require.NoError(t, s.Ingester.DB.CompactHead(rangeHead(s.Ingester.DB, base+2*hour, base+4*hour-1)))
	// There is no hour 6, so that series is the control: both replicas have 60 samples in each of the six hours.
	want := map[string]string{`{hour="6"}`: "360"}
	for h := range 6 {
		want[fmt.Sprintf(`{hour="%d"}`, h)] = "420" // Five hours of 60 samples, and one of 120.
	}
	// The second query runs with warm caches.
	for range 2 {
		require.Equal(t, want, s.Vector("count_over_time(x[6h])", base+6*hour))
	}
}

// BenchmarkRecent queries the last hours of 384 GPUs through the HTTP handler.
func BenchmarkRecent(b *testing.B) {
	s := newServer(b, nil)
	for _, dir := range fillRecent(b, s, 384) {
		s.UploadDir(dir)
	}
	const average = "avg(DCGM_FI_DEV_GPU_TEMP)"
	instant := func(query string) string {
		return "/api/v1/query?" + url.Values{"query": {query}, "time": {queriertest.Seconds(recentEnd)}}.Encode()
	}
	for _, mode := range []string{"single", "cluster"} {
		if mode == "cluster" {
			s.Listen(func(c *querier.Config, opts *querier.Options) {
				opts.Registerer = nil
				remoteIngester(b, 0, nil)(c, opts)
			})
		}
		for _, c := range [][2]string{
			{"6h", "/api/v1/query_range?" +
				queriertest.RangeParams(recentEnd-6*hour, recentEnd, "query", average, "step", "60").Encode()},
			{"instant", instant(average)},
			{"selective", instant(`DCGM_FI_DEV_GPU_TEMP{Hostname="gpu-node-0001", gpu="0"} > 0`)},
		} {
			b.Run(mode+"/"+c[0], func(b *testing.B) {
				b.ReportAllocs()
				start := cpuTime(b)
				for b.Loop() {
					w := &discard{header: http.Header{}}
					s.Handler.ServeHTTP(w, httptest.NewRequest(http.MethodGet, c[1], nil))
					require.Equal(b, http.StatusOK, w.code)
				}
				b.ReportMetric(float64((cpuTime(b)-start).Microseconds())/float64(b.N), "cpu-µs/op")
			})
		}
	}
}
