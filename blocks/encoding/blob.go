package encoding

import (
	"bufio"
	"bytes"
	"crypto/sha256"
	"encoding/base64"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"iter"
	"slices"

	"github.com/klauspost/compress/zstd"
	"github.com/parquet-go/parquet-go"
	tsdbenc "github.com/prometheus/prometheus/tsdb/encoding"
)

// A file's index consists of a directory in the Parquet metadata, and of blobs that are read on demand. The blobs
// follow the last row group, where other Parquet readers do not look. See docs/reference/storage-format.md.

// blob locates a compressed part of the index, or holds a small one.
type blob struct {
	inline       []byte
	offset, size int64 // The offset is relative to the first blob until the directory is decoded.
	crc          uint32
}

// Blobs of up to maxInlineBytes compress better together with the rest of the directory.
const maxInlineBytes = 384

// blobWriter buffers the blobs of a file. It stores equal ones once, because most metrics have the same series.
type blobWriter struct {
	data    []byte
	flushed int64 // Bytes that precede data.
	byHash  map[[sha256.Size]byte]blob
}

// add takes ownership of content.
func (w *blobWriter) add(content []byte) blob {
	if len(content) <= maxInlineBytes {
		return blob{inline: content}
	}
	return w.once(sha256.Sum256(content), func() blob {
		start := len(w.data)
		w.data = compress(w.data, content)
		compressed := w.data[start:]
		return blob{offset: w.flushed + int64(start), size: int64(len(compressed)), crc: crc32.ChecksumIEEE(compressed)}
	})
}

// addStrings is like add for a list of strings, each after its length. Their size has no limit, so it writes the blob
// to out as it compresses it, like flush.
func (w *blobWriter) addStrings(out *countingWriter, list iter.Seq[string]) blob {
	var buf []byte
	content := func(dst io.Writer) {
		for s := range list {
			buf = appendString(buf[:0], s)
			_, _ = dst.Write(buf) // None of the writers below can fail.
		}
	}
	hasher := sha256.New()
	raw := countingWriter{w: hasher}
	content(&raw)
	if raw.n <= maxInlineBytes {
		var inline bytes.Buffer
		content(&inline)
		return blob{inline: inline.Bytes()}
	}
	return w.once([sha256.Size]byte(hasher.Sum(nil)), func() blob {
		w.flush(out)
		start := out.n
		crc := crc32.NewIEEE()
		compressTo(defaultCompressors, io.MultiWriter(out, crc), int(raw.n), content)
		b := blob{offset: w.flushed, size: out.n - start, crc: crc.Sum32()}
		w.flushed += b.size
		return b
	})
}

// once returns the blob whose content has the given hash, and calls store if there is none yet.
func (w *blobWriter) once(hash [sha256.Size]byte, store func() blob) blob {
	if w.byHash == nil {
		w.byHash = map[[sha256.Size]byte]blob{}
	}
	if _, ok := w.byHash[hash]; !ok {
		w.byHash[hash] = store()
	}
	return w.byHash[hash]
}

// flush writes the buffered blobs. Nothing else may be written between them and later ones.
func (w *blobWriter) flush(out *countingWriter) {
	out.write(w.data)
	w.flushed += int64(len(w.data))
	w.data = w.data[:0]
}

// finish writes the blobs, and returns the metadata value for a directory that refers to them.
func (w *blobWriter) finish(out *countingWriter, directory []byte) string {
	directory = append(appendUvarints(nil, out.n-w.flushed), directory...) // It starts with the first blob's offset.
	w.flush(out)
	return base64.RawStdEncoding.EncodeToString(compress(nil, directory)) // Metadata values must be text.
}

// appendTo appends the directory's reference to b. A size of 0 marks an inline blob.
func (b blob) appendTo(dst []byte) []byte {
	if b.size == 0 {
		return append(appendUvarints(dst, 0, int64(len(b.inline))), b.inline...)
	}
	return appendUvarints(dst, b.size, b.offset, int64(b.crc))
}

// read returns the contents of the blob, which must not be modified.
func (b blob) read(r io.ReaderAt) ([]byte, error) {
	if b.size == 0 {
		return b.inline, nil
	}
	return b.readInto(r, nil, new([]byte))
}

