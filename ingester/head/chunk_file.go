package head

import (
	"context"
	"encoding/binary"
	"errors"
	"io"
	"maps"
	"os"
	"slices"
	"sort"
	"sync/atomic"

	"github.com/prometheus/prometheus/tsdb/fileutil"

	"github.com/varvedb/varve/pkg/disk"
	"github.com/varvedb/varve/pkg/series"
)

// chunkFile holds the chunks that one checkpoint has moved out of memory. The file is a sequence of pages, each a
// frame (a payload with its length and checksum; see parseFrame):
//
//	page = (seriesID:uvarint length:uvarint chunkList)*
//
// An ID is the difference from the previous one in the page, modulo 2^64.
//
// Series are sorted by metric ID and then by series ID, so a query of one metric reads adjacent pages. The index of the
// pages is part of each checkpoint, so damage to the file loses only the pages that it touches.
//
// Both the file and the struct are immutable. Cuts and repairs replace the struct with one that shows less of the file.
type chunkFile struct {
	number uint32
	pages  []page
	// spans has the times of the chunks in each Options.ChunkRange that has any, in order. It is not empty. Chunks before
	// the first span have been cut.
	spans []Range

	data []byte // Memory-mapped.
	refs *refCount
	// verifiedBy has, for each page, the serial of the last view that found it intact. Only its elements change.
	verifiedBy []atomic.Uint32
}

// page is an entry in the index of a chunk file.
type page struct {
	metric, series uint64 // The IDs of the first series.
	offset         int64
}

// seriesKey is what the series of a chunk file are sorted by: the IDs of the metric and of the series.
type seriesKey struct{ metric, series uint64 }

func (k seriesKey) isBefore(p page) bool {
	return k.metric < p.metric || (k.metric == p.metric && k.series < p.series)
}

// targetPageSize trades the size of the index against the bytes that reading one series has to checksum.
const targetPageSize = 1 << 10

func (f *chunkFile) times() Range { return Range{f.spans[0].Min, f.spans[len(f.spans)-1].Max} }

// overlaps reports whether the file may have samples in r.
func (f *chunkFile) overlaps(r Range) bool {
	i := sort.Search(len(f.spans), func(i int) bool { return f.spans[i].Max >= r.Min })
	return i < len(f.spans) && f.spans[i].Overlaps(r)
}

// offers reports whether a chunk of the file overlaps r, and has not been cut.
// A chunk lies within one span, and cuts remove whole spans from the front, so its start tells whether it was cut.
func (f *chunkFile) offers(c chunk, r Range) bool {
	return c.times.Min >= f.spans[0].Min && c.times.Overlaps(r)
}

// readPage returns the content of a page, and whether it is intact. The content is mapped; see disk.ReadMapped.
func (f *chunkFile) readPage(p page) (data pageData, intact bool) {
	if p.offset > int64(len(f.data)) {
		return nil, false
	}
	intact = guardRead(func() (ok bool) {
		data, ok = parseFrame(f.data[p.offset:])
		return ok
	})
	return data, intact
}

func (f *chunkFile) isDamaged(p page) bool {
	_, intact := f.readPage(p)
	return !intact
}

// guardRead returns the result of verify, which reads a memory-mapped file, or false if that faults.
func guardRead(verify func() bool) (intact bool) {
	_ = disk.ReadMapped(func() error { // A fault leaves intact false.
		intact = verify()
		return nil
	})
	return intact
}

type pageData []byte

// all yields the ID and the chunks of each series.
func (d pageData) all(yield func(uint64, chunkList) bool) {
	var id uint64
	for len(d) > 0 {
		delta, rest := cutUvarint(d)
		id += delta
		length, rest := cutUvarint(rest)
		if !yield(id, rest[:length]) {
			return
		}
		d = rest[length:]
	}
}

// chunksOf returns the chunks of the series with the given ID, or nil.
func (d pageData) chunksOf(want uint64) chunkList {
	for id := uint64(0); len(d) > 0; { // Without pageData.all, because this is an inner loop of queries.
		delta, length := uint64(d[0]), uint64(d[1])
		if delta|length < 0x80 {
			d = d[2:]
		} else {
			delta, d = cutUvarint(d)
			length, d = cutUvarint(d)
		}
		if id += delta; id == want {
			return chunkList(d[:length])
		}
		d = d[length:]
	}
	return nil
}

// pageFor returns the index of the only page that may have the chunks of a series.
func (f *chunkFile) pageFor(s *Series) (_ int, ok bool) {
	// A series is never split, so it can only be in the last page that does not start after it.
	// If dropDamagedPages has removed that page, the search lands on an earlier one, which lacks the series.
	key := seriesKey{metric: s.metric.id, series: s.id}
	next := sort.Search(len(f.pages), func(i int) bool { return key.isBefore(f.pages[i]) })
	return next - 1, next > 0
}

// content returns the mapped content of a page that has been verified.
func (f *chunkFile) content(p page) pageData {
	frame := f.data[p.offset:]
	return pageData(frame[frameHeaderSize:frameSize(frame)])
}

