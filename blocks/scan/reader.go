package scan

import (
	"context"
	"io"
	"math"
	"path"
	"strings"
	"sync"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/loop"
	"github.com/varvedb/varve/pkg/lru"
	"github.com/varvedb/varve/pkg/series"
)

// ObjectReader provides random access to immutable bucket objects.
type ObjectReader interface {
	// At returns a reader for an object of the given size. Canceling ctx aborts its reads.
	At(ctx context.Context, name string, size int64) io.ReaderAt
	// Prefetch caches the byte range [from, to) of an object.
	Prefetch(ctx context.Context, name string, size, from, to int64) error
	// Evict drops any cached data of an object that appears to be corrupt or is no longer needed.
	Evict(name string, size int64)
}

// Reader reads blocks, keeping series tables and file metadata in a cache. It is safe for concurrent use.
type Reader struct {
	objects   ObjectReader
	cacheSize int64
	onCorrupt func(tenant string, m *block.Manifest, err error)

	cache   *lru.Cache[cacheKey, any]
	loading sync.Map // Holds a channel for each cacheKey that is being loaded, which is closed afterward.

	pages     *encoding.PageCache // May be nil.
	pagesSize int64               // The capacity of pages, in bytes.
	cursors   sync.Pool           // Holds *encoding.Cursor; allocating one costs more than reading a page.
}

// CachePages makes r keep up to maxBytes of decompressed pages. It must be called before r is used.
func (r *Reader) CachePages(maxBytes int64) {
	r.pages = encoding.NewPageCache(maxBytes)
	r.pagesSize = maxBytes
}

// MetadataBytes returns the approximate size of the cached series tables and file metadata.
func (r *Reader) MetadataBytes() int64 { return r.cache.Bytes() }

// PageBytes returns the approximate size of the cached pages.
func (r *Reader) PageBytes() int64 { return r.pages.Size() }

// CachedBytes returns the sum of MetadataBytes and PageBytes.
func (r *Reader) CachedBytes() int64 { return r.MetadataBytes() + r.PageBytes() }

// cacheKey identifies something that was decoded from an object.
type cacheKey struct {
	object string
	kind   string // Empty for the object's metadata.
	name   string // Of a label, for example.
	index  int    // Of a row group.
}

// NewReader returns a Reader that caches about cacheSize bytes. onCorrupt, if not nil, is called when a block turns out
// to have a corrupt or missing file.
func NewReader(
	objects ObjectReader, cacheSize int64, onCorrupt func(tenant string, m *block.Manifest, err error),
) *Reader {
	return &Reader{objects: objects, cacheSize: cacheSize, onCorrupt: onCorrupt, cache: lru.New[cacheKey, any](cacheSize)}
}

// Open returns a reader for the unverified bytes of a block file.
func (r *Reader) Open(ctx context.Context, tenant string, file block.File) io.ReaderAt {
	return r.objects.At(ctx, path.Join(block.TenantPrefix(tenant), file.Name), file.Bytes)
}

// Release drops a file that will not be read again soon from all caches.
func (r *Reader) Release(tenant string, file block.File) {
	object := path.Join(block.TenantPrefix(tenant), file.Name)
	r.objects.Evict(object, file.Bytes)
	r.cache.DeleteFunc(func(key cacheKey) bool { return key.object == object })
}

// retryCorrupt calls read and, on corruption, evicts the object and retries once. The cache may hold bytes that were
// corrupted in transit.
func (r *Reader) retryCorrupt(object string, size int64, read func() error) error {
	err := read()
	if bucket.Classify(err) != bucket.Corrupt {
		return err
	}
	r.objects.Evict(object, size)
	return read()
}

// readError wraps err as series.Unavailable if it is transient. Otherwise it calls onCorrupt and wraps err as
// series.Corrupt.
func (r *Reader) readError(ctx context.Context, tenant string, m *block.Manifest, object string, err error) error {
	if err == nil {
		return nil
	}
	if ctx.Err() != nil {
		return ctx.Err()
	}
	kind := series.Unavailable
	if bucket.Classify(err) != bucket.Transient {
		kind = series.Corrupt
		if r.onCorrupt != nil {
			r.onCorrupt(tenant, m, err)
		}
	}
	return series.Errorf(kind, "read %s: %w", object, err)
}

