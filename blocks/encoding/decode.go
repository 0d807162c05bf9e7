package encoding

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/parquet-go/bitpack"
	"github.com/parquet-go/parquet-go/format"
	tsdbenc "github.com/prometheus/prometheus/tsdb/encoding"
)

// pageDecoder decodes a page of numericWriter in batches of deltaBlockSize values. A batch is four miniblocks of 32
// values. One block of a DELTA_BINARY_PACKED page, despite the constant's name, may hold several batches.
type pageDecoder struct {
	encoding  format.Encoding
	values    []int64 // Values of the current batch.
	rest      []byte  // Undecoded bytes.
	remaining int64   // Number of undecoded values.
	batch     [deltaBlockSize]int64

	// PLAIN and RLE_DICTIONARY pages.
	width      int    // Bytes per row.
	dictionary []byte // PLAIN-encoded entries.

	// DELTA_BINARY_PACKED pages.
	last      int64  // Last decoded value.
	base      int64  // The current block adds it to every delta.
	widths    []byte // Bit widths of the current block's remaining miniblocks.
	numWidths uint64 // Miniblocks per block.
}

// reset starts decoding a page and checks that it has the expected number of rows.
// page must have bitpack.PaddingInt64 bytes of spare capacity, because bitpack.Unpack may read past its input.
func (d *pageDecoder) reset(encoding format.Encoding, page, dictionary []byte, rows int64) error {
	d.encoding = encoding
	d.values = nil
	d.remaining = rows
	d.dictionary = dictionary
	d.widths = nil
	ok := false
	switch {
	case encoding == format.Plain:
		d.rest = page
		d.width = 8
		ok = int64(len(page)) == 8*rows
	case encoding == format.RLEDictionary && len(page) > 0:
		ok = d.startIndexes(page, rows)
	case encoding == format.DeltaBinaryPacked:
		ok = d.startDeltas(page, rows)
	}
	if !ok {
		return fmt.Errorf("invalid %s page of %d bytes for %d rows", encoding, len(page), rows)
	}
	return nil
}

// startIndexes reads the header of an RLE_DICTIONARY page. It reports whether the page is as numericWriter writes it: a
// single run of indexes that take one or two bytes each.
func (d *pageDecoder) startIndexes(page []byte, rows int64) bool {
	d.width = int(page[0] / 8) // The page starts with the bit width of an index.
	header := appendIndexHeader(make([]byte, 0, 16), d.width, rows)
	indexes, hasHeader := bytes.CutPrefix(page, header)
	d.rest = indexes
	paddedRows := (rows + 7) / 8 * 8 // Parquet bit-packs values in groups of eight.
	return hasHeader && (d.width == 1 || d.width == 2) && int64(len(indexes)) == paddedRows*int64(d.width)
}

// startDeltas reads the header of a DELTA_BINARY_PACKED page, and reports whether it is valid. The header holds the
// first value, which becomes a batch of its own.
func (d *pageDecoder) startDeltas(page []byte, rows int64) bool {
	in := tsdbenc.Decbuf{B: page}
	blockSize := in.Uvarint64()
	d.numWidths = in.Uvarint64()
	count := in.Uvarint64()
	d.last = in.Varint64()

	d.batch[0] = d.last
	d.values = d.batch[:1]
	d.rest = in.B
	d.remaining = rows - 1

	validBlocks := blockSize > 0 && blockSize%deltaBlockSize == 0 && d.numWidths == blockSize/miniblockSize
	return in.Err() == nil && validBlocks && count == uint64(rows)
}

// next decodes the next batch into d.values.
func (d *pageDecoder) next() error {
	n := min(d.remaining, deltaBlockSize)
	err := d.decode(&d.batch)
	d.values = d.batch[:n]
	return err
}

// readAfter discards the next values, and fills dst with those that follow. All must remain in the page.
func (d *pageDecoder) readAfter(discard int64, dst []int64) (err error) {
	for err == nil && (discard > 0 || len(dst) > 0) {
		switch {
		case len(d.values) > 0:
			discarded := min(discard, int64(len(d.values)))
			discard -= discarded
			copied := copy(dst, d.values[discarded:])
			d.values = d.values[int(discarded)+copied:]
			dst = dst[copied:]
		case discard >= deltaBlockSize:
			err = d.skip(discard / deltaBlockSize)
			discard %= deltaBlockSize
		case discard == 0 && len(dst) >= deltaBlockSize:
			err = d.decode((*[deltaBlockSize]int64)(dst))
			dst = dst[deltaBlockSize:]
		default:
			err = d.next()
		}
	}
	return err
}

// decode decodes the next batch into dst.
func (d *pageDecoder) decode(dst *[deltaBlockSize]int64) error {
	n := min(d.remaining, deltaBlockSize)
	if n == 0 {
		return errTruncatedPage
	}
	d.remaining -= n
	if d.encoding == format.DeltaBinaryPacked {
		return d.decodeDeltas(dst)
	}
	src := d.rest[:int(n)*d.width]
	out := dst[:n]
	dictionary := slices.Clip(d.dictionary) // Otherwise the slicing below could reach into spare capacity.
	d.rest = d.rest[len(src):]
	switch d.width { // An index beyond the dictionary panics, which columnReader.append reports as an error.
	case 1:
		for i, index := range src[:len(out)] {
			pos := 8 * int(index)
			out[i] = int64(binary.LittleEndian.Uint64(dictionary[pos : pos+8]))
		}
	case 2:
		for i := range out {
			index := binary.LittleEndian.Uint16(src[2*i:])
			out[i] = int64(binary.LittleEndian.Uint64(dictionary[8*int(index):]))
		}
	default: // PLAIN.
		for i := range out {
			out[i] = int64(binary.LittleEndian.Uint64(src[8*i:]))
		}
	}
	return nil
}

