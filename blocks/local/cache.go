package local

import (
	"bytes"
	"math"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"weak"

	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"

	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/series"
)

// Cache holds the decoded index entries of the series that queries have selected. Decoding one from a block is slow,
// because each label name and value is looked up in the block's symbol table. A full cache starts over empty. It is
// safe for concurrent use.
type Cache struct {
	limit int64

	mu      sync.RWMutex
	indexes map[any]*cachedIndex // By weak pointer to the block or head.
	sets    map[source.SetKey]*source.LabelSet
	metrics map[string]string
	bytes   int64
}

// cachedIndex holds the entries of one block or head. Neither ever reuses a series reference.
type cachedIndex struct {
	entries map[storage.SeriesRef]entry
	bytes   int64 // Excludes label sets and metric names, which are shared.
}

type entry struct {
	name   source.Name
	chunks []chunkMeta // Nil for the head, whose chunks change.
	memo   *memo
}

// memo holds what queries have learned by reading the chunks of a series in one block or head.
type memo struct {
	index *cachedIndex

	// Only for the head.
	sampleTime atomic.Int64 // The timestamp of some sample, preferably the latest, or math.MinInt64.
	// closed holds chunks that no longer change. The head would copy each one and verify its checksum on every read.
	closed atomic.Pointer[[]chunks.Meta]

	mu               sync.Mutex // Guards the fields below.
	pace             dedup.Pace
	paceFrom, paceTo int64 // The starts of the first and the last hour for which pace is valid.
}

func newMemo(index *cachedIndex) *memo {
	m := &memo{index: index, paceFrom: math.MaxInt64, paceTo: math.MinInt64}
	m.sampleTime.Store(math.MinInt64)
	return m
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
	entryBytes     = 160
	chunkMetaBytes = 24
	chunkBytes     = 96 // Excludes the data.
)

// NewCache returns a cache of about limit bytes.
func NewCache(limit int64) *Cache {
	c := &Cache{limit: limit}
	c.reset()
	return c
}

// Size returns the approximate size of the cache's contents in bytes.
func (c *Cache) Size() int64 {
	c.mu.RLock()
	defer c.mu.RUnlock()
	return c.bytes
}

func (c *Cache) reset() {
	c.indexes, c.sets = map[any]*cachedIndex{}, map[source.SetKey]*source.LabelSet{}
	c.metrics, c.bytes = map[string]string{}, 0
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

// lookup appends the entry of each reference to dst. A missing one has no label set.
func (c *Cache) lookup(dst []entry, o owner, refs []storage.SeriesRef) []entry {
	c.mu.RLock()
	defer c.mu.RUnlock()
	var entries map[storage.SeriesRef]entry
	if index := c.indexes[o]; index != nil {
		entries = index.entries
	}
	for _, ref := range refs {
		dst = append(dst, entries[ref])
	}
	return dst
}

// add caches and returns the entry of a series. It retains chunks, which is nil for the head, but not encoded.
func (c *Cache) add(o owner, ref storage.SeriesRef, encoded series.LabelBytes, chunks []chunkMeta) entry {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.bytes >= c.limit {
		c.reset()
	}
	index := c.indexes[o]
	if index == nil {
		index = &cachedIndex{entries: map[storage.SeriesRef]entry{}}
		c.indexes[o] = index
		o.onCollect(c.remove)
	}
	e, ok := index.entries[ref]
	if !ok {
		e = entry{name: c.intern(encoded), chunks: chunks, memo: newMemo(index)}
		size := int64(entryBytes + chunkMetaBytes*len(chunks))
		index.entries[ref] = e
		index.bytes += size
		c.bytes += size
	}
	return e
}

// setClosed replaces the closed chunks in dst with copies of metas, unless they do not fit.
func (c *Cache) setClosed(o owner, dst *memo, metas []chunks.Meta) (err error) {
	metas = slices.Clone(metas)
	for i, m := range metas {
		if metas[i].Chunk, err = chunkenc.FromData(m.Chunk.Encoding(), bytes.Clone(m.Chunk.Bytes())); err != nil {
			return err
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	growth := chunksSize(metas) - chunksSize(dst.closedChunks())
	if c.indexes[o] == dst.index && c.bytes+growth < c.limit {
		dst.closed.Store(&metas)
		dst.index.bytes, c.bytes = dst.index.bytes+growth, c.bytes+growth
	}
	return nil
}

func chunksSize(metas []chunks.Meta) (size int64) {
	for _, m := range metas {
		size += chunkBytes + int64(len(m.Chunk.Bytes()))
	}
	return size
}

// intern shares metric names and label sets among series, because most of a GPU's metrics have the same labels.
func (c *Cache) intern(encoded series.LabelBytes) source.Name {
	metric, key := source.Split(encoded)
	name := source.Name{Metric: c.metrics[metric], Set: c.sets[key]}
	if name.Metric != metric {
		name.Metric = strings.Clone(metric)
		c.metrics[name.Metric] = name.Metric
		c.bytes += int64(entryBytes + len(metric))
	}
	if name.Set == nil {
		name.Set = source.ParseName(bytes.Clone(encoded)).Set
		c.sets[name.Set.Key()] = name.Set
		c.bytes += int64(source.LabelSetBytes + len(encoded))
	}
	return name
}

// remove drops the entries of a block that has been deleted.
func (c *Cache) remove(o any) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if index := c.indexes[o]; index != nil {
		c.bytes -= index.bytes
		delete(c.indexes, o)
	}
}
