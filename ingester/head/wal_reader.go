package head

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"path/filepath"
	"strconv"
)

// TSDB's own reader stops at the first damaged byte of a log. The reader in this file continues with the next intact
// record.
//
// A segment consists of pages. A record is split into fragments so that none crosses a page; see
// tsdb/docs/format/wal.md in Prometheus' repository.
//
//	fragment = type:byte length:uint16 crc32c:uint32 data
const (
	logPageSize        = 32 << 10
	fragmentHeaderSize = 7

	fragmentFull  = 1
	fragmentFirst = 2
	fragmentLast  = 4 // Type 3 is a middle fragment, which needs no special handling.
)

// logReader reads the intact records of a log. It need not notice each fragment that is missing or has the wrong type,
// because a record is a frame, which has a checksum of its own.
type logReader struct {
	visit func(payload []byte) error // Gets a record without its nonce.
	nonce uint64                     // Random prefix of each record. If 0, it is taken from the first record.

	segments int
	record   []byte // The fragments so far.
	skipped  int64  // Unreadable bytes before the last intact record.
	trailing int64  // Unreadable bytes after it.
}

// readLog reads the segments in dir. A missing directory counts as empty.
func (r *logReader) readLog(ctx context.Context, fs fileSystem, dir string) error {
	segments, err := fs.readDir(dir)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	for _, segment := range segments {
		if _, err := strconv.Atoi(segment.Name()); err != nil || segment.IsDir() {
			continue
		}
		r.segments++
		if err := r.readSegment(ctx, fs, filepath.Join(dir, segment.Name())); err != nil {
			return err
		}
	}
	r.dropRecord()
	return nil
}

func (r *logReader) readSegment(ctx context.Context, fs fileSystem, path string) error {
	f, err := fs.open(path)
	if err != nil {
		return err
	}
	defer f.Close()
	// The previous process may have been killed before it synced the segment. If this process shuts down cleanly and the
	// power fails afterwards, the next process would not suspect a loss.
	if err := fs.sync(f); err != nil {
		return err
	}
	buf := make([]byte, logPageSize)
	for offset := int64(0); ctx.Err() == nil; offset += logPageSize {
		page, err := fs.readAt(f, buf, offset)
		if err != nil || len(page) == 0 {
			return err
		}
		if err := r.readPage(page); err != nil {
			return fmt.Errorf("replay %s near offset %d: %w", path, offset, err)
		}
	}
	return ctx.Err()
}

func (r *logReader) readPage(page []byte) error {
	// No fragment starts in the trailing zeros, but the last fragment may end in them, so the zeros are not cut off.
	padding := len(page) - len(bytes.TrimRight(page, "\x00"))
	for len(page) > padding {
		typ, data, ok := parseFragment(page)
		if !ok { // The length may be damaged too, so the next fragment can start anywhere.
			r.trailing++
			page = page[1:]
			continue
		}
		page = page[fragmentHeaderSize+len(data):]
		if typ == fragmentFull || typ == fragmentFirst {
			r.dropRecord()
		}
		r.record = append(r.record, data...)
		if typ == fragmentFull || typ == fragmentLast {
			if err := r.finishRecord(); err != nil {
				return err
			}
		}
	}
	return nil
}

// parseFragment returns the fragment at the start of b, and whether it is intact.
func parseFragment(b []byte) (typ byte, data []byte, ok bool) {
	if len(b) < fragmentHeaderSize || b[0] < fragmentFull || b[0] > fragmentLast {
		return 0, nil, false
	}
	end := fragmentHeaderSize + int(binary.BigEndian.Uint16(b[1:]))
	if end > len(b) {
		return 0, nil, false
	}
	data = b[fragmentHeaderSize:end]
	return b[0], data, crc32.Checksum(data, castagnoli) == binary.BigEndian.Uint32(b[3:])
}

// finishRecord passes the collected fragments to visit if they form an intact record, and otherwise drops them.
func (r *logReader) finishRecord() error {
	payload, ok := parseFrame(r.record)
	if !ok || len(payload) < nonceSize {
		r.dropRecord()
		return nil
	}
	nonce := binary.BigEndian.Uint64(payload)
	if r.nonce == 0 {
		r.nonce = nonce
	}
	// After damage, readPage searches byte by byte, and could find a record that a client has forged inside its data,
	// such as histogram buckets. A client cannot know the nonce.
	if nonce != r.nonce {
		r.dropRecord()
		return nil
	}
	r.record = r.record[:0]
	// Damage that is followed by an intact record cannot be a torn last write.
	// Replay sets Damage.Torn only if skipped is 0.
	r.skipped += r.trailing
	r.trailing = 0
	return r.visit(payload[nonceSize:])
}

// dropRecord discards the collected fragments, if any, and counts them as unreadable.
func (r *logReader) dropRecord() {
	r.trailing += int64(len(r.record))
	r.record = r.record[:0]
}
