package remotewrite

import (
	"errors"
	"fmt"
	"slices"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/varvedb/varve/pkg/series"
)

// readSymbols makes a first pass over a 2.0 Request, because symbols (4) may follow the timeseries (5) that use them.
// The numbers are protobuf fields. 2.0 does not use fields 1 to 3, so they indicate that a 1.0 request was sent.
func (c *Cursor) readSymbols() {
	m := message{b: c.body}
	for m.next() {
		switch {
		case m.tag == 4<<3|wireBytes:
			// reserve accounts for memory. Like check and fail, it returns false after setting c.err.
			if !c.reserve(symbolBytes) {
				return
			}
			// m.value is the length of the field's content, which ends at m.end.
			c.symbols = append(c.symbols, span{off: uint32(m.end) - uint32(m.value), len: uint32(m.value)})
		case m.tag>>3 <= 3:
			m.fail(versionError(m.tag, "remote write 1.0"))
		case m.tag != 5<<3|wireBytes:
			m.skip("Request", 4, 5)
		}
	}
	if !c.check(&m) || len(c.body) == 0 {
		return
	}

	switch {
	case len(c.symbols) == 0:
		c.fail(c.body, 0, errors.New("no symbols; the first symbol must be the empty string"))
	case c.symbols[0].len != 0:
		c.fail(c.body, int(c.symbols[0].off), errors.New("the first symbol is not the empty string"))
	}
}

// nextV2 decodes a Request up to and including the next series. readSymbols has validated the top-level fields.
func (c *Cursor) nextV2() bool {
	for c.request.next() {
		if c.request.tag == 5<<3|wireBytes {
			return c.seriesV2(c.request.bytes())
		}
	}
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
	m := message{b: msg}
	for m.next() {
		ok := true
		switch m.tag {
		case 1<<3 | wireVarint:
			ok = c.addRef(m.value)
		case 1<<3 | wireBytes:
			ok = c.packedRefs(m.bytes())
		case 2<<3 | wireBytes:
			ok = c.sample(m.bytes())
		case 3<<3 | wireBytes:
			ok = c.histogram(m.bytes())
		case 4<<3 | wireBytes:
			ok = c.exemplarV2(m.bytes())
		case 5<<3 | wireBytes:
			ok = c.metadataV2(m.bytes(), &meta)
		default:
			m.skip("TimeSeries", 1, 2, 3, 4, 5)
		}
		if !ok {
			return false
		}
	}
	c.current.Encoded = msg
	c.endSeries()
	return c.check(&m) && c.resolveMetadata(msg, meta)
}

// resolveLabels builds the encoded labels of the current series from its references.
func (c *Cursor) resolveLabels() ([]byte, bool) {
	if len(c.rawLabels) > 0 {
		return c.rawLabels, true // Already resolved.
	}
	oldCap := cap(c.rawLabels)
	var ok bool
	c.rawLabels, ok = c.resolve(c.current.Encoded, c.rawLabels, c.refs, c.limits.SeriesLabels)
	return c.rawLabels, ok && c.reserve(cap(c.rawLabels)-oldCap)
}

// AppendLabels appends to dst what Labels returns for a series of this 2.0 request, even after the cursor has advanced.
// encoded is the Series.Encoded of a series for which Labels or Fingerprint has succeeded.
func (c *Cursor) AppendLabels(dst, encoded []byte) []byte {
	refs := c.earlierRefs[:0]
	m := message{b: encoded}
	for m.next() {
		switch m.tag {
		case 1<<3 | wireVarint:
			refs = append(refs, uint32(m.value))
		case 1<<3 | wireBytes:
			refs, _ = c.unpackRefs(refs, m.bytes()) // seriesV2 has decoded the same bytes.
		}
	}
	c.earlierRefs = refs
	return c.appendResolved(dst, refs, c.limits.SeriesLabels)
}

// addRef appends a symbol reference that is not packed to c.refs.
func (c *Cursor) addRef(ref uint64) bool {
	if len(c.refs) == cap(c.refs) && !c.reserve(2*refBytes*len(c.refs)) { // The append below will grow the slice.
		return false
	}
	c.refs = append(c.refs, uint32(ref))
	return true
}

// packedRefs appends the symbol references of a packed field to c.refs. Each takes at least one byte of data.
func (c *Cursor) packedRefs(data []byte) bool {
	if needed := len(c.refs) + len(data); needed > cap(c.refs) {
		if !c.reserve(refBytes * needed) {
			return false
		}
		c.refs = slices.Grow(c.refs, len(data))
	}
	var ok bool
	c.refs, ok = c.unpackRefs(c.refs, data)
	return ok
}

// unpackRefs appends the symbol references of a packed field to refs.
func (c *Cursor) unpackRefs(refs []uint32, data []byte) ([]uint32, bool) {
	for i := 0; i < len(data); {
		if data[i] < 0x80 { // Saves a call for one- and two-byte values.
			refs = append(refs, uint32(data[i]))
			i++
			continue
		}
		if i+1 < len(data) && data[i+1] < 0x80 {
			refs = append(refs, uint32(data[i]&0x7f)|uint32(data[i+1])<<7)
			i += 2
			continue
		}
		v, n := protowire.ConsumeVarint(data[i:])
		if n < 0 {
			return refs, c.fail(data, i, wireError(n))
		}
		refs = append(refs, uint32(v))
		i += n
	}
	return refs, true
}

