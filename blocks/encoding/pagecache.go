package encoding

import (
	"sync"
	"sync/atomic"

	"github.com/parquet-go/parquet-go/format"
)

// PageCache holds decompressed pages of data files. Reading and decompressing a page costs more than decoding it, and
// the panels of a dashboard, like successive evaluations of a rule, read the same pages. It is safe for concurrent use.
//
// It approximates LRU with two generations: a hit moves a page to the young one, and when that has taken half of the
// space, it replaces the old one.
type PageCache struct {
	maxBytes int64
	files    atomic.Uint64

	mu                   sync.Mutex // Guards the fields below.
	young, old           map[pageKey]page
	youngBytes, oldBytes int64
}

// NewPageCache returns a cache of at most maxBytes.
func NewPageCache(maxBytes int64) *PageCache {
	return &PageCache{maxBytes: maxBytes, young: map[pageKey]page{}}
}

// Size returns an upper bound on the bytes that the cache holds. c may be nil.
func (c *PageCache) Size() int64 {
	if c == nil {
		return 0
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.youngBytes + c.oldBytes
}

// CachePages makes the file's cursors use c, which may be nil. It must be called before the file is shared.
func (f *File) CachePages(c *PageCache) {
	if c != nil {
		f.cache, f.cacheID = c, c.files.Add(1)
	}
}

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

// pageOverhead approximates the size of a map entry.
const pageOverhead = 128

func (c *PageCache) get(key pageKey) (page, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	p, ok := c.young[key]
	if !ok {
		if p, ok = c.old[key]; ok {
			c.putLocked(key, p)
		}
	}
	return p, ok
}

func (c *PageCache) put(key pageKey, p page) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.putLocked(key, p)
}

func (c *PageCache) putLocked(key pageKey, p page) {
	size := int64(cap(p.data)) + pageOverhead
	if size > c.maxBytes/2 {
		return
	}
	if c.youngBytes+size > c.maxBytes/2 {
		c.old, c.oldBytes = c.young, c.youngBytes
		c.young, c.youngBytes = map[pageKey]page{}, 0
	}
	c.young[key], c.youngBytes = p, c.youngBytes+size
}
