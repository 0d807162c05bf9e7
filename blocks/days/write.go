package days

import (
	"bufio"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"hash"
	"io"
	"maps"
	"math"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"

	columns "github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/pkg/dedup"
	"github.com/varvedb/varve/pkg/replicas"
	"github.com/varvedb/varve/pkg/series"
)

// Input is what a day, or a part of one, is made of.
type Input struct {
	From, To int64 // Unix ms: see Manifest
	// Blocks and Days have all samples of that time. If there are HA twins that are to be one series, they have those of
	// dedup.Around, too. Where they have different values for a moment, that of the most sources stays.
	Blocks []tsdb.BlockReader
	Days   []Day
	// Sources are those of the manifest, in any order.
	Sources []ulid.ULID
	// ReplicaLabels tell HA twins apart, which become one series. None: all series are kept as they are.
	ReplicaLabels []string
	// Apart are such labels if twins are to stay apart. Where no series has a twin, the day need not be written a second
	// time: see Manifest.Unpaired.
	Apart []string
	Now   int64 // Unix ms
	// Done, if it is set, is called with each file once that is whole. The file may be deleted then.
	Done func(Object) error
	// LargeFile is from when on a file takes no further metric, in bytes. 0 means 128 MiB.
	LargeFile int64
}

// Day is one that is there as columns.
type Day struct {
	*Manifest
	Reader *Reader
	Tenant string
}

const largeFile = 128 << 20

// Write writes the files of a day into dir, which is there, reads them back, and returns the manifest. It holds the
// label sets of the day in memory, and some megabytes of samples.
func Write(ctx context.Context, dir string, in Input) (m *Manifest, err error) {
	defer func() {
		if p := recover(); p != nil { // readers of an index are not written for malice
			m, err = nil, series.Errorf(series.Corrupt, "read blocks: %v", p)
		}
	}()
	if in.LargeFile == 0 {
		in.LargeFile = largeFile
	}
	m = &Manifest{Version: version, From: in.From, To: in.To, Sources: slices.Clone(in.Sources)}
	own := slices.DeleteFunc(slices.Clone(in.Days), func(d Day) bool { return d.From >= m.To || d.To <= m.From })
	// A day with merged HA twins must not know more deletions than the one in which these are as they were sent, or it
	// would replace that one.
	merged := func(d Day) bool { return len(d.ReplicaLabels) > 0 }
	m.inherit(own, len(in.ReplicaLabels) == 0 || slices.ContainsFunc(own, merged))
	w := newWriter(dir, m, in)
	defer func() { err = errors.Join(err, w.close()) }()
	metrics, err := w.begin(ctx)
	if err != nil {
		return nil, err
	}
	return m, w.writeAll(ctx, metrics, w.metric)
}

func newWriter(dir string, m *Manifest, in Input) *writer {
	return &writer{
		in: in, dir: dir, m: m, hasher: columns.Hasher{Without: union(in.ReplicaLabels, in.Apart)},
		numbers: map[string]int32{}, rows: map[columns.ID]uint32{}, files: map[columns.Kind]*file{},
	}
}

// begin opens the input, and writes its table of label sets. It returns the names of all metrics, sorted.
func (w *writer) begin(ctx context.Context) ([]string, error) {
	if err := w.open(ctx); err != nil {
		return nil, err
	}
	if err := w.table(ctx); err != nil {
		return nil, fmt.Errorf("write the table of label sets: %w", err)
	}
	return w.metrics(ctx)
}

// writeAll writes metrics, each by a call of write, and ends all files.
func (w *writer) writeAll(
	ctx context.Context, metrics []string, write func(ctx context.Context, metric string) error,
) error {
	for _, metric := range metrics {
		if err := write(ctx, metric); err != nil {
			return fmt.Errorf("write %s: %w", metric, err)
		}
	}
	for _, kind := range w.kinds() {
		if err := w.finish(kind); err != nil {
			return err
		}
	}
	return nil
}

