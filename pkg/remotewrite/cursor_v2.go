package remotewrite

import (
	"errors"
	"fmt"
	"slices"

	"github.com/varvedb/varve/pkg/series"
)

// readSymbols makes a first pass over a 2.0 Request, because symbols (4) may follow the timeseries (5) that use them.
// The numbers are protobuf fields. 2.0 does not use fields 1 to 3, so they indicate that a 1.0 request was sent.
func (c *Cursor) readSymbols() error {
	b := c.body
	for i := 0; i < len(b); {
		tag, j := uvarint(b, i)
		if j < 0 {
			c.fail(b, i, varintError(j))
			return c.err
		}
		next := j
		switch {
		case tag == 4<<3|wireBytes:
			var s []byte
			if s, next = bytesField(b, j); next >= 0 {
				if !c.reserve(symbolBytes) {
					return c.err
				}
				c.symbols = append(c.symbols, span{uint32(next - len(s)), uint32(len(s))})
			}
		case tag == 5<<3|wireBytes:
			_, next = bytesField(b, j)
		case tag>>3 == 4 || tag>>3 == 5:
			c.fail(b, i, wireTypeError("Request", tag))
		case tag>>3 >= 1 && tag>>3 <= 3:
			c.fail(b, i, versionError(tag, "remote write 1.0"))
		default:
			next = c.skip(b, i, j, tag)
		}
		if c.err == nil && next < 0 {
			c.fail(b, j, varintError(next))
		}
		if c.err != nil {
			return c.err
		}
		i = next
	}
	if len(b) == 0 {
		return nil
	}
	switch {
	case len(c.symbols) == 0:
		c.fail(b, 0, errors.New("no symbols; the first symbol must be the empty string"))
	case c.symbols[0].len != 0:
		c.fail(b, int(c.symbols[0].off), errors.New("the first symbol is not the empty string"))
	}
	return c.err
}

// nextV2 decodes a Request up to and including the next series. readSymbols has validated the top-level fields.
func (c *Cursor) nextV2() bool {
	b := c.body
	for i := c.pos; i < len(b); {
		tag, j := uvarint(b, i)
		if tag == 5<<3|wireBytes {
			var msg []byte
			msg, c.pos = bytesField(b, j)
			return c.seriesV2(msg)
		}
		if i = c.skip(b, i, j, tag); i < 0 {
			return false
		}
	}
	c.pos = len(b)
	return false
}

// seriesV2 decodes a TimeSeries: labels_refs (1), samples (2), histograms (3), exemplars (4) and metadata (5).
func (c *Cursor) seriesV2(msg []byte) bool {
	c.beginSeries()
	if !c.reserve(entryBytes) {
		return false
	}
	c.refs = c.refs[:0]
	var meta metadataRefs
	for i := 0; i < len(msg); {
		tag, j := uvarint(msg, i)
		if j < 0 {
			return c.fail(msg, i, varintError(j))
		}
		n := tag >> 3
		if n == 0 || n > 5 {
			if i = c.skip(msg, i, j, tag); i < 0 {
				return false
			}
			continue
		}
		if tag == 1<<3|wireVarint {
			if i = c.ref(msg, j); i < 0 {
				return false
			}
			continue
		}
		if tag&7 != wireBytes {
			return c.fail(msg, i, wireTypeError("TimeSeries", tag))
		}
		data, next := bytesField(msg, j)
		if next < 0 {
			return c.fail(msg, j, varintError(next))
		}
		ok := true
		switch n {
		case 1:
			ok = c.packedRefs(data)
		case 2:
			ok = c.sample(data)
		case 3:
			ok = c.histogramV2(data)
		case 4:
			ok = c.exemplarV2(data)
		case 5:
			ok = c.metadataV2(data, &meta)
		}
		if !ok {
			return false
		}
		i = next
	}
	c.message = msg
	c.current.Refs = c.refs
	c.endSeries()
	return c.resolveMetadata(msg, meta)
}

