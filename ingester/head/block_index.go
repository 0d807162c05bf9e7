package head

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"maps"
	"slices"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/tsdb/index"
)

// blockIndex collects the series of a block, and writes the same index file for them as TSDB's writer would; see
// tsdb/docs/format/index.md in Prometheus' repository. Unlike that writer, it handles labels once per label set.
type blockIndex struct {
	series []blockSeries // Grouped by label set.
	sets   []blockSet    // Sorted.
	labels map[labels.Label]*blockLabel
	bytes  int64 // See CutOptions.MaxBlockBytes.

	// These are set by sort.
	sorted []*blockLabel
	order  []sortedSeries // By rank.

	list []labels.Label // A buffer for add.
}

type blockSeries struct {
	*Series
	set uint32 // An index into blockIndex.sets.
	ref uint32 // Its rank in blockIndex.order, and once it has been written, its reference in the file.
}

type blockSet struct {
	from, to uint32 // Its range in blockIndex.series.
	// group is the index of the first set with the same labels before the metric name.
	group     uint32
	numLabels uint32
	// symbols has the name and the value of each label as uvarints. The metric name belongs at the offset nameAt.
	nameAt  uint32
	symbols []byte
}

// blockLabel is a label that some series of a block have.
type blockLabel struct {
	labels.Label
	nameSymbol, valueSymbol uint32
	members                 []uint32 // Indexes into blockIndex.series for a metric name, and otherwise into its sets.
	postingsAt              uint64   // The offset of its postings in the file.
}

// The approximate memory that a block takes while it is written or uploaded, whichever is more.
const (
	blockSeriesBytes   = 40
	blockSetBytes      = 256
	blockSetLabelBytes = 12  // For each label of a set.
	blockLabelBytes    = 384 // For each distinct label, besides its text.
	metricNameCopies   = 8   // An upload copies metric names to the files' directories and to the manifest.
)

// add adds a series. Series must be added in the order of their label sets.
func (x *blockIndex) add(s *Series) {
	position := uint32(len(x.series))
	if position == 0 || x.series[position-1].Series.set != s.set {
		x.addSet(s.set)
	}
	x.sets[len(x.sets)-1].to++
	x.series = append(x.series, blockSeries{Series: s, set: uint32(len(x.sets) - 1)})
	x.addMember(labels.Label{Name: model.MetricNameLabel, Value: s.metric.name}, position)
	x.bytes += blockSeriesBytes
}

func (x *blockIndex) addSet(set *labelSet) {
	x.list = set.Append(x.list[:0])
	number, first := uint32(len(x.sets)), uint32(len(x.series))
	added := blockSet{from: first, to: first, group: number, numLabels: uint32(len(x.list))}
	if number > 0 && x.series[first-1].Series.set.Key().BeforeName() == set.Key().BeforeName() {
		added.group = x.sets[number-1].group
	}
	x.sets = append(x.sets, added)
	for _, l := range x.list {
		x.addMember(l, number)
	}
	x.bytes += int64(blockSetBytes + blockSetLabelBytes*len(x.list))
}

func (x *blockIndex) addMember(l labels.Label, member uint32) {
	label := x.labels[l]
	if label == nil {
		label = &blockLabel{Label: l}
		x.labels[l] = label
		text := len(l.Name) + len(l.Value)
		if l.Name == model.MetricNameLabel {
			text *= metricNameCopies
		}
		x.bytes += int64(blockLabelBytes + text)
	}
	label.members = append(label.members, member)
}

// write writes and syncs the file, after sort. It calls chunksOf for each series in turn.
func (x *blockIndex) write(
	ctx context.Context, path string, chunksOf func(rank int) ([]chunks.Meta, error),
) (err error) {
	f, err := index.NewFileWriter(path)
	if err != nil {
		return err
	}
	w := &indexFile{f: f}
	defer func() { err = errors.Join(cmp.Or(err, w.err), f.Close()) }()
	sorted, order := x.sorted, x.order
	w.write(append(binary.BigEndian.AppendUint32(nil, index.MagicIndex), index.FormatV2))

	symbolsAt := f.Pos()
	symbols := x.assignSymbols(sorted)
	w.writeList(len(symbols), func(i int) { w.buf.PutUvarintStr(symbols[i]) })

	seriesAt := f.Pos()
	for rank, next := range order {
		s := &x.series[next.position]
		metas, err := chunksOf(rank)
		if err := cmp.Or(err, w.err, ctx.Err()); err != nil {
			return err
		}
		s.ref = w.writeSeries(&x.sets[s.set], sorted[next.metric], metas)
	}

	postingsAt := f.Pos()
	refs := make([]uint32, len(order))
	for i, next := range order {
		refs[i] = x.series[next.position].ref
	}
	all := &blockLabel{postingsAt: w.writePostings(refs)} // The empty label lists all series.
	for _, l := range sorted {
		if err := cmp.Or(w.err, ctx.Err()); err != nil {
			return err
		}
		l.postingsAt = w.writePostings(x.postings(refs[:0], l))
	}

	tableAt := f.Pos()
	w.writePostingsTable(slices.Insert(sorted, 0, all))
	// The table of contents. The label indexes and their table are obsolete, and so empty.
	for _, offset := range []uint64{symbolsAt, seriesAt, postingsAt, tableAt, postingsAt, tableAt} {
		w.buf.PutBE64(offset)
	}
	w.endSection()
	return nil
}