// inherit notes what has expired of the days of which the manifest is made, and, with erased, the deletions that they
// do not know. Nothing is left out that any of them shows: only retention rules delete, after they have checked that
// levels have it.
func (m *Manifest) inherit(all []Day, erased bool) {
	for _, d := range all {
		m.Lacks = unite(m.Lacks, d.Lacks)
		for _, f := range d.Expired {
			if slices.ContainsFunc(all, func(o Day) bool { return !slices.ContainsFunc(o.Expired, f.equal) }) {
				m.Lacks = unite(m.Lacks, []Filter{f})
			} else {
				m.Expired = unite(m.Expired, []Filter{f})
			}
		}
		for i := 0; erased && i < len(d.deletions); i++ {
			m.Sources = append(m.Sources, d.deletions[i].ID)
		}
	}
	slices.SortFunc(m.Sources, ulid.ULID.Compare)
	m.Sources = slices.Compact(m.Sources)
}

type writer struct {
	in      Input
	dir     string
	m       *Manifest
	origins []origin
	hasher  columns.Hasher
	twins   []string               // the values of the labels that IDs lack, joined
	numbers map[string]int32       // of these
	rows    map[columns.ID]uint32  // of the table
	files   map[columns.Kind]*file // that are open

	// What follows is used again and again.
	values     []string
	iterator   chunkenc.Iterator
	joined     samplesIterator
	copy       samplesIterator // of one ingester
	exact      samples         // values that are decimals
	others     samples
	histograms []chunks.Meta
}

// samples are those of one series: times in Unix ms, and values as columns.Writer takes them.
type samples struct {
	times, values, starts []int64
	started               bool // any has a start timestamp
}

func (s *samples) clear() {
	*s = samples{times: s.times[:0], values: s.values[:0], starts: s.starts[:0]}
}

func (s *samples) add(t, v, start int64) {
	s.times, s.values, s.starts = append(s.times, t), append(s.values, v), append(s.starts, start)
	s.started = s.started || start != 0
}

func (w *writer) open(ctx context.Context) error {
	for _, b := range w.in.Blocks {
		o, err := openBlock(b)
		if err != nil {
			return err
		}
		w.origins = append(w.origins, o)
	}
	from, to := w.in.From, w.in.To-1
	if len(w.in.ReplicaLabels) > 0 {
		from, to = dedup.Around(from, to, w.in.Now)
	}
	for _, d := range w.in.Days {
		q := d.Reader.Querier(d.Tenant, []*Manifest{d.Manifest}, max(from, d.From), min(to, d.To-1))
		w.origins = append(w.origins, &dayOrigin{Day: d, q: q})
	}
	return ctx.Err()
}

func (w *writer) close() error {
	var errs []error
	for _, o := range w.origins {
		errs = append(errs, o.close())
	}
	for _, f := range w.files { // of a day that came to no end
		errs = append(errs, f.Close())
	}
	return errors.Join(errs...)
}

// key tells a series of a metric from the others: its ID, and which of several HA twins it is, as a number of
// writer.twins.
type key struct {
	id   columns.ID
	twin int32
}

func (w *writer) key(ls labels.Labels) key {
	twin := ""
	if len(w.hasher.Without) > 0 {
		w.values = w.values[:0]
		for _, name := range w.hasher.Without {
			w.values = append(w.values, ls.Get(name))
		}
		twin = strings.Join(w.values, "\xff")
	}
	number, ok := w.numbers[twin]
	if !ok {
		number = int32(len(w.twins))
		twin = strings.Clone(twin)
		w.numbers[twin], w.twins = number, append(w.twins, twin)
	}
	return key{w.hasher.ID(ls), number}
}

// witness is where the labels of a label set can be read.
type witness struct {
	ref    uint64
	origin int32
	twin   int32
}