// resolveLabels builds the encoded labels of the current series from its references.
func (c *Cursor) resolveLabels() ([]byte, bool) {
	if len(c.rawLabels) > 0 {
		return c.rawLabels, true // Already resolved.
	}
	oldCap := cap(c.rawLabels)
	var ok bool
	c.rawLabels, ok = c.resolve(c.message, c.rawLabels, c.current.Refs, c.limits.SeriesLabels)
	return c.rawLabels, ok && c.reserve(cap(c.rawLabels)-oldCap)
}

// ref appends the symbol reference at msg[i:] to c.refs. It returns the index after it, which is negative on error.
func (c *Cursor) ref(msg []byte, i int) int {
	v, next := uvarint(msg, i)
	if next < 0 {
		c.fail(msg, i, varintError(next))
		return next
	}
	if len(c.refs) == cap(c.refs) {
		if !c.reserve(2 * refBytes * len(c.refs)) { // The append below will grow the slice.
			return -1
		}
	}
	c.refs = append(c.refs, uint32(v))
	return next
}

func (c *Cursor) packedRefs(data []byte) bool {
	if needed := len(c.refs) + len(data); needed > cap(c.refs) {
		if !c.reserve(refBytes * needed) {
			return false
		}
		c.refs = slices.Grow(c.refs, len(data))
	}
	refs := c.refs
	for i := 0; i < len(data); {
		if data[i] < 0x80 { // Inlined uvarint for one- and two-byte values.
			refs = append(refs, uint32(data[i]))
			i++
			continue
		}
		if i+1 < len(data) && data[i+1] < 0x80 {
			refs = append(refs, uint32(data[i]&0x7f)|uint32(data[i+1])<<7)
			i += 2
			continue
		}
		v, next := uvarint(data, i)
		if next < 0 {
			return c.fail(data, i, varintError(next))
		}
		refs = append(refs, uint32(v))
		i = next
	}
	c.refs = refs
	return true
}

// resolve appends the encoded labels for refs to dst. Once it has appended more than limit bytes, it only validates the
// remaining references.
func (c *Cursor) resolve(msg, dst []byte, refs []uint32, limit int) ([]byte, bool) {
	if len(refs)%2 != 0 {
		return dst, c.fail(msg, 0, fmt.Errorf("odd number of label references: %d", len(refs)))
	}
	start := len(dst)
	for i := 0; i+1 < len(refs); i += 2 {
		name, value := refs[i], refs[i+1]
		if int(max(name, value)) >= len(c.symbols) {
			err := fmt.Errorf("label references %d and %d out of range for %d symbols", name, value, len(c.symbols))
			return dst, c.fail(msg, 0, err)
		}
		if len(dst)-start > limit {
			continue
		}
		dst = appendLabel(dst, c.symbol(name), c.symbol(value))
	}
	if c.resolved += len(dst) - start; c.resolved > c.limits.Resolved {
		c.err = series.Errorf(series.Invalid, "decode request of %d bytes: expanded labels exceed %d bytes: %w",
			len(c.body), c.limits.Resolved, ErrTooLarge)
		return dst, false
	}
	return dst, true
}

func (c *Cursor) symbol(ref uint32) []byte {
	s := c.symbols[ref]
	return c.body[s.off : s.off+s.len]
}

// appendLabel is series.AppendLabel with a fast path for short labels, since this dominates the cost of decoding 2.0.
func appendLabel(dst, name, value []byte) []byte {
	pair := len(name) + len(value) + 4
	if pair > 127 {
		return series.AppendLabel(dst, name, value)
	}
	n := len(dst)
	dst = slices.Grow(dst, pair+2)[:n+pair+2]
	b := dst[n:]
	b[0], b[1], b[2], b[3] = 1<<3|wireBytes, byte(pair), 1<<3|wireBytes, byte(len(name))
	b = b[4+copy(b[4:], name):]
	b[0], b[1] = 2<<3|wireBytes, byte(len(value))
	copy(b[2:], value)
	return dst
}

