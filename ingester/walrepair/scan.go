package walrepair

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"io"
	"os"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/tsdb/wlog"
	"github.com/prometheus/prometheus/util/compression"

	"github.com/varvedb/varve/pkg/series"
)

// Prometheus's tsdb/wlog stores each record as one or more frames (it calls them fragments). A frame consists of the
// type and compression flags (1 byte), the length (2), a CRC-32C of the payload (4), and the payload.
const (
	pageSize  = 32 * 1024
	headerLen = 7

	typeMask   = 1<<3 - 1
	snappyFlag = 1 << 3
	zstdFlag   = 1 << 4

	frameFull   = 1
	frameFirst  = 2
	frameMiddle = 3
	frameLast   = 4
)

// maxSnappyRatio exceeds the best ratio Snappy can achieve (64 bytes from a 3-byte copy). A header that declares a
// higher one is corrupt.
const maxSnappyRatio = 64

// span is a byte range within one page of a segment.
type span struct {
	off    int64
	length int
}

// hole is a sequence of corrupt spans with no valid record between them.
type hole struct {
	kind       Kind
	spans      []span
	cause      string
	truncated  bool  // The last record is incomplete.
	end        int64 // End offset declared by the last corrupt frame; 0 if unknown.
	atTail     bool  // No valid record follows in the segment.
	faultIndex int   // Index into Report.Faults.

	// id identifies the first corrupt record, if it has a single frame, to look for an intact copy in SeriesBackupDir.
	id recordID
}

// recordID identifies a single-frame record by its on-disk length and checksum. The zero value means unknown.
type recordID struct {
	length int
	crc    uint32
}

func (h *hole) start() int64 { return h.spans[0].off }

// torn reports whether h looks like a write interrupted by a crash: no valid record follows, and either the file ends
// within the last record, or only zeros follow from some point within its last frame.
func (h *hole) torn(s scanResult) bool {
	if !h.atTail {
		return false
	}
	if h.truncated {
		return true
	}
	last := h.spans[len(h.spans)-1]
	return s.dataEnd < h.end || (h.end == 0 && s.dataEnd-last.off < headerLen)
}

func (h *hole) toFault(dir string, segment int, dataEnd int64) Fault {
	fault := Fault{Kind: h.kind, dir: dir, segment: segment, offset: h.start(), cause: h.cause}
	for _, s := range h.spans {
		fault.Bytes += max(0, min(int64(s.length), dataEnd-s.off))
	}
	return fault
}

type scanResult struct {
	size    int64
	dataEnd int64 // Offset after the last nonzero byte.
	holes   []hole
	times   []sampleTimes // Of some sample records, in file order; see sampleTimes.
}

// sampleTimes holds a sample record's time range and the number of holes before it in the segment. It is kept for the
// first and last sample record of each intact stretch, which tell the time range that a neighboring hole has lost.
type sampleTimes struct {
	min, max    int64
	holesBefore int
}

// scanner reads one segment frame by frame.
type scanner struct {
	visit func(rec []byte, info recordInfo) // Called for each valid record.

	result scanResult
	inHole bool // The last hole can still be extended.

	// The record being assembled, if frames is not empty.
	frames  []span
	flags   byte
	payload []byte

	ids       map[recordID]bool // Optional; collects the IDs of valid records.
	decoded   compression.DecodeBuffer
	inspector inspector
}

func newScanner(visit func(rec []byte, info recordInfo)) *scanner {
	return &scanner{visit: visit, decoded: compression.NewSyncDecodeBuffer(), inspector: inspector{decoder: newDecoder()}}
}

// scanLog scans the segments in dir whose index is greater than after, for the sake of visit and ids.
func (s *scanner) scanLog(ctx context.Context, dir string, after int) error {
	indexes, err := listSegments(dir)
	if err != nil {
		return err
	}
	for _, i := range indexes {
		if i <= after {
			continue
		}
		s.result, s.inHole = scanResult{}, false
		if _, err := s.scanFile(ctx, wlog.SegmentName(dir, i)); err != nil {
			return err
		}
	}
	return nil
}

// scanFile scans the segment at path. It fails only on read errors and cancellation.
func (s *scanner) scanFile(ctx context.Context, path string) (scanResult, error) {
	f, err := os.Open(path)
	if err != nil {
		return s.result, series.Errorf(series.Unavailable, "open segment: %w", err)
	}
	defer f.Close()
	if err := s.scan(ctx, f); err != nil {
		return s.result, series.Errorf(series.Unavailable, "read segment %s: %w", path, err)
	}
	return s.result, nil
}

