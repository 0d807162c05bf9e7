package head

import (
	"context"
	"maps"
	"math"
	"math/bits"
	"slices"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/index"
	"github.com/prometheus/prometheus/tsdb/tombstones"

	"github.com/varvedb/varve/blocks/replicas"
	"github.com/varvedb/varve/blocks/samples"
	"github.com/varvedb/varve/blocks/source"
)

// writeBlock writes the chunks that the files have in a time range to a TSDB block.
func (h *Head) writeBlock(ctx context.Context, files []*chunkFile, times Range) error {
	in := &blockInput{head: h, times: times, symbols: labels.NewSymbolTable()}
	for _, f := range files {
		if f.overlaps(times) {
			in.files = append(in.files, f)
		}
	}
	if err := in.findSeries(ctx); err != nil {
		return err
	}
	writer, err := tsdb.NewLeveledCompactorWithOptions(ctx, nil, h.opts.Logger, []int64{h.opts.ChunkRange}, noPool{},
		tsdb.LeveledCompactorOptions{MaxBlockChunkSegmentSize: h.opts.SegmentSize})
	if err != nil {
		return err
	}
	return h.fs.do("write block", h.fs.root, func() error {
		meta := in.Meta()
		_, err := writer.Write(h.fs.root, in, meta.MinTime, meta.MaxTime, nil)
		return err
	})
}

// noPool keeps TSDB from collecting the chunks that it has written, which nothing would reuse.
type noPool struct{ chunkenc.Pool }

func (noPool) Put(chunkenc.Chunk) error { return nil }

// blockInput presents chunk files to TSDB's block writer. It is a tsdb.BlockReader, a tsdb.ChunkReader, and as much of
// a tsdb.IndexReader as the writer needs to read all series once, in order.
type blockInput struct {
	tsdb.IndexReader // Nil. It stands in for the methods that the writer never calls.

	head  *Head
	files []*chunkFile
	times Range

	sorted  []storage.SeriesRef // The IDs of the series, sorted by labels.
	strings []string            // Their label names and values, sorted.

	// Buffers for Series.
	symbols *labels.SymbolTable
	labels  []labels.Label
	input   []replicas.Chunk
	floats  samples.Floats
	it      chunkenc.Iterator
	builder chunkBuilder
	output  chunkList
}

// findSeries sets sorted and strings. It reads the files instead of the index, because a block of late samples may have
// only a few of the head's series.
func (in *blockInput) findSeries(ctx context.Context) error {
	bitmap := map[uint64]uint64{} // The set of series IDs: bit id%64 of the word id/64.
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
				for c := range list.all {
					if f.offers(c, in.times) {
						bitmap[id/64] |= 1 << (id % 64)
					}
				}
			}
		}
	}

	bySet := map[*labelSet][]*Series{}
	for high, word := range bitmap {
		for ; word != 0; word &= word - 1 { // Clears the lowest bit that is set.
			id := high*64 + uint64(bits.TrailingZeros64(word))
			// The series exists: f.offers accepts only chunks that have not been cut, and removeEmptySeries keeps the
			// series that have any.
			s := in.head.index.series.get(id)
			bySet[s.set] = append(bySet[s.set], s)
		}
	}
	in.strings = sortedStrings(bySet)
	in.sorted = sortByLabels(bySet)
	return nil
}

// sortedStrings returns the distinct label names and values of the series, for the block's symbol table.
func sortedStrings(bySet map[*labelSet][]*Series) []string {
	all := map[string]struct{}{model.MetricNameLabel: {}}
	var list []labels.Label
	for set, members := range bySet {
		list = set.Append(list[:0])
		for _, l := range list {
			all[l.Name] = struct{}{}
			all[l.Value] = struct{}{}
		}
		for _, s := range members {
			all[s.metric.name] = struct{}{}
		}
	}
	return slices.Sorted(maps.Keys(all))
}

