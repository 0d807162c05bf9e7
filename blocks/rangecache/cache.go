package rangecache

import (
	"container/list"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/loop"
)

// cache is an on-disk LRU cache of segments, the fixed-size pieces of objects. The file "segments" is an array of slots
// (unrelated to package slots) that hold one segment each, and the file "index" has one record per slot. Neither file
// is synced, because checksums detect torn writes after a crash.
type cache struct {
	segments, index *os.File
	cfg             Config
	log             *slog.Logger
	metrics         *metrics
	buffers         sync.Pool          // of *[segmentSize]byte
	stop            context.CancelFunc // ends keepFitting; nil if the cache is disabled
	fitting         sync.WaitGroup

	resizeMu sync.RWMutex // read-locked by each write, so that none extends a file that fit has truncated
	numSlots atomic.Int64

	mu      sync.Mutex // guards the fields below
	entries map[key]*list.Element
	lru     *list.List // of *record, least recently used first
	free    []uint32   // unused slots
	failing bool       // the last write failed
}

// key identifies a segment of an object.
type key struct {
	Object  [16]byte
	Segment uint32
}

// pageSize is the checksum granularity, which lets a small read avoid loading the whole segment.
const pageSize = 4 << 10

// record is an index entry. It is stored in little-endian order, followed by a CRC-32C.
type record struct {
	Key  key
	Slot uint32
	Sums [segmentSize / pageSize]uint32 // CRC-32C of each page
}

var (
	castagnoli = crc32.MakeTable(crc32.Castagnoli)
	recordSize = int64(binary.Size(record{})) + crc32.Size
	slotSize   = segmentSize + recordSize
	// formatSeed seeds record checksums, which invalidates records written in another format.
	formatSeed = crc32.Checksum(fmt.Appendf(nil, "varve ranges 2, %d, %d", segmentSize, pageSize), castagnoli)
)

func openCache(cfg Config, log *slog.Logger, m *metrics) (*cache, error) {
	c := &cache{
		cfg:     cfg,
		log:     log,
		metrics: m,
		buffers: sync.Pool{New: func() any { return new([segmentSize]byte) }},
		entries: map[key]*list.Element{},
		lru:     list.New(),
	}
	if cfg.Dir == "" {
		return c, nil
	}
	segments := filepath.Join(cfg.Dir, "segments")
	index := filepath.Join(cfg.Dir, "index")
	if cfg.Bytes < slotSize {
		// The cache is disabled, so nothing would shrink the files of an earlier process.
		_ = os.Remove(segments)
		_ = os.Remove(index)
		return c, nil
	}

	err := os.MkdirAll(cfg.Dir, 0o777)
	if err != nil {
		return nil, err
	}
	c.segments, err = os.OpenFile(segments, os.O_RDWR|os.O_CREATE, 0o666)
	if err != nil {
		return nil, err
	}
	c.index, err = os.OpenFile(index, os.O_RDWR|os.O_CREATE, 0o666)
	if err != nil {
		return nil, err
	}
	if err := c.load(); err != nil {
		return nil, err
	}

	ctx, stop := context.WithCancel(context.Background())
	c.stop = stop
	c.fitting.Go(func() { c.keepFitting(ctx) })
	return c, nil
}

// load restores the index, but not its LRU order.
func (c *cache) load() error {
	maxSlots := c.cfg.Bytes / slotSize
	index, err := io.ReadAll(io.LimitReader(c.index, maxSlots*recordSize))
	if err != nil {
		return err
	}
	c.numSlots.Store(int64(len(index)) / recordSize)
	// Go backward, because allocate takes from the end of c.free, and low slots keep the files short.
	for slot := c.numSlots.Load() - 1; slot >= 0; slot-- {
		r := &record{}
		encoded := index[slot*recordSize:][:recordSize]
		if r.decode(encoded) && int64(r.Slot) == slot {
			c.add(r)
		} else {
			c.free = append(c.free, uint32(slot))
		}
	}
	return c.fit()
}

// keepFitting calls fit until ctx is done, because other files on the disk, such as an ingester's WAL, also grow while
// there are no queries.
func (c *cache) keepFitting(ctx context.Context) {
	failing := false
	for loop.Sleep(ctx, disk.PollInterval) == nil {
		err := c.fit()
		if err != nil && !failing {
			c.log.Warn("failed to fit range cache to free disk space", "dir", c.cfg.Dir, "err", err)
		}
		failing = err != nil
	}
}

// fit limits the cache to Config.Bytes, and to half of the space that other files leave beyond Config.Reserve, and
// truncates the files accordingly. The other half lets a compactor start its jobs. If the free space is unknown, as
// when the directory was deleted, the cache is emptied.
func (c *cache) fit() error {
	c.resizeMu.Lock()
	defer c.resizeMu.Unlock()
	info, err := c.segments.Stat()
	if err != nil {
		return err
	}

	var slots int64
	free, freeErr := disk.Free(c.cfg.Dir)
	if freeErr == nil {
		// Short segments leave holes, so the file's size would overstate what truncating it frees.
		spare := max(0, free+disk.Allocated(info)-c.cfg.Reserve)
		slots = min(c.cfg.Bytes, spare/2) / slotSize
	}
	c.setSlots(slots)
	if info.Size() <= slots*segmentSize {
		return freeErr
	}
	return errors.Join(freeErr, c.segments.Truncate(slots*segmentSize), c.index.Truncate(slots*recordSize))
}