func (s *scanner) scan(ctx context.Context, f io.Reader) error {
	buf := make([]byte, 32*pageSize)
	for {
		if err := ctx.Err(); err != nil {
			return err
		}
		n, err := io.ReadFull(f, buf)
		for i := 0; i < n; i += pageSize {
			s.scanPage(buf[i:min(i+pageSize, n)])
		}
		if err == io.EOF || err == io.ErrUnexpectedEOF {
			break
		}
		if err != nil {
			return err
		}
	}
	if len(s.frames) > 0 {
		s.dropRecord("incomplete record at end of segment")
		s.result.holes[len(s.result.holes)-1].truncated = true
	}
	if s.inHole {
		s.result.holes[len(s.result.holes)-1].atTail = true
	}
	return nil
}

// scanPage scans the next page. The last page of a segment may be partial.
func (s *scanner) scanPage(b []byte) {
	base := s.result.size
	s.result.size += int64(len(b))
	if n := len(bytes.TrimRight(b, "\x00")); n > 0 {
		s.result.dataEnd = base + int64(n)
	}
	for i := 0; i < len(b); {
		f := parseFrame(b[i:], pageSize-i)
		switch f.state {
		case frameOK:
			s.addFrame(base+int64(i), f)
			i += f.length
		case framePadding:
			return
		default:
			j := resync(b, i, f)
			s.addCorrupt(span{base + int64(i), j - i}, f)
			i = j
		}
	}
}

type frame struct {
	state   frameState
	typ     byte
	flags   byte
	payload []byte
	length  int // Declared length including the header; 0 if unknown.
	id      recordID
	cause   string
}

type frameState uint8

