package querier_test

import (
	"bytes"
	"context"
	"errors"
	"io"
	"math/rand/v2"
	"net/url"
	"sync"
	"testing"

	"github.com/prometheus/prometheus/storage"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/rangecache"
	"github.com/varvedb/varve/blocks/store"
	"github.com/varvedb/varve/querier"
	"github.com/varvedb/varve/querier/internal/queriertest"
)

// flakyBucket fails, truncates or corrupts one in ten range reads.
type flakyBucket struct {
	objstore.BucketReader
	mu     sync.Mutex // guards rng and faults
	rng    *rand.Rand
	faults int
}

func (b *flakyBucket) GetRange(ctx context.Context, name string, off, length int64) (io.ReadCloser, error) {
	r, err := b.BucketReader.GetRange(ctx, name, off, length)
	if err != nil {
		return nil, err
	}
	defer r.Close()
	body, err := io.ReadAll(r)
	if err != nil || len(body) == 0 {
		return nil, err
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	fault := b.rng.IntN(40)
	if fault < 4 {
		b.faults++
	}
	switch fault {
	case 0:
		return nil, errors.New("503 Slow Down")
	case 1:
		body = body[:b.rng.IntN(len(body))]
	case 2, 3:
		body[b.rng.IntN(len(body))] ^= 1 << b.rng.IntN(8)
	}
	return io.NopCloser(bytes.NewReader(body)), nil
}

// With a flaky bucket, a query must either return the correct result or fail with an error that a retry resolves.
func TestFlakyBucket(t *testing.T) {
	seed := testSeed(t)
	data := fleetData()
	s := newServer(t, nil)
	for part := range int64(2) {
		dir := s.Upload(func(app storage.AppenderV2) { appendFleet(t, app, data, part*2*hour, (part+1)*2*hour) })
		s.writeBlock(base+part*2*hour, base+(part+1)*2*hour, dir)
	}
	queries := []url.Values{}
	for _, text := range []string{
		"sum by (cluster) (rate(DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION[10m]))", "DCGM_FI_DEV_GPU_TEMP", `{cluster="a"}`,
		"timestamp(DCGM_FI_DEV_POWER_USAGE)", "rate(native_int[10m])",
	} {
		queries = append(queries, queriertest.RangeParams(base, base+4*hour-1, "query", text, "step", "600"))
	}
	var want []string
	for _, q := range queries {
		want = append(want, s.Get("/api/v1/query_range", q).Body)
	}
	for round := range size(2, 30) {
		bkt := &flakyBucket{BucketReader: s.Bucket.Bucket, rng: rand.New(rand.NewPCG(seed, uint64(round)))}
		objects, err := rangecache.New(rangecache.Config{Dir: t.TempDir(), Bytes: 10 << 20}, bkt, nil, nil)
		if err != nil {
			t.Fatal(err)
		}
		store, err := store.Open(queriertest.StoreConfig(), store.Options{Catalog: catalog.New(s.Bucket), Objects: objects})
		if err != nil {
			t.Fatal(err)
		}
		s.Listen(func(_ *querier.Config, o *querier.Options) {
			o.Bucket = store
			o.Registerer = nil // The first querier has already registered the same metrics.
		})
		for i, q := range queries {
			tries := 1
			for ; tries <= 10; tries++ {
				resp := s.Get("/api/v1/query_range", q)
				if resp.Code == 200 && resp.Body != want[i] {
					t.Fatalf("VARVE_SEED=%d, round %d: %s: got\n%.500s\nwant\n%.500s",
						seed, round, q, resp.Body, want[i])
				}
				if resp.Code == 200 {
					break
				}
			}
			if tries > 10 {
				t.Errorf("VARVE_SEED=%d, round %d: %s still fails after %d faults: %s",
					seed, round, q, bkt.faults, s.Get("/api/v1/query_range", q).Body)
			}
		}
		if err := errors.Join(store.Close(), objects.Close()); err != nil {
			t.Error(err)
		}
	}
}
