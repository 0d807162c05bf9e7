package head

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"maps"
	"math"
	"os"
	"path/filepath"
	"slices"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/fileutil"
	"github.com/prometheus/prometheus/tsdb/tombstones"

	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/samples"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/disk"
)

// writeBlocks writes the chunks that the files have in a time range to a TSDB block. If that would exceed maxBytes, it
// divides the series among several; see CutOptions.MaxBlockBytes.
func (h *Head) writeBlocks(ctx context.Context, files []*chunkFile, times Range, maxBytes int64) error {
	in := &blockInput{head: h, times: times}
	for _, f := range files {
		if f.overlaps(times) {
			in.files = append(in.files, f)
		}
	}
	if err := in.findSeries(ctx); err != nil {
		return err
	}
	return h.fs.do("write block", h.fs.root, func() error {
		// No block appears until all are complete, or each attempt on a full disk would add the first ones again.
		var dirs []string
		for x := range in.divide(maxBytes) {
			if n := h.Stats().Blocks; n+len(dirs) >= h.opts.MaxBlocks {
				return fmt.Errorf("cannot write another block until some of the %d have been deleted", n)
			}
			id := ulid.MustNew(ulid.Now(), rand.Reader)
			dir := filepath.Join(h.fs.root, id.String())
			defer os.RemoveAll(dir + creationSuffix)
			if err := in.writeBlock(ctx, dir+creationSuffix, id, x); err != nil {
				return err
			}
			dirs = append(dirs, dir)
		}
		for _, dir := range dirs {
			if err := fileutil.Rename(dir+creationSuffix, dir); err != nil { // It syncs the parent directory.
				return err
			}
		}
		return nil
	})
}

// blockInput reads the series that chunk files have in a time range.
type blockInput struct {
	head  *Head
	files []*chunkFile
	times Range

	ids       map[uint64]uint64 // The set of series IDs: bit id%64 of the word id/64.
	numSeries int
	sets      []*labelSet // Those of the series, sorted.

	// Buffers for mergeChunks.
	stored   []chunk
	decoders decoderPool
	input    []replicas.Chunk
	merged   replicas.Series
	floats   samples.Floats
	it       chunkenc.Iterator
	builder  chunkBuilder
	encoded  []byte
	output   chunkList
}

// decoderPool is chunk.decoder without garbage, whose collection would take longer the larger the head is.
type decoderPool struct {
	floats   []chunkenc.XOR2Chunk
	expanded []byte
}

// reset invalidates all results of get.
func (p *decoderPool) reset() { p.floats, p.expanded = p.floats[:0], p.expanded[:0] }

func (p *decoderPool) get(c chunk) chunkenc.Chunk {
	if c.encoding == encSteady {
		start := len(p.expanded)
		p.expanded = c.steady().appendXOR2(p.expanded)
		c.data = p.expanded[start:]
	} else if c.encoding != chunkenc.EncXOR2 {
		return c.decoder()
	}
	p.floats = append(p.floats, chunkenc.XOR2Chunk{})
	decoder := &p.floats[len(p.floats)-1]
	decoder.Reset(c.data)
	return decoder
}

func (in *blockInput) has(id uint64) bool { return in.ids[id/64]&(1<<(id%64)) != 0 }

// findSeries sets ids, numSeries and sets. It reads the files instead of the index, because a block of late samples may
// have only a few of the head's series.
func (in *blockInput) findSeries(ctx context.Context) error {
	in.ids = map[uint64]uint64{}
	sets := map[*labelSet]struct{}{}
	for _, f := range in.files {
		for _, p := range f.pages {
			if err := ctx.Err(); err != nil {
				return err
			}
			data, ok := f.readPage(p)
			if !ok {
				return in.head.corruptPage(f, p)
			}
			for id, list := range data.all {
				if in.has(id) {
					continue
				}
				for c := range list.all {
					if !f.offers(c, in.times) {
						continue
					}
					in.ids[id/64] |= 1 << (id % 64)
					in.numSeries++
					// The series exists: f.offers accepts only chunks that have not been cut, and removeEmptySeries keeps
					// the series that have any.
					sets[in.head.index.series.get(id).set] = struct{}{}
					break
				}
			}
		}
	}
	// Sets lie in memory by ID, so starting from that order saves most of the cache misses of comparing their labels.
	in.sets = slices.SortedFunc(maps.Keys(sets), func(a, b *labelSet) int { return cmp.Compare(a.id, b.id) })
	slices.SortFunc(in.sets, func(a, b *labelSet) int { return a.Key().Compare(b.Key()) })
	return nil
}

