package head

import (
	"bytes"
	"math"
	"slices"
	"sync/atomic"

	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/samples"
	"github.com/varvedb/varve/pkg/disk"
)

// View reads a time range. It sees all samples that were committed before it was opened, and possibly later ones.
// It holds up neither appends nor checkpoints nor cuts, but keeps the space of deleted files in use. It is safe for
// concurrent use.
type View struct {
	head    *Head
	serial  uint32 // Never 0. It recurs only after 2^32-1 views, which no chunk file outlasts.
	times   Range
	stored  Range // Stats.Times when the view was opened.
	repairs uint64
	files   atomic.Pointer[[]*chunkFile] // Changed under head.mu.
	blocks  []*localBlock                // Guarded by head.mu.
}

// View opens a view, which the caller must close.
func (h *Head) View(times Range) *View {
	v := &View{head: h, times: times}
	v.files.Store(new([]*chunkFile))
	h.mu.Lock()
	defer h.mu.Unlock()
	h.lastView = h.lastView%math.MaxUint32 + 1
	v.serial = h.lastView
	v.stored = h.times()
	v.repairs = h.repairs
	for _, f := range h.files {
		v.pin(f)
	}
	h.views[v] = struct{}{}
	return v
}

// Times returns Stats.Times as of the moment when the view was opened.
func (v *View) Times() Range { return v.stored }

// Repairs returns how often the head had dropped damaged chunks when the view was opened.
func (v *View) Repairs() uint64 { return v.repairs }

// pin adds a file if the view needs it. The caller must hold head.mu.
// A checkpoint also pins its new file in all open views, before the file's chunks leave memory.
func (v *View) pin(f *chunkFile) {
	if f.overlaps(v.times) {
		f.refs.retain()
		v.files.Store(new(append(*v.files.Load(), f)))
	}
}

// Blocks returns all current blocks by their minimum time, and keeps them open. Call it after selecting series or
// labels, because a cut may remove a series at any time. Blocks may then repeat samples of the selected series.
func (v *View) Blocks() []*tsdb.Block {
	h := v.head
	h.mu.Lock()
	defer h.mu.Unlock()
	blocks := make([]*tsdb.Block, len(h.blocks))
	for i, b := range h.blocks {
		b.refs.retain()
		v.blocks = append(v.blocks, b)
		blocks[i] = b.Block
	}
	return blocks
}

// Close invalidates all chunks and blocks that the view has returned. Readers of those blocks must be closed first.
func (v *View) Close() {
	v.head.mu.Lock()
	delete(v.head.views, v)
	v.head.mu.Unlock()
	for _, f := range *v.files.Load() {
		f.refs.release()
	}
	for _, b := range v.blocks {
		b.refs.release()
	}
}

// filesUpTo returns the files that complement what a series had in memory when Series.filed had the given value.
//
// A checkpoint publishes its file before it frees memory. In between, a series with filed == 6 still has the chunks
// in memory that it also has in file 7, so reading that file would return them twice.
func (v *View) filesUpTo(filed uint32) []*chunkFile {
	files := *v.files.Load()
	for len(files) > 0 && files[len(files)-1].number > filed {
		files = files[:len(files)-1]
	}
	return files
}

// AppendChunks appends the chunks of a series that overlap [mint, maxt] (Unix ms) within the view's time range. They
// are in order and do not overlap, unless the series has had late samples.
func (v *View) AppendChunks(dst []replicas.Chunk, s *Series, mint, maxt int64) ([]replicas.Chunk, error) {
	times := Range{max(mint, v.times.Min), min(maxt, v.times.Max)}
	err := v.eachChunk(s, times, times.Overlaps, new([]byte), func(c chunk) error {
		if c.encoding != encSteady { // Its decoder does not refer to the data.
			c.data = bytes.Clone(c.data)
		}
		dst = append(dst, c.forMerging())
		return nil
	})
	return dst, err
}

// Decode passes the same chunks as AppendChunks to q, which must want no samples outside [mint, maxt]. It may fail with
// samples.ErrIrregular.
func (v *View) Decode(q *samples.Sequence, s *Series, mint, maxt int64) error {
	times := Range{max(mint, v.times.Min), min(maxt, v.times.Max)}
	wants := func(r Range) bool { return q.Wants(r.Min, r.Max) }
	return v.eachChunk(s, times, wants, q.Scratch(), func(c chunk) error {
		switch c.encoding {
		case chunkenc.EncXOR2:
			return q.AddXOR2(c.data, c.times.Min, c.times.Max)
		case encSteady:
			steady := c.steady()
			return q.AddRepeated(steady.minTime, int64(steady.step), int(steady.samples), steady.value)
		default:
			return samples.ErrIrregular
		}
	})
}