// checkRefs verifies that refs, which are from msg, are pairs of existing symbols.
func (c *Cursor) checkRefs(msg []byte, refs []uint32) bool {
	if len(refs)%2 != 0 {
		return c.fail(msg, 0, fmt.Errorf("odd number of label references: %d", len(refs)))
	}
	for i := 0; i+1 < len(refs); i += 2 {
		if name, value := refs[i], refs[i+1]; int(max(name, value)) >= len(c.symbols) {
			err := fmt.Errorf("label references %d and %d out of range for %d symbols", name, value, len(c.symbols))
			return c.fail(msg, 0, err)
		}
	}
	return true
}

// appendResolved appends the encoded labels for refs, which must be valid, until it has appended more than limit bytes.
// A truncated result is thus always longer than limit, which is how the caller knows to reject it.
func (c *Cursor) appendResolved(dst []byte, refs []uint32, limit int) []byte {
	start := len(dst)
	for i := 0; i+1 < len(refs) && len(dst)-start <= limit; i += 2 {
		dst = appendLabel(dst, c.symbol(refs[i]), c.symbol(refs[i+1]))
	}
	return dst
}

// resolve is appendResolved for references that are yet to be checked, and that count against Limits.Resolved.
func (c *Cursor) resolve(msg, dst []byte, refs []uint32, limit int) ([]byte, bool) {
	if !c.checkRefs(msg, refs) {
		return dst, false
	}
	start := len(dst)
	dst = c.appendResolved(dst, refs, limit)
	c.resolved += len(dst) - start
	if c.resolved > c.limits.Resolved {
		c.err = series.Errorf(series.Invalid, "decode request of %d bytes: expanded labels exceed %d bytes: %w",
			len(c.body), c.limits.Resolved, ErrTooLarge)
		return dst, false
	}
	return dst, true
}

// symbol returns a symbol of a 2.0 request. ref must be valid.
func (c *Cursor) symbol(ref uint32) []byte {
	s := c.symbols[ref]
	return c.body[s.off : s.off+s.len]
}

// appendLabel is series.AppendLabel with a fast path for short labels, since this dominates the cost of decoding 2.0.
func appendLabel(dst, name, value []byte) []byte {
	pair := len(name) + len(value) + 4 // The name and the value each have a tag and a length.
	if pair > 127 {                    // The length would take more than one byte.
		return series.AppendLabel(dst, name, value)
	}
	n := len(dst)
	dst = slices.Grow(dst, pair+2)[:n+pair+2]
	b := dst[n:]
	// Write the tag and length of the label, then of its name, and after the name those of its value.
	b[0], b[1] = 1<<3|wireBytes, byte(pair)
	b[2], b[3] = 1<<3|wireBytes, byte(len(name))
	copy(b[4:], name)
	b = b[4+len(name):]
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
	m := message{b: msg}
	for m.next() {
		ok := true
		switch m.tag {
		case 1<<3 | wireVarint:
			ok = c.addRef(m.value)
		case 1<<3 | wireBytes:
			ok = c.packedRefs(m.bytes())
		case 2<<3 | wireFixed64:
			e.V = m.float()
		case 3<<3 | wireVarint:
			e.T = int64(m.value)
		default:
			m.skip("Exemplar", 1, 2, 3)
		}
		if !ok {
			return false
		}
	}
	if !c.check(&m) {
		return false
	}
	start := len(c.arena)
	var ok bool
	c.arena, ok = c.resolve(msg, c.arena, c.refs[seriesRefs:], maxExemplarLabelBytes)
	if !ok {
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

// metadataV2 decodes a Metadata: type (1), help_ref (3) and unit_ref (4). It merges into meta, as protobuf requires.
func (c *Cursor) metadataV2(msg []byte, meta *metadataRefs) bool {
	m := message{b: msg}
	for m.next() {
		switch m.tag {
		case 1<<3 | wireVarint:
			meta.typ = m.value
		case 3<<3 | wireVarint:
			meta.help = uint32(m.value)
		case 4<<3 | wireVarint:
			meta.unit = uint32(m.value)
		default:
			m.skip("Metadata", 1, 3, 4)
		}
	}
	return c.check(&m)
}

func (c *Cursor) resolveMetadata(msg []byte, m metadataRefs) bool {
	if int(max(m.help, m.unit)) >= len(c.symbols) {
		err := fmt.Errorf("metadata references %d and %d out of range for %d symbols", m.help, m.unit, len(c.symbols))
		return c.fail(msg, 0, err)
	}
	meta := &c.current.Metadata // Filling it in place is faster than copying a literal.
	meta.Family, meta.Type, meta.Help, meta.Unit = nil, metricType(m.typ), c.symbol(m.help), c.symbol(m.unit)
	return true
}
