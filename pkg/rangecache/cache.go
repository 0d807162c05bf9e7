package ranges

import (
	"cmp"
	"container/list"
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
)

// cache keeps pieces on disk, in two files:
//
//	pieces   places of pieceSize bytes each, for one piece
//	index    a record for each place: which piece is there, its checksums, when it was used
//
// A full cache gives the place of the piece that was not used for longest to a new one. Nothing is synced: after a
// crash the checksums tell what is whole.
type cache struct {
	pieces, index *os.File
	places        int64
	log           *slog.Logger
	metrics       *metrics
	buffers       sync.Pool // of *[pieceSize]byte

	mu      sync.Mutex // guards what follows
	known   map[key]*list.Element
	order   *list.List // of *record, longest unused first
	free    []uint32   // places
	turn    uint64     // the last record's
	failing bool       // the last piece could not be written
}

// key names a piece of an object.
type key struct {
	Object [16]byte
	Piece  uint32
}

// blockSize is how much has a checksum of its own, so that a small read does not need the whole piece.
const blockSize = 4 << 10

// record is what the index says of a place. The first fields are written, and a checksum after them.
type record struct {
	Key   key
	Place uint32
	Turn  uint64 // grows with each piece that is written, and in the order of use when the cache is closed
	Sums  [pieceSize / blockSize]uint32
}

var (
	castagnoli = crc32.MakeTable(crc32.Castagnoli)
	recordSize = int64(binary.Size(record{})) + crc32.Size
	// format begins the checksum of each record, so that those of another format are none.
	format = crc32.Checksum(fmt.Appendf(nil, "varve ranges 1, %d, %d", pieceSize, blockSize), castagnoli)
)

func openCache(cfg Config, log *slog.Logger, m *metrics) (*cache, error) {
	c := &cache{
		places: cfg.Bytes / (pieceSize + recordSize), log: log, metrics: m,
		buffers: sync.Pool{New: func() any { return new([pieceSize]byte) }},
		known:   map[key]*list.Element{}, order: list.New(),
	}
	if c.places == 0 {
		return c, nil
	}
	err := os.MkdirAll(cfg.Dir, 0o777)
	if err == nil {
		c.pieces, err = os.OpenFile(filepath.Join(cfg.Dir, "pieces"), os.O_RDWR|os.O_CREATE, 0o666)
	}
	if err == nil {
		c.index, err = os.OpenFile(filepath.Join(cfg.Dir, "index"), os.O_RDWR|os.O_CREATE, 0o666)
	}
	if err == nil {
		err = c.load()
	}
	return c, err
}

// load finds the pieces of an earlier process, and gives back the room that this one may not have.
func (c *cache) load() error {
	index, err := io.ReadAll(io.LimitReader(c.index, c.places*recordSize))
	if err != nil {
		return err
	}
	var found []*record
	for place := c.places - 1; place >= 0; place-- {
		if at := place * recordSize; at+recordSize <= int64(len(index)) {
			if r := (&record{}); r.decode(index[at:at+recordSize]) && int64(r.Place) == place {
				found = append(found, r)
				continue
			}
		}
		c.free = append(c.free, uint32(place))
	}
	slices.SortFunc(found, func(a, b *record) int { return cmp.Compare(a.Turn, b.Turn) })
	for _, r := range found {
		c.add(r)
		c.turn = r.Turn
	}
	info, err := c.pieces.Stat()
	if err != nil || info.Size() <= c.places*pieceSize {
		return err
	}
	return errors.Join(c.pieces.Truncate(c.places*pieceSize), c.index.Truncate(c.places*recordSize))
}

func (r *record) decode(b []byte) bool {
	n, err := binary.Decode(b, binary.LittleEndian, r)
	return err == nil && binary.LittleEndian.Uint32(b[n:]) == crc32.Update(format, castagnoli, b[:n])
}