// getOrLoad returns the cached value for key, or calls load, which returns the value and its size in bytes. Concurrent
// callers wait for a single load until their ctx is canceled. The value outlives the request, so it must not refer to
// ctx, or to a reader from [ObjectReader.At].
func getOrLoad[T any](
	ctx context.Context, r *Reader, key cacheKey, load func() (T, int64, error),
) (value T, err error) {
	// Loop until the value is cached or it is this caller's turn to load it. Errors are not shared, because a load may
	// have failed only because its own request was canceled.
	for {
		if cached, ok := r.cache.Get(key); ok {
			return cached.(T), nil
		}
		done := make(chan struct{})
		other, busy := r.loading.LoadOrStore(key, done)
		if !busy {
			defer close(done)
			defer r.loading.Delete(key)
			break
		}
		if err := loop.Receive(ctx, other.(chan struct{})); err != nil {
			return value, err
		}
	}
	if cached, ok := r.cache.Get(key); ok { // Another load has just ended.
		return cached.(T), nil
	}

	value, bytes, err := load()
	if err != nil {
		return value, err
	}
	key.name = strings.Clone(key.name) // It may be part of a large query.
	keyBytes := int64(len(key.object) + len(key.name))
	r.cache.Put(key, value, entryBytes+keyBytes+bytes)
	return value, nil
}

// entryBytes approximates the size of a cache entry, without the strings of its key and what its value refers to.
const entryBytes = 320

// noPrefetch, as the from argument of Reader.read, disables prefetching.
const noPrefetch int64 = math.MaxInt64

// read calls decode with a reader for an object, as retryCorrupt does. It first fetches the bytes [from, size).
func (r *Reader) read(ctx context.Context, object string, size, from int64, decode func(io.ReaderAt) error) error {
	ctx, cancel := context.WithCancel(ctx) // With a local bucket, At keeps the file open until ctx ends.
	defer cancel()
	return r.retryCorrupt(object, size, func() error {
		if from < size {
			if err := r.objects.Prefetch(ctx, object, size, from, size); err != nil {
				return err
			}
		}
		return decode(r.objects.At(ctx, object, size))
	})
}

// Downsampled files up to this size are fetched whole, which is faster than requests for the footer and each column.
const smallFileSize = 1 << 20

// footerStart returns the offset from which a data file is fetched when it is opened.
func footerStart(file block.File) int64 {
	isDownsampled := file.RowType != ""
	if file.Bytes <= smallFileSize && isDownsampled {
		return 0
	}
	return file.Bytes - file.FooterBytes
}

// openFile returns a data file with verified metadata.
func (r *Reader) openFile(ctx context.Context, object string, file block.File) (*encoding.File, error) {
	return getOrLoad(ctx, r, cacheKey{object: object}, func() (f *encoding.File, bytes int64, err error) {
		err = r.read(ctx, object, file.Bytes, footerStart(file), func(ra io.ReaderAt) (err error) {
			if err := file.VerifyMetadata(ra); err != nil {
				return err
			}
			f, err = encoding.Open(ra, file.Bytes)
			return err
		})
		if err != nil {
			return nil, 0, err
		}
		f.CachePages(r.pages)
		return f, f.MemorySize(), nil
	})
}

// AddMetricBytes adds the compressed size of each metric in a block to sizes. It reads only the footers of the files.
func (r *Reader) AddMetricBytes(ctx context.Context, tenant string, m *block.Manifest, sizes map[string]int64) error {
	if m.Err() != nil {
		return r.readError(ctx, tenant, m, m.Name(), m.Err())
	}
	for _, desc := range m.Data {
		object := path.Join(block.TenantPrefix(tenant), desc.Name)
		file, err := r.openFile(ctx, object, desc)
		if err != nil {
			return r.readError(ctx, tenant, m, object, err)
		}
		for metric := range desc.Metrics.All() {
			sizes[metric] += file.SectionSize(metric)
		}
	}
	return nil
}