// eachChunk calls visit for the chunks of a series that are wanted, all of which overlap times. The data of a chunk is
// valid only during the call. The open chunk is copied to scratch.
func (v *View) eachChunk(
	s *Series, times Range, wants func(Range) bool, scratch *[]byte, visit func(chunk) error,
) error {
	// Read memory first. A chunk leaves memory only after its file has been pinned, so none is missed.
	mem := s.readMemory(times, scratch)
	for _, f := range v.filesUpTo(mem.filed) {
		if wants(f.times()) && f.overlaps(times) {
			if err := v.eachInFile(f, s, wants, visit); err != nil {
				return err
			}
		}
	}
	if err := mem.closed.visit(math.MinInt64, wants, visit); err != nil {
		return err
	}
	if len(mem.late) > 0 {
		if err := encodeSamples(nil, mem.late, v.head.opts.ChunkRange).visit(math.MinInt64, wants, visit); err != nil {
			return err
		}
	}
	if mem.open.data != nil && wants(mem.open.times) {
		return visit(mem.open)
	}
	return nil
}

// seriesMemory is what a series had in memory at one moment.
type seriesMemory struct {
	filed  uint32
	closed chunkList
	late   []Sample
	open   chunk
}

// readMemory copies what may change. It leaves out late samples and an open chunk that are not in the time range.
func (s *Series) readMemory(times Range, scratch *[]byte) seriesMemory {
	s.mu.Lock()
	defer s.mu.Unlock()
	mem := seriesMemory{filed: s.filed, closed: s.buf.closed()}
	if s.hasOpen() && s.openTimes().Overlaps(times) {
		var steady [maxSteadyBytes]byte
		open := s.openChunk(&steady)
		*scratch = append((*scratch)[:0], open.data...)
		mem.open = chunk{times: open.times, encoding: open.encoding, data: *scratch}
	}
	mem.late = s.late().within(times)
	return mem
}

// eachInFile is eachChunk for one file. It does not verify a page for each of its series, most of which a query reads.
func (v *View) eachInFile(f *chunkFile, s *Series, wants func(Range) bool, visit func(chunk) error) (visitErr error) {
	i, ok := f.pageFor(s)
	if !ok {
		return nil
	}
	p := f.pages[i]
	if f.verifiedBy[i].Load() != v.serial {
		if f.isDamaged(p) {
			return v.head.corruptPage(f, p)
		}
		f.verifiedBy[i].Store(v.serial)
	}
	err := disk.ReadMapped(func() error {
		visitErr = f.content(p).chunksOf(s.id).visit(f.spans[0].Min, wants, visit) // Earlier chunks have been cut.
		return nil
	})
	if err != nil {
		return v.head.corruptPage(f, p)
	}
	return visitErr
}

// Check reports whether a series is still in the head, and has a chunk or a late sample in the view's time range. It
// also returns the pace of the series' newest samples.
func (v *View) Check(s *Series) (pace dedup.Tail, inRange bool, _ error) {
	s.mu.Lock()
	pace = dedup.Tail{Pace: s.pace, Stale: s.stale}
	times := Range{v.times.Min, min(v.times.Max, pace.Last)} // pace.Last is the series' newest timestamp.
	mayBeInRange := !s.removed && !times.Empty()
	// The pace usually spares reading a chunk file for a time range that has left memory.
	inRange = mayBeInRange && (pace.HasSampleIn(times.Min, times.Max) || s.inMemoryWithin(times))
	filed := s.filed
	s.mu.Unlock()
	if inRange || !mayBeInRange {
		return pace, inRange, nil
	}

	found := func(chunk) error {
		inRange = true
		return nil
	}
	for _, f := range slices.Backward(v.filesUpTo(filed)) {
		if !f.overlaps(times) {
			continue
		}
		if err := v.eachInFile(f, s, times.Overlaps, found); err != nil || inRange {
			return pace, inRange, err
		}
	}
	return pace, false, nil
}

// inMemoryWithin is like View.Check, but ignores the files. The caller must hold s.mu.
func (s *Series) inMemoryWithin(times Range) bool {
	if s.hasOpen() && times.contains(s.pace.Last) { // Fast path: the open chunk ends with the newest sample.
		return true
	}
	for chunkTimes := range s.chunkTimes {
		if chunkTimes.Overlaps(times) {
			return true
		}
	}
	return s.late().overlaps(times)
}
