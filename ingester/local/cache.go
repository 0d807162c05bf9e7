package local

import (
	"bytes"
	"context"
	"runtime"
	"sync"
	"sync/atomic"
	"unique"
	"weak"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunks"

	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/ingester/head"
	"github.com/varvedb/varve/pkg/series"
)

// Cache holds the decoded index entries of the series that queries have selected from blocks. Decoding an entry is
// slow, because each label name and value is looked up in the block's symbol table. The cache also holds whole
// columns; see column.go. It is safe for concurrent use.
//
// A full cache evicts at random. Dashboards cycle through their series, so evicting the least recently used would make
// every lookup a miss as soon as they no longer fit.
type Cache struct {
	limit int64

	mu      sync.RWMutex
	indexes map[owner]cachedIndex
	entries int64 // In all indexes.
	columns map[columnKey]*column
	making  map[columnKey]chan struct{} // Each is closed when its column has been made.
	// columnTurns grows by the number of columns whenever some entries are evicted; see makeRoom.
	columnTurns int
	sets        map[source.SetKey]*sharedSet
	bytes       int64
	hasher      encoding.Hasher
	labels      []labels.Label // A buffer for hasher.
}

// cachedIndex holds the entries of one block.
type cachedIndex map[storage.SeriesRef]entry

// sharedSet is the label set of several entries. Most of a GPU's metrics have the same labels.
type sharedSet struct {
	*source.LabelSet
	entries  int32
	bytes    int32
	shardKey uint8
}

type entry struct {
	*cachedSeries
	shardKey uint8 // A copy, so that skipping the series of another shard follows no pointer.
}

type cachedSeries struct {
	name   source.Name
	chunks []chunkMeta

	paceState atomic.Uint32
	pace      dedup.Tail // The first query that has measured it writes it, between paceClaimed and paceKnown.
}

// The values of cachedSeries.paceState.
const (
	paceUnknown = iota
	paceClaimed
	paceKnown
)

func (s *cachedSeries) size() int64 { return entryBytes + chunkMetaBytes*int64(len(s.chunks)) }

// columnKey names a column of either a head or a block.
type columnKey struct {
	head             weak.Pointer[head.Head]
	block            owner
	metric, identity string // See source.Identifier.Key.
}

// column is immutable, apart from the fields after isTooLarge.
type column struct {
	order       *source.Order    // Nil if there are no series.
	version     head.ListVersion // Of a head, which has the series itself.
	series      []*cachedSeries  // Of a block. They come from Cache.acquire, and are in no cachedIndex.
	seriesBytes int64            // What Cache.acquire has counted for them.
	isTooLarge  bool             // Only that fact is cached.

	// users counts the open selections that have the column. They would keep it in memory, so it is not evicted.
	users atomic.Int32

	mu              sync.Mutex             // It is locked before Cache.mu.
	dictionaries    map[string]*dictionary // By label. Guarded by mu.
	dictionaryBytes atomic.Int64           // Changed under Cache.mu.
	isCached        bool                   // Guarded by Cache.mu.
}

func (c *column) len() int {
	if c.order == nil {
		return 0
	}
	return c.order.Len()
}

// size excludes the series, which Cache.acquire has counted.
func (c *column) size() int64 {
	if c.order == nil {
		return columnBytes
	}
	return columnBytes + c.order.MemorySize() + c.dictionaryBytes.Load()
}

// chunkMeta is a chunks.Meta without a pointer for the garbage collector to scan.
type chunkMeta struct {
	ref        uint64
	mint, maxt int64
}

func (c chunkMeta) meta() chunks.Meta {
	return chunks.Meta{Ref: chunks.ChunkRef(c.ref), MinTime: c.mint, MaxTime: c.maxt}
}

// Approximate heap sizes in bytes, including the space in maps.
const (
	entryBytes     = 144
	chunkMetaBytes = 24
	columnBytes    = 400
)

