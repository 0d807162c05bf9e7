package encoding

import (
	"sync/atomic"

	"github.com/parquet-go/parquet-go/format"

	"github.com/varvedb/varve/pkg/lru"
)

// PageCache holds decompressed pages of data files. Reading and decompressing a page costs more than decoding it, and
// the panels of a dashboard, like successive evaluations of a rule, read the same pages. It is safe for concurrent use.
type PageCache struct {
	pages *lru.Cache[pageKey, page]
	// files is the last File.cacheID that was assigned.
	files atomic.Uint64
}

// NewPageCache returns a cache of about maxBytes.
func NewPageCache(maxBytes int64) *PageCache {
	return &PageCache{pages: lru.New[pageKey, page](maxBytes)}
}

// Size returns the bytes that the cache holds. c may be nil.
func (c *PageCache) Size() int64 {
	if c == nil {
		return 0
	}
	return c.pages.Bytes()
}

// CachePages makes the file's cursors use c, which may be nil. It must be called before the file is shared.
func (f *File) CachePages(c *PageCache) {
	if c != nil {
		f.cache = c
		f.cacheID = c.files.Add(1)
	}
}

// ReadOnce returns a view of f for a scan that is too large to gain from the page cache. It uses cached pages, but adds
// only those that a cursor goes back to.
func (f *File) ReadOnce() *File {
	view := *f
	view.readOnce = true
	return &view
}

// pageKey identifies a page by File.cacheID and its offset. A file that is opened again gets a new ID, so entries never
// need invalidating: the old ones age out.
type pageKey struct {
	file   uint64
	offset int64
}

// page is a verified and decompressed page. Its data must not be modified once it is cached.
type page struct {
	data     []byte
	encoding format.Encoding
	rows     int64
}

// pageOverhead approximates the size of a cache entry.
const pageOverhead = 128