// maxExemplarLabelBytes limits the encoded labels of an exemplar. Valid ones have at most 128 characters, or 512 bytes,
// so labels that are truncated at this limit always fail validation.
const maxExemplarLabelBytes = 8 << 10

// exemplarV2 decodes an Exemplar: labels_refs (1), value (2) and timestamp (3).
func (c *Cursor) exemplarV2(msg []byte) bool {
	if !c.reserve(exemplarBytes) {
		return false
	}
	var e series.Exemplar
	seriesRefs := len(c.refs) // The exemplar's references are appended temporarily.
	for i := 0; i < len(msg); {
		tag, j := uvarint(msg, i)
		if j < 0 {
			return c.fail(msg, i, varintError(j))
		}
		var next int
		switch tag {
		case 1<<3 | wireVarint:
			if next = c.ref(msg, j); next < 0 {
				return false
			}
		case 1<<3 | wireBytes:
			var data []byte
			if data, next = bytesField(msg, j); next >= 0 && !c.packedRefs(data) {
				return false
			}
		case 2<<3 | wireFixed64:
			e.V, next = fixed64(msg, j)
		case 3<<3 | wireVarint:
			var t uint64
			t, next = uvarint(msg, j)
			e.T = int64(t)
		default:
			if n := tag >> 3; n >= 1 && n <= 3 {
				return c.fail(msg, i, wireTypeError("Exemplar", tag))
			}
			if next = c.skip(msg, i, j, tag); next < 0 {
				return false
			}
		}
		if next < 0 {
			return c.fail(msg, j, varintError(next))
		}
		i = next
	}
	start := len(c.arena)
	var ok bool
	if c.arena, ok = c.resolve(msg, c.arena, c.refs[seriesRefs:], maxExemplarLabelBytes); !ok {
		return false
	}
	c.refs = c.refs[:seriesRefs]
	if !c.reserve(len(c.arena) - start) {
		return false
	}
	e.Labels = c.arena[start:len(c.arena):len(c.arena)]
	c.batch.Exemplars = append(c.batch.Exemplars, e)
	return true
}

type metadataRefs struct {
	typ        uint64
	help, unit uint32
}

// metadataV2 decodes a Metadata: type (1), help_ref (3) and unit_ref (4). It merges into m, as protobuf requires.
func (c *Cursor) metadataV2(msg []byte, m *metadataRefs) bool {
	for i := 0; i < len(msg); {
		tag, j := uvarint(msg, i)
		if j < 0 {
			return c.fail(msg, i, varintError(j))
		}
		var v uint64
		var next int
		switch tag {
		case 1<<3 | wireVarint:
			v, next = uvarint(msg, j)
			m.typ = v
		case 3<<3 | wireVarint:
			v, next = uvarint(msg, j)
			m.help = uint32(v)
		case 4<<3 | wireVarint:
			v, next = uvarint(msg, j)
			m.unit = uint32(v)
		default:
			if n := tag >> 3; n == 1 || n == 3 || n == 4 {
				return c.fail(msg, i, wireTypeError("Metadata", tag))
			}
			if next = c.skip(msg, i, j, tag); next < 0 {
				return false
			}
		}
		if next < 0 {
			return c.fail(msg, j, varintError(next))
		}
		i = next
	}
	return true
}

func (c *Cursor) resolveMetadata(msg []byte, m metadataRefs) bool {
	if int(max(m.help, m.unit)) >= len(c.symbols) {
		err := fmt.Errorf("metadata references %d and %d out of range for %d symbols", m.help, m.unit, len(c.symbols))
		return c.fail(msg, 0, err)
	}
	c.current.Metadata = Metadata{Type: metricType(m.typ), Help: c.symbol(m.help), Unit: c.symbol(m.unit)}
	return true
}
