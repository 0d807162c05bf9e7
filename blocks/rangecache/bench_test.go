package rangecache_test

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/blocks/rangecache"
	"github.com/varvedb/varve/pkg/bucket"
)

// A Reader bypasses its cache for a filesystem bucket, so the kind of bucket decides where the bytes come from.
func BenchmarkReadAt(b *testing.B) {
	const size = 64 << 20
	fsBucket, err := bucket.OpenDir(b.TempDir())
	require.NoError(b, err)
	for _, c := range []struct {
		from string
		bkt  objstore.Bucket
	}{{"cache", objstore.NewInMemBucket()}, {"file", fsBucket}} {
		require.NoError(b, c.bkt.Upload(b.Context(), name, bytes.NewReader(randomBytes(size))))
		r, err := rangecache.New(rangecache.Config{Dir: b.TempDir(), Bytes: 2 * size}, c.bkt, nil, nil)
		require.NoError(b, err)
		require.NoError(b, r.Prefetch(b.Context(), name, size, 0, size))
		for _, length := range []int{4 << 10, 32 << 10, 128 << 10} {
			b.Run(fmt.Sprintf("from=%s/bytes=%d", c.from, length), func(b *testing.B) {
				at := r.At(b.Context(), name, size)
				p := make([]byte, length)
				random := rand.New(rand.NewPCG(1, 1))
				b.SetBytes(int64(length))
				b.ReportAllocs()
				for b.Loop() {
					if _, err := at.ReadAt(p, random.Int64N(size-int64(length))); err != nil {
						b.Fatal(err)
					}
				}
			})
		}
		require.NoError(b, r.Close())
	}
}

func BenchmarkPrefetch(b *testing.B) {
	const size = 64 << 20
	bkt := objstore.NewInMemBucket()
	require.NoError(b, bkt.Upload(b.Context(), name, bytes.NewReader(randomBytes(size))))
	b.SetBytes(size)
	for b.Loop() {
		r, err := rangecache.New(rangecache.Config{Dir: b.TempDir(), Bytes: 2 * size}, bkt, nil, nil)
		require.NoError(b, err)
		require.NoError(b, r.Prefetch(b.Context(), name, size, 0, size))
		require.NoError(b, r.Close())
	}
}