// NewCache returns a cache of about limit bytes.
func NewCache(limit int64) *Cache {
	return &Cache{
		limit:   limit,
		indexes: map[owner]cachedIndex{},
		columns: map[columnKey]*column{},
		making:  map[columnKey]chan struct{}{},
		sets:    map[source.SetKey]*sharedSet{},
	}
}

// Size returns the approximate size of the cache's contents in bytes.
func (c *Cache) Size() int64 {
	c.mu.RLock()
	defer c.mu.RUnlock()
	return c.bytes
}

// owner identifies a block without keeping it alive.
type owner = weak.Pointer[tsdb.Block]

// lookup appends the entry of each reference to dst. A missing entry is zero.
func (c *Cache) lookup(dst []entry, o owner, refs []storage.SeriesRef) []entry {
	c.mu.RLock()
	defer c.mu.RUnlock()
	index := c.indexes[o]
	for _, ref := range refs {
		dst = append(dst, index[ref])
	}
	return dst
}

// add caches and returns the entry of a series. It retains chunks, but not encoded. The block must be open.
func (c *Cache) add(o owner, ref storage.SeriesRef, encoded series.LabelBytes, chunks []chunkMeta) entry {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.makeRoom()
	index := c.indexOf(o)
	e, ok := index[ref] // Another query may have decoded it meanwhile.
	if !ok {
		e = c.newEntry(encoded, chunks)
		index[ref] = e
		c.entries++
	}
	return e
}

// acquire is like add for a series of a column, and also returns the bytes that it has taken. It returns nil if there
// is no room. The series must be passed to release, or be cached with its column.
func (c *Cache) acquire(encoded series.LabelBytes, chunks []chunkMeta) (_ *cachedSeries, bytes int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.makeRoom() {
		return nil, 0
	}
	before := c.bytes
	e := c.newEntry(encoded, chunks)
	return e.cachedSeries, c.bytes - before
}

func (c *Cache) release(all []*cachedSeries) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, s := range all {
		c.uncount(s)
	}
}

// maxColumnBytes keeps the columns of one request from displacing all else.
func (c *Cache) maxColumnBytes() int64 { return c.limit / 2 }

