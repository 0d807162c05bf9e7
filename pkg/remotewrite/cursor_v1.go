package remotewrite

import (
	"slices"

	"github.com/prometheus/common/model"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/varvedb/varve/pkg/series"
)

// nextV1 decodes a WriteRequest up to and including the next series. The fields are timeseries (1) and metadata (3).
// Field 2, which Cortex used, is reserved and skipped.
//
// The decoders in this file return false after storing an error in c.err. nextV1 also does so at the end of the input,
// but without an error.
func (c *Cursor) nextV1() bool {
	m := &c.request
	for m.next() {
		switch m.tag {
		case 1<<3 | wireBytes:
			return c.seriesV1(m.bytes())
		case 3<<3 | wireBytes:
			if !c.metadataV1(m.bytes()) {
				return false
			}
		case 4<<3 | wireBytes, 5<<3 | wireBytes:
			// These are the symbols and the timeseries of a 2.0 request. Skipping them would silently drop its samples.
			m.fail(versionError(m.tag, "remote write 2.0"))
		default:
			// The numbers are the known fields, which get here only with the wrong wire type. skip fails for those.
			m.skip("WriteRequest", 1, 3)
		}
	}
	c.check(m)
	return false
}

// seriesV1 decodes a TimeSeries: labels (1), samples (2), exemplars (3) and histograms (4).
//
// Senders normally put all labels first, and these leading labels are used in place. But protobuf allows fields in any
// order, so later (stray) labels are collected in c.rawLabels, and joined with a copy of the leading ones.
func (c *Cursor) seriesV1(msg []byte) bool {
	c.beginSeries()
	if !c.reserve(entryBytes) {
		return false
	}

	labelsEnd := leadingLabelsLen(msg)

	// end is the end of the previous field, so decoding starts after the leading labels.
	m := message{b: msg, end: labelsEnd}
	for m.next() {
		ok := true
		switch m.tag {
		case 1<<3 | wireBytes:
			ok = c.addStrayLabel(&c.rawLabels, m.bytes())
		case 2<<3 | wireBytes:
			ok = c.sample(m.bytes())
		case 3<<3 | wireBytes:
			ok = c.exemplarV1(m.bytes())
		case 4<<3 | wireBytes:
			ok = c.histogram(m.bytes())
		default:
			m.skip("TimeSeries", 1, 2, 3, 4)
		}
		if !ok {
			return false
		}
	}

	c.current.RawLabels = msg[:labelsEnd]
	if len(c.rawLabels) > 0 {
		if !c.joinLabels(&c.current.RawLabels, c.rawLabels) {
			return false
		}
	}
	c.endSeries()
	return c.check(&m)
}

// leadingLabelsLen returns the length of the consecutive label fields at the start of msg. It stops at any unusual
// encoding and leaves it to the caller's slow path.
func leadingLabelsLen(msg []byte) int {
	i := 0
	for i+1 < len(msg) && msg[i] == 1<<3|wireBytes {
		n := 1 + int(msg[i+1])
		if msg[i+1] >= 0x80 { // The length takes more than one byte.
			_, n = protowire.ConsumeBytes(msg[i+1:])
		}
		if n < 0 || i+1+n > len(msg) {
			break
		}
		i += 1 + n
	}
	return i
}

// addStrayLabel appends to *stray a label that follows another field or has a non-minimal tag.
func (c *Cursor) addStrayLabel(stray *[]byte, label []byte) bool {
	if !c.reserve(len(label) + 6) { // The tag and length take at most 6 bytes.
		return false
	}
	*stray = appendHeader(*stray, 1, len(label))
	*stray = append(*stray, label...)
	return true
}

// joinLabels replaces *leading with a copy that is followed by stray, and is valid until Reset.
func (c *Cursor) joinLabels(leading *[]byte, stray []byte) bool {
	if !c.reserve(len(*leading) + len(stray)) {
		return false
	}
	start := len(c.arena)
	c.arena = append(c.arena, *leading...)
	c.arena = append(c.arena, stray...)
	*leading = slices.Clip(c.arena[start:])
	return true
}

// exemplarV1 decodes an Exemplar: labels (1), value (2) and timestamp (3).
func (c *Cursor) exemplarV1(msg []byte) bool {
	if !c.reserve(exemplarBytes) {
		return false
	}
	var e series.Exemplar
	var stray []byte
	labels := msg[:leadingLabelsLen(msg)]
	m := message{b: msg, end: len(labels)}
	for m.next() {
		switch m.tag {
		case 1<<3 | wireBytes:
			if !c.addStrayLabel(&stray, m.bytes()) {
				return false
			}
		case 2<<3 | wireFixed64:
			e.V = m.float()
		case 3<<3 | wireVarint:
			e.T = int64(m.value)
		default:
			m.skip("Exemplar", 1, 2, 3)
		}
	}
	if len(stray) > 0 && !c.joinLabels(&labels, stray) {
		return false
	}
	e.Labels = labels
	c.batch.Exemplars = append(c.batch.Exemplars, e)
	return c.check(&m)
}

// metadataV1 decodes a MetricMetadata: type (1), metric_family_name (2), help (4) and unit (5).
func (c *Cursor) metadataV1(msg []byte) bool {
	if !c.reserve(metadataBytes) {
		return false
	}
	meta := Metadata{Type: model.MetricTypeUnknown}
	m := message{b: msg}
	for m.next() {
		switch m.tag {
		case 1<<3 | wireVarint:
			meta.Type = metricType(m.value)
		case 2<<3 | wireBytes:
			meta.Family = m.bytes()
		case 4<<3 | wireBytes:
			meta.Help = m.bytes()
		case 5<<3 | wireBytes:
			meta.Unit = m.bytes()
		default:
			m.skip("MetricMetadata", 1, 2, 4, 5)
		}
	}
	c.metadata = append(c.metadata, meta)
	return c.check(&m)
}