// divide yields the series of each block. A block ends with the series that makes it reach maxBytes.
func (in *blockInput) divide(maxBytes int64) iter.Seq[*blockIndex] {
	return func(yield func(*blockIndex) bool) {
		var x *blockIndex
		var members []*Series
		remaining := in.numSeries
		for _, set := range in.sets {
			in.head.index.mu.RLock()
			members = append(members[:0], set.series...)
			in.head.index.mu.RUnlock()
			for _, s := range members {
				if !in.has(s.id) {
					continue
				}
				if x == nil {
					room := min(int64(remaining), maxBytes/blockSeriesBytes)
					x = &blockIndex{series: make([]blockSeries, 0, room), labels: map[labels.Label]*blockLabel{}}
				}
				x.add(s)
				remaining--
				if x.bytes < maxBytes && remaining > 0 {
					continue
				}
				if !yield(x) {
					return
				}
				x = nil
			}
		}
		if remaining > 0 { // The cut would go on to drop their chunks.
			panic("head: a series with chunks is missing from its label set")
		}
	}
}

// writeBlock writes and syncs a block with the series of x.
func (in *blockInput) writeBlock(ctx context.Context, dir string, id ulid.ULID, x *blockIndex) error {
	meta := tsdb.BlockMeta{
		Version:    1,
		ULID:       id,
		MinTime:    in.times.Min,
		MaxTime:    in.times.Max + 1, // Despite its name, it is exclusive.
		Compaction: tsdb.BlockMetaCompaction{Level: 1, Sources: []ulid.ULID{id}},
	}
	if err := os.Mkdir(dir, 0o777); err != nil {
		return err
	}
	var sorter chunkSorter
	defer sorter.close()
	x.sort()
	if err := in.mergeAll(ctx, x, &sorter, dir); err != nil {
		return err
	}

	out, err := chunks.NewWriter(filepath.Join(dir, "chunks"), chunks.WithSegmentSize(in.head.opts.SegmentSize))
	if err != nil {
		return err
	}
	var metas []chunks.Meta
	err = x.write(ctx, filepath.Join(dir, bucket.IndexFile), func(rank int) ([]chunks.Meta, error) {
		list, err := sorter.get(rank)
		if err != nil {
			return nil, err
		}
		metas = metas[:0]
		in.decoders.reset()
		for c := range list.all {
			metas = append(metas, chunks.Meta{Chunk: in.decoders.get(c), MinTime: c.times.Min, MaxTime: c.times.Max})
		}
		countSeries(&meta.Stats, metas)
		return metas, out.WriteChunks(metas...) // It sets their references.
	})
	if err := errors.Join(err, out.Close()); err != nil {
		return err
	}

	if _, err := tombstones.WriteFile(in.head.opts.Logger, dir, tombstones.NewMemTombstones()); err != nil {
		return err
	}
	encoded, err := json.MarshalIndent(meta, "", "\t")
	if err != nil {
		return err
	}
	return disk.WriteFile(filepath.Join(dir, bucket.MetaFile), encoded) // It syncs dir too.
}

func countSeries(stats *tsdb.BlockStats, metas []chunks.Meta) {
	stats.NumSeries++
	for _, m := range metas {
		n := uint64(m.Chunk.NumSamples())
		stats.NumChunks++
		stats.NumSamples += n
		if m.Chunk.Encoding() == chunkenc.EncXOR2 {
			stats.NumFloatSamples += n
		} else {
			stats.NumHistogramSamples += n
		}
	}
}

// mergeAll passes the merged chunks of all series to sorter, which it opens. It reads the chunk files in order.
func (in *blockInput) mergeAll(ctx context.Context, x *blockIndex, sorter *chunkSorter, dir string) error {
	if err := sorter.open(dir, len(x.series)); err != nil {
		return err
	}
	cursors := make([]fileCursor, len(in.files))
	for key, rank := range x.inFileOrder {
		in.stored = in.stored[:0]
		for i, f := range in.files {
			list, err := cursors[i].seek(in.head, f, key)
			if err != nil {
				return err
			}
			for c := range list.all {
				if f.offers(c, in.times) {
					in.stored = append(in.stored, c)
				}
			}
		}
		if err := cmp.Or(in.mergeChunks(), ctx.Err()); err != nil {
			return err
		}
		if err := sorter.add(rank, in.output); err != nil {
			return err
		}
	}
	return nil
}

// seriesKey is what the series of a chunk file are sorted by: the IDs of the metric and of the series.
type seriesKey struct{ metric, series uint64 }

func (k seriesKey) isBefore(p page) bool {
	return k.metric < p.metric || (k.metric == p.metric && k.series < p.series)
}

// fileCursor reads series of a chunk file in their order.
type fileCursor struct {
	next int // The first page that has not been reached.
	// The series in the page before it.
	ids   []uint64
	lists []chunkList
}