// sortByLabels returns the IDs of the series in the order of labels.Compare. It compares only label sets, not series.
//
// The metric name sorts after labels such as Hostname, and before those such as pod. So among the sets that agree up to
// the metric name, series are ordered by metric first:
//
//	{Hostname="a", __name__="power", pod="x"}
//	{Hostname="a", __name__="power", pod="y"}
//	{Hostname="a", __name__="temp",  pod="x"}
//	{Hostname="b", __name__="power", pod="x"}
func sortByLabels(bySet map[*labelSet][]*Series) []storage.SeriesRef {
	sets := slices.SortedFunc(maps.Keys(bySet), func(a, b *labelSet) int { return a.Key().Compare(b.Key()) })
	numSeries := 0
	for _, members := range bySet {
		numSeries += len(members)
	}
	sorted := make([]storage.SeriesRef, 0, numSeries)
	for group := range source.Runs(sets, func(set *labelSet) string { return set.Key().BeforeName() }) {
		byMetric := map[string][]storage.SeriesRef{}
		for _, set := range group {
			for _, s := range bySet[set] {
				byMetric[s.metric.name] = append(byMetric[s.metric.name], storage.SeriesRef(s.id))
			}
		}
		for _, name := range slices.Sorted(maps.Keys(byMetric)) {
			sorted = append(sorted, byMetric[name]...)
		}
	}
	return sorted
}

// Series returns the labels and the chunks of a series. The chunks are valid until the next call.
func (in *blockInput) Series(ref storage.SeriesRef, builder *labels.ScratchBuilder, metas *[]chunks.Meta) error {
	s := in.head.index.series.get(uint64(ref))
	in.labels = s.set.Append(in.labels[:0])
	at, _ := slices.BinarySearchFunc(in.labels, model.MetricNameLabel, func(l labels.Label, name string) int {
		return strings.Compare(l.Name, name)
	})
	in.labels = slices.Insert(in.labels, at, labels.Label{Name: model.MetricNameLabel, Value: s.metric.name})
	builder.SetSymbolTable(in.symbols)
	builder.Reset()
	for _, l := range in.labels {
		builder.Add(l.Name, l.Value)
	}

	if err := in.mergeChunks(s); err != nil {
		return err
	}
	*metas = (*metas)[:0]
	for c := range in.output.all {
		*metas = append(*metas, chunks.Meta{Chunk: c.decoder(), MinTime: c.times.Min, MaxTime: c.times.Max})
	}
	return nil
}

// mergeChunks sets in.output to full chunks that do not overlap. The chunks depend only on the samples, and not on the
// order or the time of the samples' arrival.
func (in *blockInput) mergeChunks(s *Series) (err error) {
	if in.input, err = in.head.appendFromFiles(in.input[:0], in.files, s, in.times); err != nil {
		return err
	}
	merged := replicas.Merge(in.input, in.times.Min, in.times.Max)
	in.output = in.output[:0]
	if merged.HasHistograms() {
		err = in.addSamples(merged)
	} else {
		err = in.addFloats(merged)
	}
	in.output = in.builder.close(in.output)
	return err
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

// addFloats is like addSamples, but decodes in bulk, which is several times faster.
func (in *blockInput) addFloats(merged *replicas.Series) error {
	in.floats.Truncate(0)
	if err := merged.AppendFloats(&in.floats, in.times.Min, in.times.Max, samples.All); err != nil {
		return err
	}
	for i, t := range in.floats.Times {
		sample := Sample{ST: in.floats.StartAt(i), T: t, V: in.floats.At(i)}
		in.output = in.builder.add(in.output, &sample, unaligned)
	}
	return nil
}

// Symbols implements tsdb.IndexReader.
func (in *blockInput) Symbols() index.StringIter { return index.NewStringListIter(in.strings) }

// Postings implements tsdb.IndexReader. The writer asks only for all series, so the arguments are ignored.
func (in *blockInput) Postings(context.Context, string, ...string) (index.Postings, error) {
	return index.NewListPostings(in.sorted), nil
}

// SortedPostings implements tsdb.IndexReader. The result of Postings is already sorted by labels.
func (*blockInput) SortedPostings(p index.Postings) index.Postings { return p }

// ChunkOrIterable implements tsdb.ChunkReader. Series has put the chunk into m.
func (*blockInput) ChunkOrIterable(m chunks.Meta) (chunkenc.Chunk, chunkenc.Iterable, error) {
	return m.Chunk, nil, nil
}

// The remaining methods implement tsdb.BlockReader, and the Close of both readers.

func (in *blockInput) Index() (tsdb.IndexReader, error)  { return in, nil }
func (in *blockInput) Chunks() (tsdb.ChunkReader, error) { return in, nil }
func (*blockInput) Size() int64                          { return 0 }
func (*blockInput) Close() error                         { return nil }

func (*blockInput) Tombstones() (tombstones.Reader, error) { return tombstones.NewMemTombstones(), nil }

func (in *blockInput) Meta() tsdb.BlockMeta {
	// Despite its name, the MaxTime of a TSDB block is exclusive.
	return tsdb.BlockMeta{MinTime: in.times.Min, MaxTime: in.times.Max + 1}
}
