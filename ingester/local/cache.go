package local

import (
	"bytes"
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
	"github.com/varvedb/varve/pkg/series"
)

// Cache holds the decoded index entries of the series that queries have selected from blocks. Decoding an entry is
// slow, because each label name and value is looked up in the block's symbol table. It is safe for concurrent use.
//
// A full cache evicts at random. Dashboards cycle through their series, so evicting the least recently used would make
// every lookup a miss as soon as they no longer fit.
type Cache struct {
	limit int64

	mu      sync.RWMutex
	indexes map[owner]cachedIndex
	sets    map[source.SetKey]*sharedSet
	bytes   int64
	hasher  encoding.Hasher
	labels  []labels.Label // A buffer for hasher.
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
	pace   atomic.Pointer[dedup.Tail] // Nil until a query has measured it.
}

func (s *cachedSeries) size() int64 { return entryBytes + chunkMetaBytes*int64(len(s.chunks)) }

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
)

// NewCache returns a cache of about limit bytes.
func NewCache(limit int64) *Cache {
	return &Cache{limit: limit, indexes: map[owner]cachedIndex{}, sets: map[source.SetKey]*sharedSet{}}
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
	metric, key := source.Split(encoded)
	s := &cachedSeries{chunks: chunks}
	s.name.Metric = unique.Make(metric).Value()

	c.mu.Lock()
	defer c.mu.Unlock()
	c.makeRoom()
	if c.indexes[o] == nil {
		c.indexes[o] = cachedIndex{}
		runtime.AddCleanup(o.Value(), c.remove, o)
	}
	if e, ok := c.indexes[o][ref]; ok { // Another query has decoded it meanwhile.
		return e
	}
	set := c.sets[key]
	if set == nil {
		set = c.addSet(encoded)
	}
	set.entries++
	s.name.Set = set.LabelSet
	added := entry{cachedSeries: s, shardKey: set.shardKey}
	c.indexes[o][ref] = added
	c.bytes += s.size()
	return added
}

// addSet caches the labels of a series other than its metric name, with the hash bits that select their query shard.
// The caller must hold c.mu.
func (c *Cache) addSet(encoded series.LabelBytes) *sharedSet {
	set := &sharedSet{LabelSet: source.ParseName(bytes.Clone(encoded)).Set}
	set.bytes = int32(source.LabelSetBytes + len(encoded))
	c.labels = set.Append(c.labels[:0])
	set.shardKey = c.hasher.SliceID(c.labels).ShardKey()
	c.sets[set.Key()] = set
	c.bytes += int64(set.bytes)
	return set
}

// makeRoom evicts a small part of each index while the cache is full. It relies on the random order of maps.
func (c *Cache) makeRoom() {
	for c.bytes > max(0, c.limit) {
		for _, index := range c.indexes {
			// Rounding down evicts at least one entry of each index that has any, so the outer loop ends.
			keep := len(index) * 255 / 256
			for ref := range index {
				if len(index) == keep {
					break
				}
				c.evict(index, ref)
			}
		}
	}
}

// evict removes an entry. Queries may go on using it.
func (c *Cache) evict(index cachedIndex, ref storage.SeriesRef) {
	e := index[ref]
	delete(index, ref)
	c.bytes -= e.size()
	set := c.sets[e.name.Set.Key()]
	set.entries--
	if set.entries == 0 {
		delete(c.sets, set.Key())
		c.bytes -= int64(set.bytes)
	}
}

// remove drops the entries of a block. The runtime calls it once the block has been garbage collected; see add.
func (c *Cache) remove(o owner) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for ref := range c.indexes[o] {
		c.evict(c.indexes[o], ref)
	}
	delete(c.indexes, o)
}
