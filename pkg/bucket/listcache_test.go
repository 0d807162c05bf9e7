package bucket

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"
	"google.golang.org/api/googleapi"
)

const testDir = "__varve__/blocks/a/manifests/"

// hookedBucket counts listings and reads, and calls beforeUpload, which can delay an upload or make it fail.
type hookedBucket struct {
	objstore.Bucket
	lists, gets  int
	beforeUpload func(name string) error
}

func (b *hookedBucket) IterWithAttributes(
	ctx context.Context, dir string, f func(objstore.IterObjectAttributes) error, o ...objstore.IterOption,
) error {
	b.lists++
	return b.Bucket.IterWithAttributes(ctx, dir, f, o...)
}

func (b *hookedBucket) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	b.gets++
	return b.Bucket.Get(ctx, name)
}

func (b *hookedBucket) Upload(ctx context.Context, name string, r io.Reader, _ ...objstore.ObjectUploadOption) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	if b.beforeUpload != nil {
		if err := b.beforeUpload(name); err != nil {
			return err
		}
	}
	return b.Bucket.Upload(ctx, name, r)
}

func listNames(ctx context.Context, t *testing.T, bkt objstore.Bucket) []string {
	names, err := List(ctx, bkt, testDir)
	require.NoError(t, err)
	return names
}

// warmUp lists until the listing is cached. That happens once the directory's change marker, an object that writers
// overwrite, has had the same value for settleTime.
func warmUp(t *testing.T, bkt objstore.Bucket) {
	listNames(t.Context(), t, bkt)
	time.Sleep(settleTime)
	listNames(t.Context(), t, bkt)
}

// Whatever the timing of writes and listings, a cached listing must equal the bucket's own.
func TestCachedListingsShowCompletedWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx := t.Context()
		rng := rand.New(rand.NewPCG(1, 2))
		mem := objstore.NewInMemBucket()
		raw := &hookedBucket{Bucket: mem}
		listings := 0
		clients := []objstore.Bucket{CacheListings(raw), CacheListings(raw), CacheListings(raw)}
		pause := func() { time.Sleep(time.Duration(rng.ExpFloat64() * float64(markInterval))) }
		check := func() {
			listings++
			require.Equal(t, listNames(ctx, t, mem), listNames(WithPass(ctx), t, clients[rng.IntN(3)]))
		}
		raw.beforeUpload = func(name string) error { // Others list while a slow upload is in progress.
			for n := rng.IntN(8); n > 0 && strings.HasPrefix(name, testDir); n-- {
				pause()
				check()
			}
			return nil
		}
		for range 5000 {
			pause()
			c := clients[rng.IntN(3)]
			name := fmt.Sprint(testDir, rng.IntN(20))
			switch rng.IntN(20) {
			case 0:
				require.NoError(t, c.Upload(ctx, name, strings.NewReader("")))
			case 1:
				_ = c.Delete(ctx, name) // It may not exist.
			default:
				check()
			}
		}
		require.Less(t, raw.lists, listings*9/10, "the cache was hardly used")
	})
}