// labelSets returns the label sets of the day, the names of their labels, and whether any of them has a twin.
func (w *writer) labelSets(
	ctx context.Context,
) (seen map[columns.ID]witness, names map[string]bool, paired bool, err error) {
	seen, names = map[columns.ID]witness{}, map[string]bool{}
	for i, o := range w.origins {
		err := o.each(ctx, w.in.From, w.in.To, func(ref uint64, ls labels.Labels) key {
			k := w.key(ls)
			known, ok := seen[k.id]
			if !ok {
				seen[k.id] = witness{ref, int32(i), k.twin}
			}
			if other := ok && known.twin != k.twin; !ok || other { // one of two twins may lack a label
				paired = paired || other
				ls.Range(func(l labels.Label) { names[l.Name] = true })
			}
			return k
		})
		if err != nil {
			return nil, nil, false, err
		}
	}
	delete(names, labels.MetricName)
	return seen, names, paired, nil
}

// table writes the table of label sets.
func (w *writer) table(ctx context.Context) error {
	seen, names, paired, err := w.labelSets(ctx)
	if err == nil && paired && len(w.in.Apart) > 0 {
		w.hasher.Without = nil
		seen, names, _, err = w.labelSets(ctx)
	}
	if err != nil {
		return err
	}
	for _, name := range w.hasher.Without {
		switch {
		case !names[name]:
		case slices.Contains(w.in.Apart, name):
			w.m.Unpaired = append(w.m.Unpaired, name)
		default:
			delete(names, name)
			w.m.ReplicaLabels = append(w.m.ReplicaLabels, name)
		}
	}
	for _, d := range w.in.Days {
		w.m.ReplicaLabels = append(w.m.ReplicaLabels, d.ReplicaLabels...)
	}
	slices.Sort(w.m.ReplicaLabels)
	w.m.ReplicaLabels = slices.Compact(w.m.ReplicaLabels)
	w.m.Labels = slices.Sorted(maps.Keys(names))
	ids := slices.SortedFunc(maps.Keys(seen), columns.ID.Compare)
	for row, id := range ids {
		w.rows[id] = uint32(row)
	}
	w.m.Series = len(ids)
	f, err := w.create()
	if err != nil {
		return err
	}
	err = columns.WriteTable(f, ids, w.m.Labels, func(row int) (labels.Labels, error) {
		at := seen[ids[row]]
		return w.origins[at.origin].labels(at.ref)
	})
	if err == nil {
		w.m.Table, err = f.finish(w.name, func(r io.ReaderAt, size int64) error {
			table, err := columns.OpenTable(r, size)
			if err == nil && !slices.Equal(table.IDs, ids) {
				err = errors.New("it has other series than were written")
			}
			return err
		})
	}
	if err == nil {
		err = w.done(w.m.Table)
	}
	return errors.Join(err, f.Close())
}

// metrics returns the names of all metrics, sorted.
func (w *writer) metrics(ctx context.Context) (all []string, err error) {
	for _, o := range w.origins {
		names, err := o.metrics(ctx)
		if err != nil {
			return nil, err
		}
		all = append(all, names...)
	}
	slices.Sort(all)
	return slices.Compact(all), nil
}

// stored is what an origin has of a series.
type stored struct {
	key
	origin int32
	ref    uint64
}

// metric writes the samples of a metric.
func (w *writer) metric(ctx context.Context, metric string) error {
	all, err := w.find(ctx, metric)
	if err != nil {
		return err
	}
	scale, err := w.scaleOf(metric, all)
	part := parts{w: w, metric: metric, scale: scale}
	for len(all) > 0 && err == nil {
		n := 1
		for n < len(all) && all[n].id == all[0].id {
			n++
		}
		if err = w.merge(metric, all[:n], scale, math.MaxInt); err == nil {
			err = part.write(all[0].id)
		}
		all = all[n:]
		err = errors.Join(err, ctx.Err())
	}
	if err != nil {
		return err
	}
	return part.end()
}

