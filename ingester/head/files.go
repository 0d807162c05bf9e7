package head

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"

	"github.com/varvedb/varve/pkg/disk"
)

// Dir is the subdirectory that holds all files of a head but its blocks.
const Dir = "head"

// The entries of Dir are named by a number and a kind, as in 00000007.wal. Each WAL gets the next number. A checkpoint
// and its chunk file have the number of the first WAL that must be replayed after loading them.
const (
	kindWAL            = "wal"       // A TSDB log of definitions and samples.
	kindDefinitions    = "series"    // A TSDB log with a second copy of the definitions.
	kindSummary        = "committed" // See walSummary.
	kindContinued      = "continued" // Empty. It says that the next WAL exists, and so reveals its deletion.
	kindChunks         = "chunks"
	kindCheckpoint     = "checkpoint"
	kindCheckpointCopy = "checkpoint-copy"

	tmpSuffix = ".tmp"
)

// fileSystem performs the file operations of a head.
type fileSystem struct {
	root string                                       // Holds the blocks and Dir.
	do   func(op, path string, do func() error) error // See Options.Intercept.
}

func (fs fileSystem) dir() string { return filepath.Join(fs.root, Dir) }

func (fs fileSystem) path(number uint32, kind string) string {
	return filepath.Join(fs.dir(), fmt.Sprintf("%08d.%s", number, kind))
}

// dirEntry is an entry of Dir.
type dirEntry struct {
	number uint32
	kind   string
	mode   os.FileMode // Only the type bits.
}

// list returns the entries of Dir whose names start with a number, as path writes it.
func (fs fileSystem) list() ([]dirEntry, error) {
	all, err := fs.readDir(fs.dir())
	if err != nil {
		return nil, err
	}
	var entries []dirEntry
	for _, e := range all {
		digits, kind, _ := strings.Cut(e.Name(), ".")
		number, err := strconv.ParseUint(digits, 10, 32)
		if err == nil && e.Name() == filepath.Base(fs.path(uint32(number), kind)) {
			entries = append(entries, dirEntry{number: uint32(number), kind: kind, mode: e.Type()})
		}
	}
	return entries, nil
}

func (fs fileSystem) readDir(path string) (entries []os.DirEntry, err error) {
	err = fs.do("list", path, func() error {
		entries, err = os.ReadDir(path)
		return err
	})
	return entries, err
}

func (fs fileSystem) open(path string) (f *os.File, err error) {
	err = fs.do("open", path, func() error {
		f, err = os.Open(path)
		return err
	})
	return f, err
}

func (fs fileSystem) create(path string) (f *os.File, err error) {
	err = fs.do("create", path, func() error {
		f, err = os.Create(path)
		return err
	})
	return f, err
}

// readAt is like f.ReadAt, but returns the part of buf that it has filled, and no error at the end of the file.
func (fs fileSystem) readAt(f *os.File, buf []byte, offset int64) ([]byte, error) {
	var n int
	err := fs.do("read", f.Name(), func() (err error) {
		n, err = f.ReadAt(buf, offset)
		return err
	})
	if errors.Is(err, io.EOF) {
		return buf[:n], nil
	}
	return buf[:n], err
}

func (fs fileSystem) writeAt(f *os.File, data []byte, offset int64) error {
	return fs.do("write", f.Name(), func() error {
		_, err := f.WriteAt(data, offset)
		return err
	})
}

func (fs fileSystem) writeAtomically(path string, data []byte) error {
	return fs.do("write atomically", path, func() error { return disk.WriteFile(path, data) })
}

func (fs fileSystem) sync(f *os.File) error { return fs.do("sync", f.Name(), f.Sync) }

func (fs fileSystem) syncDir(path string) error {
	return fs.do("sync directory", path, func() error { return disk.SyncDir(path) })
}

func (fs fileSystem) rename(from, to string) error {
	return fs.do("rename", from, func() error { return os.Rename(from, to) })
}

