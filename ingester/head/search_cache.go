package head

import "sync"

// searchCache keeps the indexes of series with very many chunks, so that a search for duplicates does not have to read
// the list of all their chunks. Ordinary series need no entry. The cache is cleared whenever the chunk files or the
// blocks change, and so at each checkpoint. It is safe for concurrent use, and the zero value is empty.
type searchCache struct {
	mu     sync.RWMutex
	values map[any]any // The keys have one of the three types below.
	bytes  int
}

// closedKey is the key of the *chunkIndex of a series' closed chunks, which Series.mu guards. The list is only appended
// to until Series.filed changes.
type closedKey struct {
	series *Series
	filed  uint32
}

// pageKey is the key of the *chunkIndex of a page.
type pageKey struct {
	file   *chunkFile
	offset int64
}

// blockKey is the key of the []chunks.Meta of a series in a block.
type blockKey struct {
	block  *localBlock
	labels string
}

// maxSearchCacheBytes is the size at which a searchCache starts over.
const maxSearchCacheBytes = 32 << 20

// get returns the value of a key, or nil.
func (c *searchCache) get(key any) any {
	c.mu.RLock()
	defer c.mu.RUnlock()
	return c.values[key]
}

// put adds a value. bytes is the memory that the key and the value refer to.
func (c *searchCache) put(key, value any, bytes int) {
	const entryBytes = 256
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.values == nil || c.bytes >= maxSearchCacheBytes {
		c.values = map[any]any{}
		c.bytes = 0
	}
	c.values[key] = value
	c.bytes += entryBytes + bytes
}

func (c *searchCache) clear() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.values = nil
}