// assignSymbols returns the sorted names and values of the sorted labels, and gives the labels and sets their symbols.
func (x *blockIndex) assignSymbols(sorted []*blockLabel) []string {
	symbols := make([]string, 0, 2*len(sorted))
	for _, l := range sorted {
		symbols = append(symbols, l.Name, l.Value)
	}
	slices.Sort(symbols)
	symbols = slices.Compact(symbols)
	for _, l := range sorted {
		name, _ := slices.BinarySearch(symbols, l.Name)
		value, _ := slices.BinarySearch(symbols, l.Value)
		l.nameSymbol, l.valueSymbol = uint32(name), uint32(value)
		if l.Name == model.MetricNameLabel {
			continue
		}
		for _, member := range l.members {
			set := &x.sets[member]
			set.symbols = binary.AppendUvarint(set.symbols, uint64(name))
			set.symbols = binary.AppendUvarint(set.symbols, uint64(value))
			if l.Name < model.MetricNameLabel {
				set.nameAt = uint32(len(set.symbols))
			}
		}
	}
	return symbols
}

// sortedSeries has an index into blockIndex.series, and that of the series' metric name among the sorted labels.
type sortedSeries struct{ position, metric uint32 }

// sort sorts the labels, and ranks the series in the order of labels.Compare, without comparing any.
//
// The metric name sorts after labels such as Hostname, and before those such as pod. So each group of sets keeps its
// range of x.series, but within that range, series are ordered by metric first:
//
//	{Hostname="a", __name__="power", pod="x"}
//	{Hostname="a", __name__="power", pod="y"}
//	{Hostname="a", __name__="temp",  pod="x"}
//	{Hostname="b", __name__="power", pod="x"}
func (x *blockIndex) sort() {
	x.sorted = slices.SortedFunc(maps.Values(x.labels), func(a, b *blockLabel) int {
		return cmp.Or(strings.Compare(a.Name, b.Name), strings.Compare(a.Value, b.Value))
	})
	x.order = make([]sortedSeries, len(x.series))
	placed := make([]uint32, len(x.sets)) // The number of series so far, by group.
	for i, l := range x.sorted {
		if l.Name != model.MetricNameLabel {
			continue
		}
		for _, position := range l.members {
			group := x.sets[x.series[position].set].group
			rank := x.sets[group].from + placed[group]
			x.order[rank] = sortedSeries{position: position, metric: uint32(i)}
			x.series[position].ref = rank
			placed[group]++
		}
	}
}

// inFileOrder yields each series and its rank, in the order of the chunk files.
func (x *blockIndex) inFileOrder(yield func(seriesKey, uint32) bool) {
	metricID := func(name *blockLabel) uint64 { return x.series[name.members[0]].metric.id }
	names := slices.DeleteFunc(slices.Clone(x.sorted), func(l *blockLabel) bool { return l.Name != model.MetricNameLabel })
	slices.SortFunc(names, func(a, b *blockLabel) int { return cmp.Compare(metricID(a), metricID(b)) })

	type ranked struct {
		id   uint64
		rank uint32
	}
	var column []ranked
	for _, name := range names {
		column = slices.Grow(column[:0], len(name.members))
		for _, position := range name.members {
			column = append(column, ranked{id: x.series[position].id, rank: x.series[position].ref})
		}
		slices.SortFunc(column, func(a, b ranked) int { return cmp.Compare(a.id, b.id) })
		metric := metricID(name)
		for _, s := range column {
			if !yield(seriesKey{metric: metric, series: s.id}, s.rank) {
				return
			}
		}
	}
}

// postings appends the sorted references of the series that have a label to dst, which must be empty.
func (x *blockIndex) postings(dst []uint32, l *blockLabel) []uint32 {
	for _, member := range l.members {
		from, to := member, member+1
		if l.Name != model.MetricNameLabel {
			from, to = x.sets[member].from, x.sets[member].to
		}
		for _, s := range x.series[from:to] {
			dst = append(dst, s.ref)
		}
	}
	slices.Sort(dst)
	return dst
}