// find returns what the origins have of a metric, by ID and twin.
func (w *writer) find(ctx context.Context, metric string) (all []stored, err error) {
	for i, o := range w.origins {
		err := o.metric(ctx, metric, w.key, func(ref uint64, k key) {
			if _, ok := w.rows[k.id]; ok { // else it begins after the day
				all = append(all, stored{k, int32(i), ref})
			}
		})
		if err != nil {
			return nil, err
		}
	}
	slices.SortFunc(all, func(a, b stored) int {
		return cmp.Or(a.id.Compare(b.id), cmp.Compare(a.twin, b.twin), cmp.Compare(a.origin, b.origin))
	})
	return all, nil
}

// scaleOf looks at some samples of some series, and returns the scale that fits the metric.
func (w *writer) scaleOf(metric string, all []stored) (int, error) {
	const series, each = 16, 256
	var values []float64
	for i := range min(series, len(all)) {
		at := i * len(all) / series
		if len(all) < series {
			at = i
		}
		if err := w.merge(metric, all[at:at+1], columns.Floats, each); err != nil {
			return 0, err
		}
		for _, bits := range w.others.values {
			values = append(values, math.Float64frombits(uint64(bits)))
		}
	}
	return columns.ScaleOf(values), nil
}

// merge reads at most so many samples of one series into w.exact, w.others and w.histograms. of is all that origins
// have of it, by twin.
func (w *writer) merge(metric string, of []stored, scale, most int) error {
	w.exact.clear()
	w.others.clear()
	w.histograms = w.histograms[:0]
	from, to := w.in.From, w.in.To-1
	several := of[0].twin != of[len(of)-1].twin
	if several {
		from, to = dedup.Around(from, to, w.in.Now)
	} else if most == math.MaxInt {
		if agree, err := w.join(of); agree || err != nil {
			for i, p := range w.joined.all {
				w.add(p.T, p.F, w.joined.startOf(i), scale)
			}
			return err
		}
	}
	all := make([]dedup.Twin, 0, 2)
	for len(of) > 0 {
		n := 1
		for n < len(of) && of[n].twin == of[0].twin {
			n++
		}
		copies := make([][]chunks.Meta, 0, n)
		for _, s := range of[:n] {
			metas, err := w.origins[s.origin].chunks(s.ref, from, to)
			if err != nil {
				return err
			}
			copies = append(copies, metas)
		}
		merged := replicas.MergeWeighted(labels.EmptyLabels(), copies, from, to)
		all = append(all, dedup.Twin{ID: w.twins[of[0].twin], Samples: merged})
		of = of[n:]
	}
	iterate := func(it chunkenc.Iterator) chunkenc.Iterator {
		if !several {
			return all[0].Samples.Iterator(it)
		}
		return dedup.Iterate(it, dedup.Series{
			Twins: all, From: w.in.From, To: w.in.To - 1, Now: w.in.Now, Up: metric == "up",
		})
	}
	w.iterator = iterate(w.iterator)
	histograms := false
	for ; most > 0; most-- {
		switch w.iterator.Next() {
		case chunkenc.ValNone:
			if err := w.iterator.Err(); err != nil || !histograms {
				return err
			}
			return w.encode(onlyHistograms{iterate(nil)})
		case chunkenc.ValFloat:
			t, v := w.iterator.At()
			w.add(t, v, w.iterator.AtST(), scale)
		default:
			histograms = true
		}
	}
	return nil
}

// add appends a float to w.exact or w.others.
func (w *writer) add(t int64, v float64, start int64, scale int) {
	if scale != columns.Floats {
		if d, ok := columns.ToDecimal(v, scale); ok {
			w.exact.add(t, d, start)
			return
		}
	}
	w.others.add(t, int64(math.Float64bits(v)), start)
}