// readInto is like read, but overwrites dst, and uses buf for the compressed bytes.
func (b blob) readInto(r io.ReaderAt, dst []byte, buf *[]byte) ([]byte, error) {
	if b.size == 0 {
		return append(dst[:0], b.inline...), nil
	}
	*buf = slices.Grow((*buf)[:0], int(b.size))
	raw := (*buf)[:b.size]
	if n, err := r.ReadAt(raw, b.offset); n < len(raw) {
		return nil, fmt.Errorf("read %d bytes at offset %d: %w", b.size, b.offset, err)
	}
	if err := b.checkCRC(crc32.ChecksumIEEE(raw)); err != nil {
		return nil, err
	}
	return decompress(dst, raw)
}

// contentSize returns the size of the blob's contents. The result is unverified.
func (b blob) contentSize(r io.ReaderAt) (int64, error) {
	if b.size == 0 {
		return int64(len(b.inline)), nil
	}
	raw := make([]byte, min(b.size, zstd.HeaderMaxSize))
	if n, err := r.ReadAt(raw, b.offset); n < len(raw) {
		return 0, fmt.Errorf("read %d bytes at offset %d: %w", len(raw), b.offset, err)
	}
	var header zstd.Header
	err := header.Decode(raw)
	return int64(header.FrameContentSize), err
}

// eachString calls f for the strings of a blob of addStrings, without holding them all in memory, and returns their
// number. It verifies the blob only at the end. f must not retain its argument.
func (b blob) eachString(r io.ReaderAt, decoder *zstd.Decoder, f func([]byte)) (n int, _ error) {
	var content io.Reader = bytes.NewReader(b.inline)
	crc := crc32.NewIEEE()
	if b.size > 0 {
		const maxRead = 1 << 20 // Each read may be a request.
		raw := io.TeeReader(io.NewSectionReader(r, b.offset, b.size), crc)
		if err := decoder.Reset(bufio.NewReaderSize(raw, int(min(b.size, maxRead)))); err != nil {
			return 0, err
		}
		content = decoder
	}
	var value bytes.Buffer // It grows with what is read, so a corrupt size does no harm.
	for in := bufio.NewReader(content); ; n++ {
		size, err := binary.ReadUvarint(in)
		if errors.Is(err, io.EOF) {
			return n, b.checkCRC(crc.Sum32()) // Both are 0 for an inline blob.
		}
		if err != nil {
			return 0, err
		}
		value.Reset()
		if _, err := io.CopyN(&value, in, int64(size)); err != nil {
			return 0, err
		}
		f(value.Bytes())
	}
}

func (b blob) checkCRC(crc uint32) error {
	if crc != b.crc {
		return fmt.Errorf("corrupt index at offset %d: got checksum %08x, want %08x", b.offset, crc, b.crc)
	}
	return nil
}

// directoryReader decodes a directory. The caller must check Err at the end.
type directoryReader struct {
	tsdbenc.Decbuf
	firstBlob, fileSize int64
}

// readDirectory starts decoding the directory that blobWriter.finish produced for a metadata key.
func readDirectory(f *parquet.File, key string) (*directoryReader, error) {
	encoded, _ := f.Lookup(key)
	compressed, err := base64.RawStdEncoding.DecodeString(encoded)
	if err != nil {
		return nil, err
	}
	b, err := decompress(nil, compressed)
	if err != nil {
		return nil, err
	}
	in := &directoryReader{Decbuf: tsdbenc.Decbuf{B: b}, fileSize: f.Size()}
	in.firstBlob = in.number()
	return in, nil
}

func (in *directoryReader) more() bool { return len(in.B) > 0 && in.Err() == nil }

func (in *directoryReader) number() int64 { return int64(in.Uvarint64()) }

func (in *directoryReader) blob() (b blob) {
	b.size = in.number()
	if b.size == 0 {
		return blob{inline: in.UvarintBytes()}
	}
	if b.size < 0 || b.size > in.fileSize {
		in.E = fmt.Errorf("blob of %d bytes exceeds the file size", b.size)
	}
	b.offset = in.firstBlob + in.number()
	b.crc = uint32(in.number())
	return b
}

func appendUvarints(dst []byte, numbers ...int64) []byte {
	for _, n := range numbers {
		dst = binary.AppendUvarint(dst, uint64(n))
	}
	return dst
}

func appendString(dst []byte, s string) []byte {
	return append(appendUvarints(dst, int64(len(s))), s...)
}

// uvarint decodes the number at b[pos:], and returns the position after it. Unlike binary.Uvarint, it is inlined, and
// panics if b is truncated. The readers recover, and wrapReadError turns the panic into an error.
func uvarint(b []byte, pos int) (n uint64, next int) {
	for shift := uint(0); ; shift += 7 {
		c := b[pos]
		pos++
		n |= uint64(c&0x7f) << (shift & 63)
		if c < 0x80 {
			return n, pos
		}
	}
}