// column returns the cached column if isUsable accepts it, which also gets nil for none. Otherwise it returns the
// result of create, and caches that unless it is nil. The panels of a dashboard ask at the same time, so it waits for a
// call of create that is under way. The caller must count itself out of column.users. A block must be open.
func (c *Cache) column(
	ctx context.Context, key columnKey, isUsable func(*column) bool, create func() (*column, error),
) (created *column, _ error) {
	for {
		c.mu.Lock()
		found, made := c.columns[key], c.making[key]
		isFound := isUsable(found)
		if isFound {
			found.users.Add(1)
		} else if made == nil {
			c.making[key] = make(chan struct{})
		}
		c.mu.Unlock()
		if isFound {
			return found, nil
		}
		if made == nil {
			break
		}
		select {
		case <-made:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	defer func() { c.finishColumn(key, created) }()
	return create()
}

// finishColumn caches a column unless it is nil, and wakes the requests that wait for it.
func (c *Cache) finishColumn(key columnKey, created *column) {
	c.mu.Lock()
	defer c.mu.Unlock()
	close(c.making[key])
	delete(c.making, key)
	if created == nil {
		return
	}
	if key.block != (owner{}) {
		c.indexOf(key.block)
	}
	c.evictColumn(key)
	created.users.Add(1)
	created.dictionaries, created.isCached = map[string]*dictionary{}, true
	c.columns[key] = created
	c.bytes += created.size()
	c.makeRoom()
}

// grow counts a new dictionary of a column that the caller uses.
func (c *Cache) grow(held *column, bytes int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if held.isCached { // A column that a newer one has replaced lasts only as long as its requests.
		held.dictionaryBytes.Add(bytes)
		c.bytes += bytes
		c.makeRoom()
	}
}

// remove drops all that is cached of a block. The runtime calls it once the block has been garbage collected.
func (c *Cache) remove(o owner) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for ref := range c.indexes[o] {
		c.evict(c.indexes[o], ref)
	}
	delete(c.indexes, o)
	for key := range c.columns {
		if key.block == o {
			c.evictColumn(key)
		}
	}
}

// The methods below require c.mu.

// indexOf returns the entries of a block, and sees to it that all of the block is removed with it.
func (c *Cache) indexOf(o owner) cachedIndex {
	if c.indexes[o] == nil {
		c.indexes[o] = cachedIndex{}
		runtime.AddCleanup(o.Value(), c.remove, o)
	}
	return c.indexes[o]
}

// newEntry returns a series whose memory counts until it is passed to uncount.
func (c *Cache) newEntry(encoded series.LabelBytes, chunks []chunkMeta) entry {
	metric, key := source.Split(encoded)
	set := c.sets[key]
	if set == nil {
		set = c.addSet(encoded)
	}
	set.entries++
	s := &cachedSeries{name: source.Name{Metric: unique.Make(metric).Value(), Set: set.LabelSet}, chunks: chunks}
	c.bytes += s.size()
	return entry{cachedSeries: s, shardKey: set.shardKey}
}

// uncount undoes newEntry. Queries may go on using the series.
func (c *Cache) uncount(s *cachedSeries) {
	c.bytes -= s.size()
	set := c.sets[s.name.Set.Key()]
	set.entries--
	if set.entries == 0 {
		delete(c.sets, set.Key())
		c.bytes -= int64(set.bytes)
	}
}

// addSet caches the labels of a series other than its metric name, with the hash bits that select their query shard.
func (c *Cache) addSet(encoded series.LabelBytes) *sharedSet {
	set := &sharedSet{LabelSet: source.ParseName(bytes.Clone(encoded)).Set}
	set.bytes = int32(source.LabelSetBytes + len(encoded))
	c.labels = set.Append(c.labels[:0])
	set.shardKey = c.hasher.SliceID(c.labels).ShardKey()
	c.sets[set.Key()] = set
	c.bytes += int64(set.bytes)
	return set
}

// evictionRounds is the number of rounds of makeRoom after which an entry or a column can expect to be evicted.
const evictionRounds = 256

// makeRoom evicts at random while the cache is full, and reports whether that was enough. It relies on the random order
// of maps.
func (c *Cache) makeRoom() (ok bool) {
	for c.bytes > max(0, c.limit) {
		if c.entries == 0 && !c.evictUnusedColumn() {
			return false
		}
		c.evictSomeEntries()
		for c.columnTurns += len(c.columns); c.columnTurns >= evictionRounds; c.columnTurns -= evictionRounds {
			c.evictUnusedColumn()
		}
	}
	return true
}

func (c *Cache) evictUnusedColumn() (found bool) {
	for key, column := range c.columns {
		if column.users.Load() == 0 {
			c.evictColumn(key)
			return true
		}
	}
	return false
}

// evictSomeEntries evicts a small part of each index, and at least one entry of each that has any.
func (c *Cache) evictSomeEntries() {
	for _, index := range c.indexes {
		keep := len(index) * (evictionRounds - 1) / evictionRounds
		for ref := range index {
			if len(index) == keep {
				break
			}
			c.evict(index, ref)
		}
	}
}

func (c *Cache) evict(index cachedIndex, ref storage.SeriesRef) {
	c.uncount(index[ref].cachedSeries)
	delete(index, ref)
	c.entries--
}

func (c *Cache) evictColumn(key columnKey) {
	if evicted := c.columns[key]; evicted != nil {
		for _, s := range evicted.series {
			c.uncount(s)
		}
		c.bytes -= evicted.size()
		evicted.isCached = false
		delete(c.columns, key)
	}
}