func TestListCacheFaults(t *testing.T) {
	type fixture struct {
		raw            *hookedBucket
		reader, writer objstore.Bucket
	}
	put := func(bkt objstore.Bucket) error {
		return bkt.Upload(context.Background(), testDir+"x", strings.NewReader(""))
	}
	for name, test := range map[string]func(*testing.T, fixture){
		"writer crashes after a write": func(t *testing.T, f fixture) {
			// The upload takes markInterval, so the writer must update the marker again, and that fails. Both listings
			// miss x, but come within settleTime of the first update, so the reader must not keep them.
			written := false
			f.raw.beforeUpload = func(name string) error {
				if written {
					return errors.New("crashed")
				}
				if name == testDir+"x" {
					written = true
					listNames(t.Context(), t, f.reader)
					time.Sleep(markInterval)
					listNames(t.Context(), t, f.reader)
				}
				return nil
			}
			require.ErrorContains(t, put(f.writer), "crashed")
			require.Len(t, listNames(t.Context(), t, f.reader), 1)
		},
		"marker is throttled": func(t *testing.T, f fixture) {
			n := 0
			f.raw.beforeUpload = func(string) error {
				n++
				if n <= 3 {
					return &googleapi.Error{Code: http.StatusTooManyRequests}
				}
				return nil
			}
			require.NoError(t, put(f.writer))
			require.Len(t, listNames(t.Context(), t, f.reader), 1)
		},
		"other writers keep the marker busy": func(t *testing.T, f fixture) {
			// Every update by this writer is throttled, but seeing another writer change the marker is just as good.
			f.raw.beforeUpload = func(name string) error {
				if name != markerOf(testDir) {
					return nil
				}
				time.AfterFunc(time.Second/2, func() {
					_ = f.raw.Bucket.Upload(t.Context(), name, strings.NewReader(fmt.Sprint(rand.Uint64())))
				})
				return &googleapi.Error{Code: http.StatusTooManyRequests}
			}
			require.NoError(t, put(f.writer))
			require.Len(t, listNames(t.Context(), t, f.reader), 1)
		},
		"caller gives up during a write": func(t *testing.T, f fixture) {
			// The reader caches a listing without x during the upload. Only the marker update after the write can
			// invalidate it, so that update must outlive ctx.
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			f.raw.beforeUpload = func(name string) error {
				if name == testDir+"x" {
					warmUp(t, f.reader)
					cancel()
				}
				return nil
			}
			require.NoError(t, f.writer.Upload(ctx, testDir+"x", strings.NewReader("")))
			require.Len(t, listNames(t.Context(), t, f.reader), 1)
		},
		"manual changes": func(t *testing.T, f fixture) {
			require.NoError(t, put(f.raw)) // Bypasses the marker.
			require.Empty(t, listNames(t.Context(), t, f.reader))
			time.Sleep(maxListingAge)
			require.Len(t, listNames(t.Context(), t, f.reader), 1)

			require.NoError(t, f.raw.Delete(t.Context(), testDir+"x"))
			_, err := f.reader.Get(t.Context(), testDir+"x")
			require.Error(t, err)
			require.Empty(t, listNames(t.Context(), t, f.reader), "a missing object must not be listed again")
		},
		"a pass reads the marker once and sees its own writes": func(t *testing.T, f fixture) {
			ctx := WithPass(t.Context())
			lists := f.raw.lists
			gets := f.raw.gets
			listNames(ctx, t, f.reader)
			listNames(ctx, t, f.reader)
			require.Equal(t, lists, f.raw.lists)
			require.Equal(t, gets+1, f.raw.gets)
			require.NoError(t, put(f.reader))
			require.Len(t, listNames(ctx, t, f.reader), 1)
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				raw := &hookedBucket{Bucket: objstore.NewInMemBucket()}
				f := fixture{raw: raw, reader: CacheListings(raw), writer: CacheListings(raw)}
				warmUp(t, f.reader)
				test(t, f)
			})
		})
	}
}

func TestOnlyShortListingsAreCached(t *testing.T) {
	for _, c := range []struct {
		name           string
		objects, lists int
	}{
		{"longest cached", maxCachedObjects, 0},
		{"shortest uncached", maxCachedObjects + 1, 1},
		{"long", 2 * maxCachedObjects, 1},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				raw := &hookedBucket{Bucket: objstore.NewInMemBucket()}
				for i := range c.objects {
					require.NoError(t, raw.Upload(t.Context(), fmt.Sprint(testDir, i), strings.NewReader("")))
				}
				want := listNames(t.Context(), t, raw)
				cached := CacheListings(raw)
				warmUp(t, cached)
				raw.lists = 0
				require.Equal(t, want, listNames(t.Context(), t, cached))
				require.Equal(t, c.lists, raw.lists)
			})
		})
	}
}