var errTruncatedPage = errors.New("truncated page")

// skip discards n full batches, which must remain in the page. It only sums the deltas.
func (d *pageDecoder) skip(n int64) error {
	d.remaining -= n * deltaBlockSize
	if d.encoding != format.DeltaBinaryPacked {
		d.rest = d.rest[int(n)*deltaBlockSize*d.width:]
		return nil
	}
	for range n {
		if err := d.readBlockHeader(); err != nil {
			return err
		}
		for _, width := range d.widths[:miniblocks] {
			size := int(width) * miniblockSize / 8
			switch {
			case width == 0:
				continue
			case width > 64 || size > len(d.rest):
				return errTruncatedPage
			case width == 8:
				d.last += sumBytes((*[miniblockSize]byte)(d.rest))
			default:
				bitpack.Unpack(d.batch[:miniblockSize], d.rest[:size], uint(width))
				sum := d.last
				for _, delta := range d.batch[:miniblockSize] {
					sum += delta
				}
				d.last = sum
			}
			d.rest = d.rest[size:]
		}
		d.last += deltaBlockSize * d.base
		d.widths = d.widths[miniblocks:]
	}
	return nil
}

// sumBytes adds eight bytes at a time, in four 16-bit lanes. The total is at most 32 * 255, so nothing overflows.
func sumBytes(b *[miniblockSize]byte) int64 {
	const evenBytes, lanes = 0x00ff00ff00ff00ff, 0x0001000100010001
	sum := uint64(0)
	for i := 0; i < len(b); i += 8 {
		word := binary.LittleEndian.Uint64(b[i:])
		sum += word&evenBytes + word>>8&evenBytes
	}
	return int64(sum * lanes >> 48) // The multiplication adds all lanes into the highest one.
}

// readBlockHeader starts the next block if the current one is exhausted.
func (d *pageDecoder) readBlockHeader() error {
	if len(d.widths) > 0 {
		return nil
	}
	base, size := binary.Varint(d.rest)
	if size <= 0 || uint64(len(d.rest)-size) < d.numWidths {
		return errTruncatedPage
	}
	d.base = base
	d.widths = d.rest[size:][:d.numWidths]
	d.rest = d.rest[size:][d.numWidths:]
	return nil
}

// decodeDeltas decodes a batch of a DELTA_BINARY_PACKED page; see delta.go. Each value is the previous one, plus
// d.base, plus a bit-packed remainder. In general, it unpacks the remainders and then sums them. Batches whose
// remainders all take no bytes, or all take one, are decoded in a single pass.
// It fills all of dst even for a short last batch: appendDeltaBlock pads the last miniblock, and gives the unused ones
// a width of 0. The surplus values, and d.last after them, are meaningless.
func (d *pageDecoder) decodeDeltas(dst *[deltaBlockSize]int64) error {
	if err := d.readBlockHeader(); err != nil {
		return err
	}
	widths := [miniblocks]byte(d.widths)
	rest := d.rest
	base := d.base
	last := d.last
	d.widths = d.widths[miniblocks:]
	switch {
	case widths == [miniblocks]byte{}: // Constant delta, typical of timestamps.
		for i := 0; i < len(dst); i += 4 {
			vals := (*[4]int64)(dst[i:])
			vals[0] = last + base
			vals[1] = last + 2*base
			vals[2] = last + 3*base
			vals[3] = last + 4*base
			last += 4 * base
		}
		d.last = last
		return nil
	case widths == [miniblocks]byte{8, 8, 8, 8} && len(rest) >= deltaBlockSize:
		src := (*[deltaBlockSize]byte)(rest)
		for i := 0; i < len(dst); i += 4 {
			in := (*[4]byte)(src[i:])
			vals := (*[4]int64)(dst[i:])
			a := last + (base + int64(in[0]))
			b := a + (base + int64(in[1]))
			c := b + (base + int64(in[2]))
			last = c + (base + int64(in[3]))
			vals[0] = a
			vals[1] = b
			vals[2] = c
			vals[3] = last
		}
		d.last = last
		d.rest = rest[deltaBlockSize:]
		return nil
	}

	for i := 0; i < miniblocks; {
		j := i + 1 // Unpack adjacent miniblocks of equal width in one call.
		for j < miniblocks && widths[j] == widths[i] {
			j++
		}
		width := widths[i]
		out := dst[i*miniblockSize : j*miniblockSize]
		size := int(width) * len(out) / 8
		if width > 64 || size > len(rest) {
			return fmt.Errorf("cannot unpack %d values of %d bits from %d bytes", len(out), width, len(rest))
		}
		if width == 0 {
			clear(out)
		} else {
			bitpack.Unpack(out, rest[:size], uint(width))
		}
		i = j
		rest = rest[size:]
	}

	for i := 0; i < len(dst); i += 4 { // Unrolled to shorten the dependency chain of the prefix sum.
		vals := (*[4]int64)(dst[i:])
		a := base + vals[0]
		b := a + base + vals[1]
		c := b + base + vals[2]
		next := last + c + base + vals[3]
		vals[0] = last + a
		vals[1] = last + b
		vals[2] = last + c
		vals[3] = next
		last = next
	}
	d.last = last
	d.rest = rest
	return nil
}