const (
	frameOK frameState = iota
	framePadding
	frameBad
	frameTruncated // Extends past the end of the segment.
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// parseFrame parses the frame at the start of b. pageLeft is the distance to the page boundary, which exceeds len(b) on
// a partial page.
func parseFrame(b []byte, pageLeft int) frame {
	if b[0] == 0 {
		if len(bytes.TrimLeft(b, "\x00")) == 0 {
			return frame{state: framePadding}
		}
		return frame{state: frameBad, cause: "nonzero byte in page padding"}
	}
	typ, flags := b[0]&typeMask, b[0]&^typeMask
	knownFlags := flags == 0 || flags == snappyFlag || flags == zstdFlag
	if typ < frameFull || typ > frameLast || !knownFlags {
		return frame{state: frameBad, cause: fmt.Sprintf("invalid frame type %#x", b[0])}
	}
	if pageLeft < headerLen {
		return frame{state: frameBad, cause: "frame header crosses page boundary"}
	}
	if len(b) < headerLen {
		return frame{state: frameTruncated, cause: "truncated frame header"}
	}
	n := headerLen + int(binary.BigEndian.Uint16(b[1:]))
	switch {
	case n > pageLeft:
		return frame{state: frameBad, cause: fmt.Sprintf("frame of %d bytes crosses page boundary", n)}
	case n > len(b):
		return frame{state: frameTruncated, length: n, cause: "truncated frame"}
	}
	payload := b[headerLen:n]
	var id recordID
	if typ == frameFull {
		id = recordID{n, binary.BigEndian.Uint32(b[3:])}
	}
	if crc32.Checksum(payload, castagnoli) != binary.BigEndian.Uint32(b[3:]) {
		return frame{state: frameBad, length: n, id: id, cause: "checksum mismatch"}
	}
	return frame{state: frameOK, typ: typ, flags: flags, payload: payload, length: n, id: id}
}

// resync returns the offset in page b at which to resume after the corrupt frame f at offset i. It trusts f's length if
// a valid frame or padding follows, and otherwise searches for a frame with a matching checksum. The search ignores
// empty frames: one is just a type byte and six zero bytes (length and checksum), which is common in sample values.
func resync(b []byte, i int, f frame) int {
	if j := i + f.length; f.state == frameBad && f.length > 0 && j <= len(b) {
		if j == len(b) {
			return j
		}
		if next := parseFrame(b[j:], pageSize-j); next.state == frameOK || next.state == framePadding {
			return j
		}
	}
	for j := i + headerLen; j+headerLen <= len(b); j++ {
		if next := parseFrame(b[j:], pageSize-j); next.state == frameOK && next.length > headerLen {
			return j
		}
	}
	return len(b)
}

func (s *scanner) addFrame(off int64, f frame) {
	sp := span{off, f.length}
	if f.typ == frameFull || f.typ == frameFirst {
		s.dropRecord("incomplete record")
		s.flags, s.payload = f.flags, s.payload[:0]
	} else if len(s.frames) == 0 || f.flags != s.flags {
		s.dropRecord("incomplete record")
		h := s.extendHole("unexpected continuation frame", sp)
		h.end, h.truncated = 0, false
		return
	}
	if s.ids != nil {
		s.ids[f.id] = true
	}
	s.frames = append(s.frames, sp)
	s.payload = append(s.payload, f.payload...)
	if f.typ == frameFull || f.typ == frameLast {
		s.finishRecord()
	}
}

// finishRecord validates the assembled record and passes it to visit.
func (s *scanner) finishRecord() {
	rec, err := s.decompress()
	if err == nil && !isFiller(rec) {
		var info recordInfo
		if info, err = s.inspector.inspect(rec); err == nil {
			s.visit(rec, info)
			s.trackTimes(info)
		}
	}
	if err != nil {
		s.dropRecord(err.Error())
		return
	}
	s.frames, s.inHole = s.frames[:0], false
}

// trackTimes adds a record to result.times. From the third record of an intact stretch on, it replaces the last one.
func (s *scanner) trackTimes(info recordInfo) {
	if info.maxT == 0 { // No samples.
		return
	}
	times, t := s.result.times, sampleTimes{min: info.minT, max: info.maxT, holesBefore: len(s.result.holes)}
	if n := len(times); n >= 2 && times[n-1].holesBefore == t.holesBefore && times[n-2].holesBefore == t.holesBefore {
		times = times[:n-1]
	}
	s.result.times = append(times, t)
}

func (s *scanner) decompress() (rec []byte, err error) {
	rec = s.payload
	switch s.flags {
	case snappyFlag:
		if n, err := snappy.DecodedLen(s.payload); err == nil && n > maxSnappyRatio*len(s.payload) {
			return nil, fmt.Errorf("record of %d bytes declares an uncompressed size of %d bytes", len(s.payload), n)
		}
		rec, err = compression.Decode(compression.Snappy, s.payload, s.decoded)
	case zstdFlag:
		rec, err = compression.Decode(compression.Zstd, s.payload, s.decoded)
	}
	if err != nil {
		return nil, fmt.Errorf("decompress record: %w", err)
	}
	return rec, nil
}

// addCorrupt records the corrupt span starting at frame f and drops the record being assembled.
func (s *scanner) addCorrupt(sp span, f frame) {
	s.dropRecord(f.cause)
	h := s.extendHole(f.cause, sp)
	if len(h.spans) == 1 {
		h.id = f.id
	}
	h.truncated = f.state == frameTruncated
	h.end = 0
	if f.length > 0 {
		h.end = sp.off + int64(f.length)
	}
}

// dropRecord adds the record being assembled, if any, to the current hole.
func (s *scanner) dropRecord(cause string) {
	if len(s.frames) == 0 {
		return
	}
	h := s.extendHole(cause, s.frames...)
	last := s.frames[len(s.frames)-1]
	h.end = last.off + int64(last.length)
	s.frames = s.frames[:0]
}

// extendHole adds spans to the current hole, starting a new one if necessary.
func (s *scanner) extendHole(cause string, spans ...span) *hole {
	if !s.inHole {
		s.result.holes = append(s.result.holes, hole{kind: Corruption, cause: cause})
		s.inHole = true
	}
	h := &s.result.holes[len(s.result.holes)-1]
	h.spans = append(h.spans, spans...)
	return h
}

// isFiller reports whether rec is an empty or all-zero record, as written over a hole by an earlier repair.
func isFiller(rec []byte) bool {
	return len(bytes.TrimLeft(rec, "\x00")) == 0
}

// encodeFrame encodes rec, which must fit in a page, as a single frame.
func encodeFrame(rec []byte) []byte {
	b := binary.BigEndian.AppendUint16([]byte{frameFull}, uint16(len(rec)))
	b = binary.BigEndian.AppendUint32(b, crc32.Checksum(rec, castagnoli))
	return append(b, rec...)
}