func (c *cache) writeRecord(r *record) error {
	b, err := binary.Append(nil, binary.LittleEndian, r)
	if err != nil {
		return err
	}
	b = binary.LittleEndian.AppendUint32(b, crc32.Update(format, castagnoli, b))
	_, err = c.index.WriteAt(b, int64(r.Place)*recordSize)
	return err
}

// add makes a piece known as the one that was used last. The caller holds mu.
func (c *cache) add(r *record) {
	c.drop(c.known[r.Key]) // there is an older one where that was damaged
	c.known[r.Key] = c.order.PushBack(r)
}

// drop forgets a piece, if there is one, and frees its place. The caller holds mu.
func (c *cache) drop(e *list.Element) {
	if e != nil {
		r := c.order.Remove(e).(*record)
		delete(c.known, r.Key)
		c.free = append(c.free, r.Place)
	}
}

// forget drops all pieces of an object.
func (c *cache) forget(object [16]byte) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for k, e := range c.known {
		if k.Object == object {
			c.drop(e)
		}
	}
}

func (c *cache) has(k key) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.known[k] != nil
}

// read copies the part of a piece that begins at from, if the piece is there and that part is whole. size is that of
// the piece.
func (c *cache) read(k key, part []byte, from, size int64) bool {
	c.mu.Lock()
	e := c.known[k]
	if e == nil {
		c.mu.Unlock()
		return false
	}
	c.order.MoveToBack(e)
	c.mu.Unlock()

	r := e.Value.(*record)
	buffer := c.buffers.Get().(*[pieceSize]byte)
	defer c.buffers.Put(buffer)
	first := from / blockSize * blockSize
	end := min((from+int64(len(part))+blockSize-1)/blockSize*blockSize, size)
	_, err := c.pieces.ReadAt(buffer[first:end], int64(r.Place)*pieceSize+first)
	whole := err == nil
	for at := first; at < end && whole; at += blockSize {
		whole = crc32.Checksum(buffer[at:min(at+blockSize, end)], castagnoli) == r.Sums[at/blockSize]
	}
	if whole {
		copy(part, buffer[from:])
		return true
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.known[k] == e { // else its place was given away meanwhile
		c.drop(e)
		c.metrics.damage.Inc()
		c.log.Warn("a piece in the cache is damaged and will be fetched again",
			"file", c.pieces.Name(), "place", r.Place, "err", err)
	}
	return false
}

// write keeps a piece, if that is possible.
func (c *cache) write(k key, data []byte) {
	r := &record{Key: k}
	if !c.place(r) {
		return
	}
	for at := 0; at < len(data); at += blockSize {
		r.Sums[at/blockSize] = crc32.Checksum(data[at:min(at+blockSize, len(data))], castagnoli)
	}
	_, err := c.pieces.WriteAt(data, int64(r.Place)*pieceSize)
	if err == nil {
		err = c.writeRecord(r)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if err == nil {
		c.add(r)
	} else {
		c.free = append(c.free, r.Place)
		c.metrics.unkept.Inc()
		if !c.failing {
			c.log.Warn("what is read from the bucket cannot be kept in the cache", "file", c.pieces.Name(), "err", err)
		}
	}
	c.failing = err != nil
}

// place finds a place for a new piece, if need be that of the piece that was not used for longest.
func (c *cache) place(r *record) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.free) == 0 {
		c.drop(c.order.Front())
	}
	if len(c.free) == 0 {
		return false // there is none, or all are being written
	}
	c.turn++
	r.Turn, r.Place = c.turn, c.free[len(c.free)-1]
	c.free = c.free[:len(c.free)-1]
	return true
}

// close notes in which order the pieces were used.
func (c *cache) close() error {
	if c.places == 0 {
		return nil
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	var err error
	for e := c.order.Front(); e != nil && err == nil; e = e.Next() {
		c.turn++
		r := *e.Value.(*record)
		r.Turn = c.turn
		err = c.writeRecord(&r)
	}
	return errors.Join(err, c.pieces.Close(), c.index.Close())
}