func (fs fileSystem) remove(path string) error {
	return fs.do("remove", path, func() error { return os.RemoveAll(path) })
}

// Everything that the head writes is divided into frames, which are checksummed one by one.
//
//	frame = length:uint32 crc32c:uint32 payload
const frameHeaderSize = 8

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// appendFrame appends a frame whose payload consists of parts, and must not be empty.
func appendFrame(dst []byte, parts ...[]byte) []byte {
	start := len(dst)
	dst = append(dst, make([]byte, frameHeaderSize)...)
	for _, part := range parts {
		dst = append(dst, part...)
	}
	payload := dst[start+frameHeaderSize:]
	binary.BigEndian.PutUint32(dst[start:], uint32(len(payload)))
	binary.BigEndian.PutUint32(dst[start+4:], crc32.Checksum(payload, castagnoli))
	return dst
}

// frameSize returns the size that the frame at the start of b claims to have, including its header.
func frameSize(b []byte) int64 {
	if len(b) < frameHeaderSize {
		return frameHeaderSize
	}
	return frameHeaderSize + int64(binary.BigEndian.Uint32(b))
}

// parseFrame returns the payload of the frame at the start of b, and whether it is intact.
func parseFrame(b []byte) (payload []byte, ok bool) {
	size := frameSize(b)
	if size == frameHeaderSize || size > int64(len(b)) { // Zeros would pass for an empty frame.
		return nil, false
	}
	payload = b[frameHeaderSize:size]
	return payload, crc32.Checksum(payload, castagnoli) == binary.BigEndian.Uint32(b[4:])
}

// frameWriter writes the same frames to one or more new files.
type frameWriter struct {
	fs      fileSystem
	files   []*os.File
	buf     []byte
	written int64
	synced  int64
}

const (
	writeBufferSize = 256 << 10
	// syncEvery bounds the bytes that one fsync writes, because the WAL may have to wait for it.
	syncEvery = 32 << 20
)

func newFrameWriter(fs fileSystem, paths ...string) (*frameWriter, error) {
	w := &frameWriter{fs: fs}
	for _, path := range paths {
		f, err := fs.create(path)
		if err != nil {
			w.close()
			return nil, err
		}
		w.files = append(w.files, f)
	}
	return w, nil
}

// offset returns the position of the next frame.
func (w *frameWriter) offset() int64 { return w.written + int64(len(w.buf)) }

func (w *frameWriter) write(payload []byte) error {
	w.buf = appendFrame(w.buf, payload)
	switch {
	case w.offset()-w.synced >= syncEvery:
		return w.sync()
	case len(w.buf) >= writeBufferSize:
		return w.flush()
	default:
		return nil
	}
}

func (w *frameWriter) flush() error {
	for _, f := range w.files {
		if err := w.fs.writeAt(f, w.buf, w.written); err != nil {
			return err
		}
	}
	w.written += int64(len(w.buf))
	w.buf = w.buf[:0]
	return nil
}

// sync makes all frames durable, but not the names of the files.
func (w *frameWriter) sync() error {
	if err := w.flush(); err != nil {
		return err
	}
	for _, f := range w.files {
		if err := w.fs.sync(f); err != nil {
			return err
		}
	}
	w.synced = w.written
	return nil
}

// close ignores errors, because only what has been synced counts.
func (w *frameWriter) close() {
	for _, f := range w.files {
		f.Close()
	}
}

// refCount keeps a file or block memory-mapped while the head or a view uses it, even after it has been deleted.
type refCount struct {
	n      atomic.Int32
	mapped io.Closer
}

// newRefCount returns a count of one.
func newRefCount(mapped io.Closer) *refCount {
	r := &refCount{mapped: mapped}
	r.retain()
	return r
}

func (r *refCount) retain() { r.n.Add(1) }

func (r *refCount) release() {
	if r.n.Add(-1) == 0 {
		r.mapped.Close() // The file was only read, so an error loses nothing.
	}
}