// join reads what days have of one series into w.joined. It tells whether they agree: each has samples after those of
// the one before, or the same as that one, as ingesters have mostly. Days that do not agree must be merged sample by
// sample.
func (w *writer) join(of []stored) (agree bool, err error) {
	w.joined.reset()
	last := 0 // where the samples of the day before begin
	for _, s := range of {
		d, ok := w.origins[s.origin].(*dayOrigin)
		if !ok {
			return false, nil
		}
		if d.From >= w.in.To || d.To <= w.in.From {
			continue // it is beside the day that is written
		}
		histograms, err := d.selected.read(d.selected.all[s.ref].parts, &w.copy)
		if len(histograms) > 0 || err != nil {
			return false, err
		}
		switch n := len(w.joined.all); {
		case len(w.copy.all) == 0:
		case n == 0 || w.joined.all[n-1].T < w.copy.all[0].T:
			last = n
			w.joined.add(w.copy.all, w.copy.starts)
		case !w.joined.endsWith(&w.copy, last):
			return false, nil
		}
	}
	return true, nil
}

// onlyHistograms passes over floats.
type onlyHistograms struct{ chunkenc.Iterator }

// Next implements chunkenc.Iterator.
func (o onlyHistograms) Next() chunkenc.ValueType {
	for {
		if kind := o.Iterator.Next(); kind != chunkenc.ValFloat {
			return kind
		}
	}
}

// encode makes chunks of histograms.
func (w *writer) encode(it chunkenc.Iterator) error {
	made := storage.NewSeriesToChunkEncoder(&storage.SeriesEntry{
		Lset: labels.EmptyLabels(), SampleIteratorFn: func(chunkenc.Iterator) chunkenc.Iterator { return it },
	}).Iterator(nil)
	for made.Next() {
		w.histograms = append(w.histograms, made.At())
	}
	return made.Err()
}

// parts are those of one metric: its decimals in one file, other floats and histograms in others. Samples with start
// timestamps have files of their own.
type parts struct {
	w      *writer
	metric string
	scale  int
	begun  map[columns.Kind]*file
}

// write appends the samples that merge has read.
func (p *parts) write(id columns.ID) error {
	row := p.w.rows[id]
	for _, part := range []struct {
		of    *samples
		scale int
	}{{&p.w.exact, p.scale}, {&p.w.others, columns.Floats}} {
		if len(part.of.times) == 0 {
			continue
		}
		f, err := p.file(columns.Kind{Scale: part.scale, Starts: part.of.started})
		if err == nil {
			err = f.w.Write(id, row, part.of.times, part.of.values, part.of.starts)
		}
		if err != nil {
			return err
		}
		p.w.m.Samples += int64(len(part.of.times))
	}
	for _, c := range p.w.histograms {
		f, err := p.file(columns.Kind{Scale: columns.Chunks})
		if err == nil {
			err = f.w.WriteChunk(id, row, c.MinTime, c.MaxTime, append([]byte{byte(c.Chunk.Encoding())}, c.Chunk.Bytes()...))
		}
		if err != nil {
			return err
		}
		p.w.m.Samples += int64(c.Chunk.NumSamples())
	}
	return nil
}

// file returns the open file of a kind, in which the metric has begun.
func (p *parts) file(kind columns.Kind) (*file, error) {
	if f := p.begun[kind]; f != nil {
		return f, nil
	}
	f, err := p.w.file(kind)
	if err == nil {
		err = f.w.Begin(p.metric)
	}
	if err != nil {
		return nil, err
	}
	if p.begun == nil {
		p.begun = map[columns.Kind]*file{}
	}
	f.metrics = append(f.metrics, p.metric)
	p.begun[kind] = f
	return f, nil
}

// end ends the files that are large.
func (p *parts) end() error {
	for _, kind := range p.w.kinds() {
		if err := p.w.files[kind].w.End(); err != nil {
			return err
		}
		if p.w.files[kind].w.Size() > p.w.in.LargeFile {
			if err := p.w.finish(kind); err != nil {
				return err
			}
		}
	}
	return nil
}

// file is one that is being written.
type file struct {
	*os.File
	out     *bufio.Writer
	hash    hash.Hash
	w       *columns.Writer // nil for the table
	metrics []string
}

