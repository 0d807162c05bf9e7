package encoding

import (
	"encoding/binary"
	"errors"
	"io"
	"slices"
)

// EachChunk calls fn for each native histogram chunk in rows [first, first+n). fn may retain the chunk. r must read the
// same bytes that the file was opened with.
// In a raw block, a chunk is a TSDB chunk after its encoding byte; otherwise it comes from downsample.EncodePoints.
func (f *File) EachChunk(r io.ReaderAt, first, n int64, fn func(chunk []byte) error) (err error) {
	cr := columnReader{file: f, r: r, name: "chunks", column: f.indexes.chunk}
	// Lengths are not validated below. A corrupt one panics, and fail turns the panic into an error.
	defer func() { err = cr.fail(recover(), err) }()
	if f.indexes.chunk < 0 {
		return errors.New("file has no chunk column")
	}
	for end := first + n; first < end; first = cr.end {
		// This loads the page that contains the row. The page holds rows [cr.first, cr.end).
		if err := cr.load(first); err != nil {
			return err
		}
		rest := cr.page // PLAIN-encoded: each chunk follows its length.
		for row := cr.first; row < min(cr.end, end); row++ {
			next := 4 + int(binary.LittleEndian.Uint32(rest))
			if row >= first {
				chunk := rest[4:next:len(rest)] // The capacity makes a corrupt length panic instead of reading past the page.
				if err := fn(slices.Clone(chunk)); err != nil {
					return err
				}
			}
			rest = rest[next:]
		}
	}
	return nil
}
