package main

import (
	"context"
	"fmt"
	"io"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/build/buildtest"
	"github.com/varvedb/varve/blocks/catalog"
	"github.com/varvedb/varve/blocks/store"
	"github.com/varvedb/varve/compactor"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/bucket/blocktest"
)

type countingBucket struct {
	objstore.Bucket
	lists, gets atomic.Int64
}

func (b *countingBucket) Iter(ctx context.Context, dir string, f func(string) error, o ...objstore.IterOption) error {
	return b.IterWithAttributes(ctx, dir, func(a objstore.IterObjectAttributes) error { return f(a.Name) }, o...)
}

func (b *countingBucket) IterWithAttributes(
	ctx context.Context, dir string, f func(objstore.IterObjectAttributes) error, o ...objstore.IterOption,
) error {
	if dir != block.RootPrefix+"/" { // The list of tenants is not a cost per tenant.
		b.lists.Add(1)
	}
	return b.Bucket.IterWithAttributes(ctx, dir, f, o...)
}

func (b *countingBucket) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	b.gets.Add(1)
	return b.Bucket.Get(ctx, name)
}

// TestIdleRequests runs each role's polling of one unchanging tenant for two simulated days. With -v, it prints the
// figures in docs/guides/sizing.md.
func TestIdleRequests(t *testing.T) {
	const hours = 48
	// Ceilings in requests per hour: what listing the blocks and tombstones would take without a catalog. They are not
	// derived from the present code, whose figures are in docs/guides/sizing.md. With bucket.CacheListings, a poll is
	// one GET of a change marker, and an unchanged directory is listed only once an hour.
	budgets := map[string]struct{ lists, gets float64 }{
		"querier":     {5, 61},
		"distributor": {2, 120},
		"compactor":   {6.7, 17},
	}
	mem := objstore.NewInMemBucket()
	buildtest.Upload(t, mem, "a", blocktest.Write(t, func(app storage.AppenderV2) {
		_, err := app.Append(0, labels.FromStrings("__name__", "x"), 0, time.Now().UnixMilli(), 1, nil, nil,
			storage.AOptions{})
		require.NoError(t, err)
	}))
	every := func(ctx context.Context, interval time.Duration, f func() error) {
		for ; ctx.Err() == nil; time.Sleep(interval) {
			if err := f(); ctx.Err() == nil {
				assert.NoError(t, err)
			}
		}
	}
	for role, run := range map[string]func(context.Context, objstore.Bucket){
		"querier": func(ctx context.Context, bkt objstore.Bucket) {
			s, err := store.Open(store.DefaultConfig(), store.Options{Catalog: catalog.New(bkt)})
			assert.NoError(t, err)
			defer s.Close()
			// These calls stand for occasional queries. The store polls the catalog on its own.
			every(ctx, 10*time.Minute, func() error {
				_, err := s.Blocks(ctx, "a")
				return err
			})
		},
		"distributor": func(ctx context.Context, bkt objstore.Bucket) {
			cat := catalog.New(bkt)
			every(ctx, time.Minute, func() error {
				_, err := cat.Read(ctx, "a")
				return err
			})
		},
		"compactor": func(ctx context.Context, bkt objstore.Bucket) {
			cfg := compactor.DefaultConfig(2 * time.Hour)
			cfg.Dir = t.TempDir()
			c, err := compactor.New(cfg, compactor.Options{Bucket: &bucket.Client{Bucket: bkt}})
			assert.NoError(t, err)
			assert.NoError(t, c.Run(ctx))
		},
	} {
		requestsPerHour := func(cached bool) (lists, gets float64) {
			synctest.Test(t, func(t *testing.T) {
				bkt := &countingBucket{Bucket: mem}
				var polled objstore.Bucket = bkt
				if cached {
					polled = bucket.CacheListings(bkt)
				}
				ctx, cancel := context.WithCancel(t.Context())
				var wg sync.WaitGroup
				wg.Go(func() { run(ctx, polled) })
				time.Sleep(time.Hour + time.Second) // Skip the first listings, and do not coincide with a poll.
				bkt.lists.Store(0)
				bkt.gets.Store(0)
				time.Sleep(hours * time.Hour)
				lists = float64(bkt.lists.Load()) / hours
				gets = float64(bkt.gets.Load()) / hours
				fmt.Fprintf(t.Output(), "%s, cache %t: %.1f LIST and %.1f GET requests per hour\n", role, cached, lists, gets)
				cancel()
				wg.Wait()
			})
			return lists, gets
		}

		uncachedLists, _ := requestsPerHour(false)
		lists, gets := requestsPerHour(true)
		require.Positive(t, lists, role)
		require.Less(t, lists, uncachedLists/10, role)
		require.LessOrEqual(t, lists, budgets[role].lists, role)
		require.LessOrEqual(t, gets, budgets[role].gets, role)
	}
}
