package local

import (
	"bytes"
	"math"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"unique"
	"weak"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"

	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/series"
)

// Cache holds the decoded index entries of the series that queries have selected. Decoding one from a block is slow,
// because each label name and value is looked up in the block's symbol table. It is safe for concurrent use.
//
// A full cache evicts at random. Dashboards cycle through their series, so evicting the least recently used would make
// every lookup a miss as soon as they no longer fit.
type Cache struct {
	limit int64

	mu      sync.RWMutex
	indexes map[any]cachedIndex // By weak pointer to the block or head.
	sets    map[source.SetKey]*sharedSet
	bytes   int64
	hasher  encoding.Hasher
	labels  []labels.Label // A buffer for hasher.
}

// cachedIndex holds the entries of one block or head. Neither ever reuses a series reference.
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
	chunks []chunkMeta // Nil for the head, whose chunks change.
	memo
}

func (s *cachedSeries) size() int64 {
	return entryBytes + chunkMetaBytes*int64(len(s.chunks)) + chunksSize(s.closedChunks())
}

// memo holds what queries have learned by reading the chunks of a series in one block or head.
type memo struct {
	evicted bool // Guarded by Cache.mu.

	// Only for the head.
	sampleTime atomic.Int64 // The timestamp of some sample, preferably the latest, or math.MinInt64.
	// closed holds chunks that no longer change. The head would copy each one and verify its checksum on every read.
	closed atomic.Pointer[[]chunks.Meta]

	mu               sync.Mutex // Guards the fields below.
	pace             dedup.Pace
	paceFrom, paceTo int64 // The starts of the first and the last hour for which pace is valid.
}

// closedChunks returns the cached chunks, which must not be modified.
func (m *memo) closedChunks() []chunks.Meta {
	if metas := m.closed.Load(); metas != nil {
		return *metas
	}
	return nil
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
	entryBytes     = 176
	chunkMetaBytes = 24
	chunkBytes     = 96 // Excludes the data.
)

// NewCache returns a cache of about limit bytes.
func NewCache(limit int64) *Cache {
	return &Cache{limit: limit, indexes: map[any]cachedIndex{}, sets: map[source.SetKey]*sharedSet{}}
}

// Size returns the approximate size of the cache's contents in bytes.
func (c *Cache) Size() int64 {
	c.mu.RLock()
	defer c.mu.RUnlock()
	return c.bytes
}

// owner identifies a block or head without keeping it alive.
type owner interface {
	// onCollect arranges for f to be called once the block or head is unreachable.
	onCollect(f func(any))
}

type weakOwner[T any] struct{ weak.Pointer[T] }

func ownerOf[T any](p *T) owner { return weakOwner[T]{weak.Make(p)} }

func (o weakOwner[T]) onCollect(f func(any)) {
	if p := o.Value(); p != nil {
		runtime.AddCleanup(p, f, any(o))
	}
}

// lookup appends the entry of each reference to dst. A missing one is zero.
func (c *Cache) lookup(dst []entry, o owner, refs []storage.SeriesRef) []entry {
	c.mu.RLock()
	defer c.mu.RUnlock()
	index := c.indexes[o]
	for _, ref := range refs {
		dst = append(dst, index[ref])
	}
	return dst
}

// add caches and returns the entry of a series. It retains chunks, which is nil for the head, but not encoded.
func (c *Cache) add(o owner, ref storage.SeriesRef, encoded series.LabelBytes, chunks []chunkMeta) entry {
	metric, key := source.Split(encoded)
	s := &cachedSeries{chunks: chunks, memo: memo{paceFrom: math.MaxInt64, paceTo: math.MinInt64}}
	s.name.Metric = unique.Make(metric).Value()
	s.sampleTime.Store(math.MinInt64)

	c.mu.Lock()
	defer c.mu.Unlock()
	c.makeRoom()
	if c.indexes[o] == nil {
		c.indexes[o] = cachedIndex{}
		o.onCollect(c.remove)
	}
	if e, ok := c.indexes[o][ref]; ok {
		return e
	}
	set := c.sets[key]
	if set == nil {
		set = c.addSet(encoded)
	}
	set.entries++
	s.name.Set = set.LabelSet
	c.indexes[o][ref] = entry{s, set.shardKey}
	c.bytes += s.size()
	return entry{s, set.shardKey}
}

func (c *Cache) addSet(encoded series.LabelBytes) *sharedSet {
	set := &sharedSet{LabelSet: source.ParseName(bytes.Clone(encoded)).Set}
	set.bytes = int32(source.LabelSetBytes + len(encoded))
	c.labels = set.Append(c.labels[:0])
	set.shardKey = c.hasher.SliceID(c.labels).ShardKey()
	c.sets[set.Key()] = set
	c.bytes += int64(set.bytes)
	return set
}

// setClosed replaces the closed chunks in dst with copies of metas.
func (c *Cache) setClosed(dst *memo, metas []chunks.Meta) (err error) {
	metas = slices.Clone(metas)
	for i, m := range metas {
		if metas[i].Chunk, err = chunkenc.FromData(m.Chunk.Encoding(), bytes.Clone(m.Chunk.Bytes())); err != nil {
			return err
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.makeRoom()
	if !dst.evicted {
		c.bytes += chunksSize(metas) - chunksSize(dst.closedChunks())
		dst.closed.Store(&metas)
	}
	return nil
}

func chunksSize(metas []chunks.Meta) (size int64) {
	for _, m := range metas {
		size += chunkBytes + int64(len(m.Chunk.Bytes()))
	}
	return size
}

// makeRoom evicts a small part of each index while the cache is full. It relies on the random order of maps.
func (c *Cache) makeRoom() {
	for c.bytes > max(0, c.limit) {
		for _, index := range c.indexes {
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
	e.evicted = true
	c.bytes -= e.size()
	set := c.sets[e.name.Set.Key()]
	if set.entries--; set.entries == 0 {
		delete(c.sets, set.Key())
		c.bytes -= int64(set.bytes)
	}
}

// remove drops the entries of a block that has been deleted.
func (c *Cache) remove(o any) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for ref := range c.indexes[o] {
		c.evict(c.indexes[o], ref)
	}
	delete(c.indexes, o)
}