// seek is like Head.readChunks for a series that follows that of the last call.
func (c *fileCursor) seek(h *Head, f *chunkFile, key seriesKey) (chunkList, error) {
	from := c.next
	for c.next < len(f.pages) && !key.isBefore(f.pages[c.next]) {
		c.next++
	}
	if c.next > from {
		data, ok := f.readPage(f.pages[c.next-1])
		if !ok {
			return nil, h.corruptPage(f, f.pages[c.next-1])
		}
		c.ids, c.lists = c.ids[:0], c.lists[:0]
		for id, list := range data.all {
			c.ids, c.lists = append(c.ids, id), append(c.lists, list)
		}
	}
	if i := slices.Index(c.ids, key.series); i >= 0 {
		return c.lists[i], nil
	}
	return nil, nil
}

// mergeChunks sets in.output to full chunks that do not overlap, with the samples of in.stored. The chunks depend only
// on the samples, and not on the order or the time of the samples' arrival.
func (in *blockInput) mergeChunks() (err error) {
	in.input, in.output = in.input[:0], in.output[:0]
	if first, total, ok := joinSteady(in.stored); ok {
		in.addSteady(first, total)
		return nil
	}

	in.decoders.reset()
	for _, c := range in.stored {
		in.input = append(in.input, replicas.Chunk{
			Samples: in.decoders.get(c), MinTime: c.times.Min, MaxTime: c.times.Max, Weight: 1,
		})
	}
	merged := &in.merged
	merged.Reset(in.input, in.times.Min, in.times.Max)
	if merged.HasHistograms() {
		err = in.addSamples(merged)
	} else {
		err = in.addFloats(merged)
	}
	in.output = in.builder.close(in.output)
	return err
}

// joinSteady reports whether the chunks are steady and continue each other. If so, it returns the first one with the
// step of all, and their number of samples.
func joinSteady(list []chunk) (first steadyChunk, total int, ok bool) {
	for i, c := range list {
		if c.encoding != encSteady {
			return first, 0, false
		}
		next := c.steady()
		if i == 0 {
			first = next
		} else if total == 1 { // A single sample has no step.
			first.step = uint32(next.minTime - first.minTime)
		}
		isNext := next.minTime == first.minTime+int64(total)*int64(first.step)
		hasStep := next.samples == 1 || next.step == first.step
		fits := dividesByCount(Range{first.minTime, c.times.Max})
		if next.value != first.value || !isNext || !hasStep || !fits {
			return first, 0, false
		}
		total += int(next.samples)
	}
	return first, total, total == 1 || first.step > 0 // After a crash, two files can have the same single sample.
}

// dividesByCount reports whether a chunkBuilder ends chunks of floats within r only at maxChunkSamples. It also ends
// them at the Unix epoch, and before their duration exceeds 32 bits.
func dividesByCount(r Range) bool { return r.Min >= 0 && r.Max-r.Min <= math.MaxUint32 }

// addSteady is like addFloats for total samples that continue as they begin in next, but decodes and encodes none.
func (in *blockInput) addSteady(next steadyChunk, total int) {
	var scratch [maxSteadyBytes]byte
	for ; total > 0; total -= maxChunkSamples {
		next.samples = uint8(min(total, maxChunkSamples))
		in.output = in.output.append(next.encode(&scratch))
		next.minTime += maxChunkSamples * int64(next.step)
	}
}

// unaligned is a chunk range that is too wide to end a chunk.
const unaligned = math.MaxInt64

func (in *blockInput) addSamples(merged *replicas.Series) error {
	in.it = merged.Iterator(in.it)
	for typ := in.it.Next(); typ != chunkenc.ValNone; typ = in.it.Next() {
		sample := sampleAt(in.it, typ)
		in.output = in.builder.add(in.output, &sample, unaligned)
	}
	return in.it.Err()
}

// addFloats is like addSamples, but works in bulk, which is several times faster.
func (in *blockInput) addFloats(merged *replicas.Series) error {
	in.floats.Truncate(0)
	if err := merged.AppendFloats(&in.floats, in.times.Min, in.times.Max, samples.All); err != nil {
		return err
	}
	times, values := in.floats.Times, in.floats.Values
	if len(in.floats.Starts) > 0 || !dividesByCount(in.times) {
		for i, t := range times {
			sample := Sample{ST: in.floats.StartAt(i), T: t, V: in.floats.At(i)}
			in.output = in.builder.add(in.output, &sample, unaligned)
		}
		return nil
	}
	for from := 0; from < len(times); from += maxChunkSamples {
		to := min(from+maxChunkSamples, len(times))
		in.encoded = appendWholeChunk(in.encoded[:0], times[from:to], values[from:to])
		c := chunk{times: Range{times[from], times[to-1]}, encoding: chunkenc.EncXOR2, data: in.encoded}
		in.output = in.output.append(c)
	}
	return nil
}