// setSlots adds or removes slots at the end. The caller must hold resizeMu.
func (c *cache) setSlots(n int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	old := c.numSlots.Swap(n)
	if n >= old {
		var added []uint32
		for slot := n - 1; slot >= old; slot-- {
			added = append(added, uint32(slot))
		}
		c.free = slices.Insert(c.free, 0, added...) // They are used last, which keeps the files short.
		return
	}
	for _, e := range c.entries {
		if int64(e.Value.(*record).Slot) >= n {
			c.drop(e)
		}
	}
	c.free = slices.DeleteFunc(c.free, func(slot uint32) bool { return int64(slot) >= n })
}

// decode reads what writeRecord has written, and reports whether it is intact.
func (r *record) decode(b []byte) bool {
	n, err := binary.Decode(b, binary.LittleEndian, r)
	return err == nil && binary.LittleEndian.Uint32(b[n:]) == crc32.Update(formatSeed, castagnoli, b[:n])
}

func (c *cache) writeRecord(r *record) error {
	b, err := binary.Append(nil, binary.LittleEndian, r)
	if err != nil {
		return err
	}
	b = binary.LittleEndian.AppendUint32(b, crc32.Update(formatSeed, castagnoli, b))
	_, err = c.index.WriteAt(b, int64(r.Slot)*recordSize)
	return err
}

// add inserts r as the most recently used entry. The caller must hold mu.
func (c *cache) add(r *record) {
	c.drop(c.entries[r.Key]) // drop does not erase records on disk, so load can find two for one key
	c.entries[r.Key] = c.lru.PushBack(r)
}

// drop removes e, if non-nil, and frees its slot. The caller must hold mu.
func (c *cache) drop(e *list.Element) {
	if e != nil {
		r := c.lru.Remove(e).(*record)
		delete(c.entries, r.Key)
		c.free = append(c.free, r.Slot)
	}
}

// evict drops all segments of an object.
func (c *cache) evict(object [16]byte) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for k, e := range c.entries {
		if k.Object == object {
			c.drop(e)
		}
	}
}

func (c *cache) has(k key) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.entries[k] != nil
}

// read fills dst from offset from of a segment of the given size. It reports whether the data was cached and intact.
func (c *cache) read(k key, dst []byte, from, size int64) bool {
	c.mu.Lock()
	e := c.entries[k]
	if e == nil {
		c.mu.Unlock()
		return false
	}
	c.lru.MoveToBack(e)
	c.mu.Unlock()

	// A record never changes after add, so it needs no lock. If its slot is reused meanwhile, the checksums fail.
	r := e.Value.(*record)
	buffer := c.buffers.Get().(*[segmentSize]byte)
	defer c.buffers.Put(buffer)
	// Read whole pages, so that their checksums can be verified. The buffer has the offsets of the segment.
	to := from + int64(len(dst))
	first := from / pageSize * pageSize
	end := min((to+pageSize-1)/pageSize*pageSize, size)
	_, err := c.segments.ReadAt(buffer[first:end], int64(r.Slot)*segmentSize+first)
	if err == nil && r.pagesIntact(buffer[:end], first) {
		copy(dst, buffer[from:])
		return true
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	if c.entries[k] == e { // otherwise the segment was evicted during the unlocked read, which is not corruption
		c.drop(e)
		c.metrics.corruptions.Inc()
		c.log.Warn("dropping corrupt range cache segment", "file", c.segments.Name(), "slot", r.Slot, "err", err)
	}
	return false
}

// pagesIntact reports whether the pages of segment from the offset first on match their checksums.
func (r *record) pagesIntact(segment []byte, first int64) bool {
	end := int64(len(segment))
	for off := first; off < end; off += pageSize {
		page := segment[off:min(off+pageSize, end)]
		if crc32.Checksum(page, castagnoli) != r.Sums[off/pageSize] {
			return false
		}
	}
	return true
}

// write stores a segment on a best-effort basis.
func (c *cache) write(k key, data []byte) {
	c.resizeMu.RLock()
	defer c.resizeMu.RUnlock()
	r := &record{Key: k}
	if !c.allocate(r) {
		return
	}
	err := c.writeSlot(r, data) // The slot is neither free nor listed, so this needs no mu.

	c.mu.Lock()
	defer c.mu.Unlock()
	if err != nil {
		c.free = append(c.free, r.Slot)
		c.metrics.writeFailures.Inc()
		if !c.failing {
			c.log.Warn("failed to write to range cache, queries may be slower", "file", c.segments.Name(), "err", err)
		}
		c.failing = true
		return
	}
	c.add(r)
	c.failing = false
}

// writeSlot sets the checksums of r, and writes the segment and then the record.
func (c *cache) writeSlot(r *record, data []byte) error {
	for off := 0; off < len(data); off += pageSize {
		page := data[off:min(off+pageSize, len(data))]
		r.Sums[off/pageSize] = crc32.Checksum(page, castagnoli)
	}
	if _, err := c.segments.WriteAt(data, int64(r.Slot)*segmentSize); err != nil {
		return err
	}
	return c.writeRecord(r)
}

// allocate assigns r a slot, evicting the least recently used segment if necessary.
func (c *cache) allocate(r *record) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.free) == 0 {
		c.drop(c.lru.Front())
	}
	if len(c.free) == 0 {
		return false // the cache is disabled, or every slot is being written
	}
	r.Slot = c.free[len(c.free)-1]
	c.free = c.free[:len(c.free)-1]
	return true
}

func (c *cache) close() error {
	if c.stop == nil {
		return nil
	}
	c.stop()
	c.fitting.Wait()
	return errors.Join(c.segments.Close(), c.index.Close())
}
