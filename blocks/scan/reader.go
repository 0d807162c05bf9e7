package scan

import (
	"context"
	"io"
	"path"
	"strings"
	"sync"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/pkg/bucket"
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

// Reader reads blocks, keeping series tables and file metadata in an LRU cache. It is safe for concurrent use.
type Reader struct {
	objects   ObjectReader
	cacheSize int64
	onCorrupt func(tenant string, m *block.Manifest, err error)

	mu          sync.Mutex // Guards cache, its entries and cachedBytes.
	cache       map[string]*cacheEntry
	cachedBytes int64

	pages   *encoding.PageCache // May be nil.
	cursors sync.Pool           // Holds *encoding.Cursor; allocating one costs more than reading a page.
}

// CachePages makes r keep up to maxBytes of decompressed pages. It must be called before r is used.
func (r *Reader) CachePages(maxBytes int64) { r.pages = encoding.NewPageCache(maxBytes) }

// CachedBytes returns the approximate size of the cached metadata and pages.
func (r *Reader) CachedBytes() int64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.cachedBytes + r.pages.Size()
}

type cacheEntry struct {
	loading  chan struct{} // Cancelable lock, held while loading value.
	value    any
	bytes    int64
	lastUsed time.Time
}

// NewReader returns a Reader that caches about cacheSize bytes. onCorrupt, if not nil, is called when a block turns out
// to have a corrupt or missing file.
func NewReader(
	objects ObjectReader, cacheSize int64, onCorrupt func(tenant string, m *block.Manifest, err error),
) *Reader {
	return &Reader{objects: objects, cacheSize: cacheSize, onCorrupt: onCorrupt, cache: map[string]*cacheEntry{}}
}

// Open returns a reader for the unverified bytes of a block file.
func (r *Reader) Open(ctx context.Context, tenant string, file block.File) io.ReaderAt {
	return r.objects.At(ctx, path.Join(block.TenantPrefix(tenant), file.Name), file.Bytes)
}

// Release drops a file that will not be read again soon from all caches.
func (r *Reader) Release(tenant string, file block.File) {
	object := path.Join(block.TenantPrefix(tenant), file.Name)
	r.objects.Evict(object, file.Bytes)
	r.mu.Lock()
	defer r.mu.Unlock()
	for name, entry := range r.cache {
		if strings.HasPrefix(name, object) { // Includes values derived from a series table.
			r.cachedBytes -= entry.bytes
			delete(r.cache, name)
		}
	}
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
		if kind = series.Corrupt; r.onCorrupt != nil {
			r.onCorrupt(tenant, m, err)
		}
	}
	return series.Errorf(kind, "read %s: %w", object, err)
}

// getOrLoad returns the cached value for name, or calls load, which returns the value and its size in bytes. Concurrent
// callers wait for a single load until their ctx is canceled.
func getOrLoad[T any](ctx context.Context, r *Reader, name string, load func() (T, int64, error)) (value T, err error) {
	r.mu.Lock()
	entry := r.cache[name]
	if entry == nil {
		entry = &cacheEntry{loading: make(chan struct{}, 1)}
		r.cache[name] = entry
	}
	entry.lastUsed = time.Now()
	value, ok := entry.value.(T)
	r.mu.Unlock()
	if ok {
		return value, nil
	}
	select {
	case entry.loading <- struct{}{}:
		defer func() { <-entry.loading }()
	case <-ctx.Done():
		return value, ctx.Err()
	}
	r.mu.Lock()
	value, ok = entry.value.(T) // The previous lock holder may have loaded it.
	r.mu.Unlock()
	if ok {
		return value, nil
	}
	value, bytes, err := load()
	r.mu.Lock()
	defer r.mu.Unlock()
	inCache := r.cache[name] == entry // False if a failed load removed the entry while we waited.
	if err != nil {
		if inCache {
			delete(r.cache, name)
		}
		return value, err
	}
	entry.value = value
	if inCache {
		entry.bytes = bytes
		r.cachedBytes += bytes
	}
	for r.cachedBytes > r.cacheSize {
		oldest := ""
		for name, other := range r.cache {
			if other.bytes > 0 && other != entry && (oldest == "" || other.lastUsed.Before(r.cache[oldest].lastUsed)) {
				oldest = name
			}
		}
		if oldest == "" {
			break
		}
		r.cachedBytes -= r.cache[oldest].bytes
		delete(r.cache, oldest)
	}
	return value, nil
}

// Files up to this size are fetched whole, which is faster than separate requests for the footer and each column.
const smallFileSize = 1 << 20

// openFile returns a data file with verified metadata.
func (r *Reader) openFile(ctx context.Context, object string, file block.File) (*encoding.File, error) {
	from := file.Bytes - file.FooterBytes
	if file.Bytes <= smallFileSize && file.RowType != "" { // Small downsampled files are fetched whole.
		from = 0
	}
	return getOrLoad(ctx, r, object, func() (f *encoding.File, bytes int64, err error) {
		err = r.retryCorrupt(object, file.Bytes, func() (err error) {
			ra := r.objects.At(ctx, object, file.Bytes)
			if err = r.objects.Prefetch(ctx, object, file.Bytes, from, file.Bytes); err == nil {
				err = file.VerifyMetadata(ra)
			}
			if err == nil {
				f, err = encoding.Open(ra, file.Bytes)
			}
			return err
		})
		if err != nil {
			return nil, 0, err
		}
		f.CachePages(r.pages)
		return f, f.MemorySize(), nil
	})
}