func (w *writer) create() (*file, error) {
	f, err := os.CreateTemp(w.dir, "writing-*")
	if err != nil {
		return nil, err
	}
	return &file{File: f, out: bufio.NewWriterSize(f, 1<<20), hash: sha256.New()}, nil
}

// Write implements io.Writer.
func (f *file) Write(p []byte) (int, error) {
	f.hash.Write(p)
	return f.out.Write(p)
}

// kinds returns those of the open files, always in the same order: two compactors make the same manifest.
func (w *writer) kinds() []columns.Kind {
	return slices.SortedFunc(maps.Keys(w.files), func(a, b columns.Kind) int {
		return cmp.Or(cmp.Compare(a.Scale, b.Scale), cmp.Compare(fmt.Sprint(a), fmt.Sprint(b)))
	})
}

// file returns the open file of a kind.
func (w *writer) file(kind columns.Kind) (*file, error) {
	if f := w.files[kind]; f != nil {
		return f, nil
	}
	f, err := w.create()
	if err != nil {
		return nil, err
	}
	if w.m.Window > 0 {
		f.w = columns.NewShortWriter(f, kind)
	} else {
		f.w = columns.NewWriter(f, kind)
	}
	if len(w.m.Days) > 0 {
		f.w.GroupRows = groupRowsOfMonth
	}
	w.files[kind] = f
	return f, nil
}

// finish ends the open file of a kind, and lists it in the manifest.
func (w *writer) finish(kind columns.Kind) error {
	f := w.files[kind]
	delete(w.files, kind)
	defer f.Close()
	if err := f.w.Close(); err != nil {
		return err
	}
	footer := int64(0)
	o, err := f.finish(w.name, func(r io.ReaderAt, size int64) error {
		read, err := columns.Open(r, size)
		if err != nil {
			return err
		}
		footer = read.Footer()
		return read.Verify(r)
	})
	if err != nil {
		return err
	}
	o.Metrics, o.Rows, o.Footer = f.metrics, w.rowsOf(kind), footer
	w.m.Data = append(w.m.Data, o)
	return w.done(o)
}

// rowsOf returns what a file of a kind has: see Object.
func (w *writer) rowsOf(kind columns.Kind) string {
	switch {
	case w.m.Window == 0:
		return ""
	case kind.Scale == columns.Chunks:
		return histogramRows
	case kind.Rows == columns.Windows:
		return windowRows
	case kind.Rows == columns.Values:
		return valueRows
	}
	return edgeRows
}

func (w *writer) done(o Object) error {
	if w.in.Done == nil {
		return nil
	}
	return w.in.Done(o)
}

// name returns the name of a file whose bytes have this hash. Others that have the same bytes, but were made of other
// blocks, get other names: one may be deleted while another one is uploaded.
func (w *writer) name(hash []byte) string {
	made := fmt.Append(nil, w.in.ReplicaLabels, w.m.Window, w.m.Revision)
	for _, d := range w.m.EachDay() {
		made = fmt.Append(made, d.Sources, d.Expired)
	}
	of := sha256.Sum256(made)
	return path.Join(w.m.folder(), hex.EncodeToString(hash[:16])+"."+hex.EncodeToString(of[:4])+".parquet")
}

// finish gives the file its name, and reads it back.
func (f *file) finish(name func(hash []byte) string, verify func(r io.ReaderAt, size int64) error) (o Object, err error) {
	if err := f.out.Flush(); err != nil {
		return o, err
	}
	info, err := f.Stat()
	if err != nil {
		return o, err
	}
	o = Object{Name: name(f.hash.Sum(nil)), Bytes: info.Size()}
	if err := verify(f, o.Bytes); err != nil {
		return o, fmt.Errorf("read back %s: %w", o.Name, err)
	}
	if o.MetadataSum, err = columns.MetadataSum(f, o.Bytes); err != nil {
		return o, fmt.Errorf("read back %s: %w", o.Name, err)
	}
	return o, os.Rename(f.Name(), filepath.Join(filepath.Dir(f.Name()), path.Base(o.Name)))
}