// readChunks returns a copy of the chunks of a series in a file, including any that have been cut.
func (h *Head) readChunks(f *chunkFile, s *Series) (list chunkList, _ error) {
	i, ok := f.pageFor(s)
	if !ok {
		return nil, nil
	}
	intact := guardRead(func() bool {
		content, ok := f.readPage(f.pages[i])
		list = slices.Clone(content.chunksOf(s.id))
		return ok
	})
	if !intact {
		return nil, h.corruptPage(f, f.pages[i])
	}
	return list, nil
}

// corruptPage returns the error for a damaged page, and has the next checkpoint look for damaged pages.
func (h *Head) corruptPage(f *chunkFile, p page) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.suspect = true
	return series.Errorf(series.Corrupt,
		"head chunk file %08d.%s is corrupt at offset %d; retry in a few seconds to get the remaining samples",
		f.number, kindChunks, p.offset)
}

// mapFile makes f readable. A missing file counts as empty, so all of its pages are damaged.
func (h *Head) mapFile(f *chunkFile) error {
	f.verifiedBy = make([]atomic.Uint32, len(f.pages))
	path := h.fs.path(f.number, kindChunks)
	return h.fs.do("map", path, func() error {
		info, err := os.Stat(path)
		missing := errors.Is(err, os.ErrNotExist)
		if err != nil && !missing {
			return err
		}
		if missing || info.Size() == 0 {
			f.refs = newRefCount(io.NopCloser(nil))
			return nil
		}
		mapped, err := fileutil.OpenMmapFile(path)
		if err != nil {
			return err
		}
		f.data = mapped.Bytes()
		f.refs = newRefCount(mapped)
		return nil
	})
}

// dropDamagedPages reads all chunk files, and reports and forgets their damaged pages. The caller must hold
// checkpointMu.
func (h *Head) dropDamagedPages(ctx context.Context) error {
	// checkpointMu suffices to read h.files. Readers share the slice, so change a copy.
	files := slices.Clone(h.files)
	found := false
	for i, f := range files {
		if err := ctx.Err(); err != nil {
			return err
		}
		if !slices.ContainsFunc(f.pages, f.isDamaged) {
			continue
		}
		repaired := *f
		repaired.pages = slices.DeleteFunc(slices.Clone(f.pages), f.isDamaged)
		repaired.verifiedBy = make([]atomic.Uint32, len(repaired.pages))
		if err := h.opts.OnDamage(Damage{Path: h.fs.path(f.number, kindChunks), Lost: f.times()}); err != nil {
			return err
		}
		files[i] = &repaired
		found = true
	}
	if found {
		// A pace tells HA deduplication that a series' latest samples have no gaps. Any series may have a gap now.
		for s := range h.AllSeries() {
			s.mu.Lock()
			s.pace.Forget(s.pace.Last)
			s.forgetSums(s.pace.Last)
			s.mu.Unlock()
		}
	}
	h.betweenAppends(func() {
		h.files = files
		h.suspect = false
		if found {
			h.repairs++
		}
	})
	return nil
}

// chunkFileWriter writes a chunkFile.
type chunkFileWriter struct {
	out        *frameWriter
	chunkRange int64
	pages      []page
	page       []byte           // The content of the last page, unless it has been written.
	lastID     uint64           // The ID of the last series in that page.
	spans      map[int64]*Range // By the start of the chunk range.
}

// add appends the chunks of a series. Series must be added in the order of the file.
func (w *chunkFileWriter) add(s *Series, list chunkList) error {
	if len(list) == 0 {
		return nil
	}
	for c := range list.all {
		start := AlignDown(c.times.Min, w.chunkRange)
		if span := w.spans[start]; span != nil {
			*span = span.union(c.times)
		} else {
			w.spans[start] = new(c.times)
		}
	}

	if len(w.page)+len(list) > targetPageSize {
		if err := w.endPage(); err != nil {
			return err
		}
	}
	if len(w.page) == 0 {
		w.pages = append(w.pages, page{metric: s.metric.id, series: s.id, offset: w.out.offset()})
		w.lastID = 0
	}
	w.page = binary.AppendUvarint(w.page, s.id-w.lastID)
	w.lastID = s.id
	w.page = binary.AppendUvarint(w.page, uint64(len(list)))
	w.page = append(w.page, list...)
	return nil
}

func (w *chunkFileWriter) endPage() error {
	if len(w.page) == 0 {
		return nil
	}
	err := w.out.write(w.page)
	w.page = w.page[:0]
	return err
}

// finish syncs the file, and returns it without mapping it. It returns nil if there are no chunks.
func (w *chunkFileWriter) finish(number uint32) (*chunkFile, error) {
	if len(w.pages) == 0 {
		return nil, nil
	}
	if err := w.endPage(); err != nil {
		return nil, err
	}
	if err := w.out.sync(); err != nil {
		return nil, err
	}
	f := &chunkFile{number: number, pages: slices.Clone(w.pages)}
	for _, start := range slices.Sorted(maps.Keys(w.spans)) {
		f.spans = append(f.spans, *w.spans[start])
	}
	return f, nil
}
