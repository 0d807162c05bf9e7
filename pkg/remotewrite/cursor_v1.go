package remotewrite

import (
	"bytes"

	"github.com/varvedb/varve/pkg/series"
)

// nextV1 decodes a WriteRequest up to and including the next series. The fields are timeseries (1) and metadata (3).
// Field 2, which Cortex used, is reserved and skipped.
func (c *Cursor) nextV1() bool {
	b := c.body
	for i := c.pos; i < len(b); {
		tag, j := uvarint(b, i)
		if j < 0 {
			return c.fail(b, i, varintError(j))
		}
		var msg []byte
		switch tag {
		case 1<<3 | wireBytes:
			if msg, c.pos = bytesField(b, j); c.pos < 0 {
				return c.fail(b, j, varintError(c.pos))
			}
			return c.seriesV1(msg)
		case 3<<3 | wireBytes:
			if msg, i = bytesField(b, j); i < 0 {
				return c.fail(b, j, varintError(i))
			}
			if !c.metadataV1(msg) {
				return false
			}
		case 4<<3 | wireBytes, 5<<3 | wireBytes:
			return c.fail(b, i, versionError(tag, "remote write 2.0"))
		default:
			if n := tag >> 3; n == 1 || n == 3 {
				return c.fail(b, i, wireTypeError("WriteRequest", tag))
			}
			if i = c.skip(b, i, j, tag); i < 0 {
				return false
			}
		}
	}
	c.pos = len(b)
	return false
}

// seriesV1 decodes a TimeSeries: labels (1), samples (2), exemplars (3) and histograms (4).
func (c *Cursor) seriesV1(msg []byte) bool {
	c.beginSeries()
	if !c.reserve(entryBytes) {
		return false
	}
	i := c.prediction.match(msg) // Skip parsing the labels if they are the ones that the caller predicted.
	c.current.MatchedPrediction = i > 0
	if i == 0 {
		i = leadingLabelsLen(msg)
	}
	labels := msg[:i]
	reassembled := false
	for i < len(msg) {
		tag, j := uvarint(msg, i)
		if j < 0 {
			return c.fail(msg, i, varintError(j))
		}
		if n := tag >> 3; n == 0 || n > 4 {
			if i = c.skip(msg, i, j, tag); i < 0 {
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
		switch tag >> 3 {
		case 1:
			// The label follows another field or has a non-minimal tag, so the labels must be reassembled in a copy.
			if !reassembled {
				reassembled = true
				ok = c.appendRawLabels(labels)
			}
			ok = ok && c.appendRawLabel(data)
		case 2:
			ok = c.sample(data)
		case 3:
			ok = c.exemplarV1(data)
		case 4:
			ok = c.histogramV1(data)
		}
		if !ok {
			return false
		}
		i = next
	}
	if reassembled {
		c.current.MatchedPrediction = false
		if labels = c.copyToArena(c.rawLabels); labels == nil {
			return false
		}
	}
	c.current.RawLabels = labels
	c.endSeries()
	return true
}

// match returns the length of the labels at the start of msg if they equal the prediction, and 0 otherwise.
func (p *Prediction) match(msg []byte) int {
	i := len(p.Before)
	j := i + len(p.Name)
	n := j + len(p.After)
	if n == 0 || n > len(msg) || n < len(msg) && msg[n] == 1<<3|wireBytes { // The last case is an additional label.
		return 0
	}
	if !bytes.Equal(msg[i:j], p.Name) || !bytes.Equal(msg[:i], p.Before) || !bytes.Equal(msg[j:n], p.After) {
		return 0
	}
	return n
}

// leadingLabelsLen returns the length of the consecutive label fields at the start of msg. It stops at any unusual
// encoding and leaves it to the caller's slow path.
func leadingLabelsLen(msg []byte) int {
	i := 0
	for i < len(msg) && msg[i] == 1<<3|wireBytes {
		if i+1 < len(msg) && msg[i+1] < 0x80 { // Inlined bytesField for one-byte lengths.
			next := i + 2 + int(msg[i+1])
			if next > len(msg) {
				return i
			}
			i = next
			continue
		}
		_, next := bytesField(msg, i+1)
		if next < 0 {
			return i
		}
		i = next
	}
	return i
}

func (c *Cursor) appendRawLabels(raw []byte) bool {
	if !c.reserve(len(raw)) {
		return false
	}
	c.rawLabels = append(c.rawLabels, raw...)
	return true
}

// copyToArena returns a copy of raw that is valid until Reset, or nil if the memory limit is exceeded.
func (c *Cursor) copyToArena(raw []byte) []byte {
	if !c.reserve(len(raw)) {
		return nil
	}
	start := len(c.arena)
	c.arena = append(c.arena, raw...)
	return c.arena[start:len(c.arena):len(c.arena)]
}

func (c *Cursor) appendRawLabel(msg []byte) bool {
	if !c.reserve(len(msg) + 6) { // The tag and length take at most 6 bytes.
		return false
	}
	c.rawLabels = appendHeader(c.rawLabels, 1, len(msg))
	c.rawLabels = append(c.rawLabels, msg...)
	return true
}

// exemplarV1 decodes an Exemplar: labels (1), value (2) and timestamp (3).
func (c *Cursor) exemplarV1(msg []byte) bool {
	if !c.reserve(exemplarBytes) {
		return false
	}
	var e series.Exemplar
	start := len(c.arena)
	i := leadingLabelsLen(msg)
	labels := msg[:i]
	for i < len(msg) {
		tag, j := uvarint(msg, i)
		if j < 0 {
			return c.fail(msg, i, varintError(j))
		}
		var next int
		switch tag {
		case 1<<3 | wireBytes: // A label that is not among the leading ones, so reassemble them all in the arena.
			var data []byte
			if data, next = bytesField(msg, j); next < 0 {
				break
			}
			if !c.reserve(len(data) + len(labels) + 6) {
				return false
			}
			c.arena = append(c.arena, labels...)
			labels = nil
			c.arena = appendHeader(c.arena, 1, len(data))
			c.arena = append(c.arena, data...)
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
	e.Labels = labels
	if len(c.arena) > start {
		e.Labels = c.arena[start:len(c.arena):len(c.arena)]
	}
	c.batch.Exemplars = append(c.batch.Exemplars, e)
	return true
}

// metadataV1 decodes a MetricMetadata: type (1), metric_family_name (2), help (4) and unit (5).
func (c *Cursor) metadataV1(msg []byte) bool {
	if !c.reserve(metadataBytes) {
		return false
	}
	m := Metadata{Type: metricTypes[0]}
	for i := 0; i < len(msg); {
		tag, j := uvarint(msg, i)
		if j < 0 {
			return c.fail(msg, i, varintError(j))
		}
		var next int
		switch tag {
		case 1<<3 | wireVarint:
			var v uint64
			v, next = uvarint(msg, j)
			m.Type = metricType(v)
		case 2<<3 | wireBytes:
			m.Family, next = bytesField(msg, j)
		case 4<<3 | wireBytes:
			m.Help, next = bytesField(msg, j)
		case 5<<3 | wireBytes:
			m.Unit, next = bytesField(msg, j)
		default:
			if n := tag >> 3; n == 1 || n == 2 || n == 4 || n == 5 {
				return c.fail(msg, i, wireTypeError("MetricMetadata", tag))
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
	c.metadata = append(c.metadata, m)
	return true
}
