package days

import (
	"context"
	"fmt"
	"io"
	"path"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"golang.org/x/sync/errgroup"

	levels "github.com/varvedb/varve/blocks/downsample"
	columns "github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/pkg/bucket"
	"github.com/varvedb/varve/pkg/series"
)

// Objects reads objects of the bucket, which never change.
type Objects interface {
	// At returns an object of that many bytes for reading. ctx ends its reads.
	At(ctx context.Context, name string, size int64) io.ReaderAt
	// Load brings the bytes [from, to) of an object near, so that reading them is fast.
	Load(ctx context.Context, name string, size, from, to int64) error
	// Forget drops what is kept of an object, as it is not what was written.
	Forget(name string, size int64)
}

// Reader reads days. It keeps tables of label sets, and what is known of files, in memory.
type Reader struct {
	objects Objects
	most    int64 // bytes that are kept
	faulty  func(tenant string, m *Manifest, fault error)

	mu   sync.Mutex // guards what follows
	kept map[string]*kept
	held int64

	cursors sync.Pool // of *columns.Cursor that are closed: making new ones takes more time than reading a page
}

// Keeps returns how many bytes it keeps at most, roughly.
func (r *Reader) Keeps() int64 { return r.most }

// kept is something that was read from an object, or is being read.
type kept struct {
	turn  chan struct{} // has one while somebody reads the value
	value any
	bytes int64
	used  time.Time
}

// NewReader returns a reader that keeps at most so many bytes in memory, roughly. It tells faulty, if that is there,
// which days are damaged, or lack a file.
func NewReader(objects Objects, most int64, faulty func(tenant string, m *Manifest, fault error)) *Reader {
	return &Reader{objects: objects, most: most, faulty: faulty, kept: map[string]*kept{}}
}

// twice reads an object once more if it looks damaged: the network may have flipped a bit, and a cache have kept it.
func (r *Reader) twice(object string, size int64, read func() error) error {
	err := read()
	if bucket.Judge(err) != bucket.Damaged {
		return err
	}
	r.objects.Forget(object, size)
	return read()
}

// failed is an error about a file of a day. One that is the file's own is a corrupt one.
func (r *Reader) failed(ctx context.Context, tenant string, m *Manifest, object string, err error) error {
	if err == nil {
		return nil
	}
	if ctx.Err() != nil {
		return ctx.Err()
	}
	kind := series.Unavailable
	if bucket.Judge(err) != bucket.Passing {
		if kind = series.Corrupt; r.faulty != nil {
			r.faulty(tenant, m, err)
		}
	}
	return series.Errorf(kind, "read %s: %w", object, err)
}

// keep returns what was kept under a name, or what read returns, with its size in memory. ctx ends the wait for another
// query that reads it.
func keep[T any](ctx context.Context, r *Reader, name string, read func() (T, int64, error)) (value T, err error) {
	r.mu.Lock()
	k := r.kept[name]
	if k == nil {
		k = &kept{turn: make(chan struct{}, 1)}
		r.kept[name] = k
	}
	k.used = time.Now()
	value, ok := k.value.(T)
	r.mu.Unlock()
	if ok {
		return value, nil
	}
	select {
	case k.turn <- struct{}{}:
		defer func() { <-k.turn }()
	case <-ctx.Done():
		return value, ctx.Err()
	}
	r.mu.Lock()
	value, ok = k.value.(T) // who had the turn before may have read it
	r.mu.Unlock()
	if ok {
		return value, nil
	}
	value, bytes, err := read()
	r.mu.Lock()
	defer r.mu.Unlock()
	known := r.kept[name] == k // else somebody who waited here reads again what failed before
	if err != nil {
		if known {
			delete(r.kept, name)
		}
		return value, err
	}
	k.value = value
	if known {
		k.bytes = bytes
		r.held += bytes
	}
	for r.held > r.most {
		oldest := ""
		for name, other := range r.kept {
			if other.bytes > 0 && other != k && (oldest == "" || other.used.Before(r.kept[oldest].used)) {
				oldest = name
			}
		}
		if oldest == "" {
			break
		}
		r.held -= r.kept[oldest].bytes
		delete(r.kept, oldest)
	}
	return value, nil
}

// Table is that of a day's label sets.
type Table struct {
	*columns.Table
	r      *Reader
	tenant string
	day    *Manifest
	object string
}

// Up to these sizes a file comes as a whole: one request takes less time than one for the footer, and then one for each
// column. Who reads a month needs its IDs in any case, which are a large part of its table.
const (
	smallFile         = 1 << 20
	smallTableOfMonth = 32 << 20
)

func (r *Reader) table(ctx context.Context, tenant string, m *Manifest) (*Table, error) {
	if m.damage != nil {
		return nil, r.failed(ctx, tenant, m, m.object, m.damage)
	}
	t := &Table{r: r, tenant: tenant, day: m, object: path.Join(FolderOf(tenant), m.Table.Name)}
	var err error
	t.Table, err = keep(ctx, r, t.object, func() (read *columns.Table, bytes int64, err error) {
		err = r.twice(t.object, m.Table.Bytes, func() (err error) {
			if m.Table.Bytes <= smallFile || m.InMonth() && m.Table.Bytes <= smallTableOfMonth {
				if err := r.objects.Load(ctx, t.object, m.Table.Bytes, 0, m.Table.Bytes); err != nil {
					return err
				}
			}
			at := r.objects.At(ctx, t.object, m.Table.Bytes)
			if err = m.Table.Check(at); err == nil {
				read, err = columns.OpenTable(at, m.Table.Bytes)
			}
			return err
		})
		if err != nil {
			return nil, 0, err
		}
		return read, int64(len(read.IDs))*16 + 1<<12, nil
	})
	return t, r.failed(ctx, tenant, m, t.object, err)
}

// Column returns the values of a label, nil if no series has it.
func (t *Table) Column(ctx context.Context, label string) (*columns.Labels, error) {
	if !t.Has(label) {
		return nil, nil
	}
	column, err := keep(ctx, t.r, t.object+"\xff"+label, func() (column *columns.Labels, bytes int64, err error) {
		err = t.r.twice(t.object, t.day.Table.Bytes, func() (err error) {
			column, err = t.Labels(t.r.objects.At(ctx, t.object, t.day.Table.Bytes), label)
			return err
		})
		if err != nil {
			return nil, 0, err
		}
		return column, SizeOf(column), nil
	})
	return column, t.r.failed(ctx, t.tenant, t.day, t.object, err)
}

// IDsBy returns the IDs that a function gives the rows. They are kept under a key, which names the function.
func (t *Table) IDsBy(ctx context.Context, key string, idOf func(labels.Labels) columns.ID) ([]columns.ID, error) {
	return keep(ctx, t.r, t.object+"\xff\xff\xff"+key, func() ([]columns.ID, int64, error) {
		all, err := t.rows(ctx)
		if err != nil {
			return nil, 0, err
		}
		ids, builder := make([]columns.ID, len(t.IDs)), labels.NewScratchBuilder(len(all.names))
		for row := range ids {
			ids[row] = idOf(all.labels(&builder, "", uint32(row)))
		}
		return ids, int64(len(ids)) * 16, nil
	})
}

// Renamed returns the IDs that the rows would have if these labels, given by old and new names, had their new names.
func (t *Table) Renamed(ctx context.Context, names [][2]string) ([]columns.ID, error) {
	if !slices.ContainsFunc(names, func(pair [2]string) bool { return t.Has(pair[0]) }) {
		return t.IDs, nil
	}
	return keep(ctx, t.r, t.object+"\xff\xff", func() ([]columns.ID, int64, error) {
		all, err := t.rows(ctx)
		if err != nil {
			return nil, 0, err
		}
		order := make([]renamedColumn, 0, len(all.names))
		for i, name := range all.names {
			if all.columns[i] != nil && !slices.Contains(t.day.Unpaired, name) { // which are no part of IDs
				order = append(order, renamedColumn{name, all.columns[i], nil})
			}
		}
		for _, pair := range names {
			order = rename(order, pair)
		}
		ids := make([]columns.ID, len(t.IDs))
		var buf []byte
		for row := range ids {
			buf = buf[:0]
			for _, c := range order {
				if v := c.value(uint32(row)); v != "" {
					buf = append(append(append(append(buf, c.name...), 0xff), v...), 0xff)
				}
			}
			ids[row] = columns.ID{Place: t.IDs[row].Place, All: xxhash.Sum64(buf)}
		}
		return ids, int64(len(ids)) * 16, nil
	})
}

// renamedColumn has the values of a label, or, where it has none, those of the old one.
type renamedColumn struct {
	name string
	*columns.Labels
	old *columns.Labels
}

func (c *renamedColumn) value(row uint32) (v string) {
	if c.Labels != nil {
		v = c.Values[c.Of[row]]
	}
	if v == "" && c.old != nil {
		v = c.old.Values[c.old.Of[row]]
	}
	return v
}

// rename moves an old label to the place of the new one. Columns are sorted by name.
func rename(order []renamedColumn, pair [2]string) []renamedColumn {
	byName := func(c renamedColumn, name string) int { return strings.Compare(c.name, name) }
	from, ok := slices.BinarySearchFunc(order, pair[0], byName)
	if !ok {
		return order
	}
	old := order[from].Labels
	order = slices.Delete(order, from, from+1)
	to, ok := slices.BinarySearchFunc(order, pair[1], byName)
	if !ok {
		order = slices.Insert(order, to, renamedColumn{name: pair[1]})
	}
	order[to].old = old
	return order
}

// SizeOf returns how many bytes a column takes in memory.
func SizeOf(column *columns.Labels) int64 {
	size := int64(len(column.Of)) * 4
	for _, v := range column.Values {
		size += int64(len(v)) + 16
	}
	return size
}

// matching returns which rows match, nil if all do.
func (t *Table) matching(ctx context.Context, matchers []*labels.Matcher) ([]bool, error) {
	var rows []bool
	for _, m := range matchers {
		if m.Name == labels.MetricName {
			continue
		}
		column, err := t.Column(ctx, m.Name)
		if err != nil {
			return nil, err
		}
		if rows == nil {
			rows = slices.Repeat([]bool{true}, len(t.IDs))
		}
		if column == nil {
			if !m.Matches("") {
				clear(rows)
			}
			continue
		}
		fits := make([]bool, len(column.Values))
		for i, v := range column.Values {
			fits[i] = m.Matches(v)
		}
		for row, of := range column.Of {
			rows[row] = rows[row] && fits[of]
		}
	}
	return rows, nil
}

// Source is what one file has of a metric.
type Source struct {
	*columns.File
	Metric string
	Table  *Table
	Bytes  int64
	// Found is what it has of the series that were looked up, by ID.
	Found []Stretch
	// Factor, if it is set, returns by what the values of a series are multiplied. It gets some of them.
	Factor func(values []int64) float64

	piece  Piece
	erased []erasure
	day    *Manifest
	object string
	r      *Reader
	at     io.ReaderAt // of the file, for all cursors: opening it takes as long as reading a page
}

// failed is an error of reading the file.
func (s *Source) failed(ctx context.Context, err error) error {
	return s.r.failed(ctx, s.Table.tenant, s.day, s.object, err)
}

// Cursor reads the samples of a source. It belongs to one goroutine.
type Cursor struct {
	ctx     context.Context
	of      *Source
	columns *columns.Cursor
	times   []int64
	values  []int64
	starts  []int64
	first   int64 // row of the samples that were read last
	n       int
}

// Cursor returns a cursor over the source. ctx ends its reads.
func (s *Source) Cursor(ctx context.Context) *Cursor {
	c := &Cursor{ctx: ctx, of: s}
	if c.columns, _ = s.r.cursors.Get().(*columns.Cursor); c.columns == nil {
		c.columns = &columns.Cursor{}
	}
	c.columns.Reset(s.File, s.at)
	return c
}

// Close gives the cursor's memory to others. It need not be called.
func (c *Cursor) Close() {
	c.columns.Reset(c.of.File, nil)
	c.of.r.cursors.Put(c.columns)
	c.columns = nil
}

// Read appends the numbers that a column has in rows [first, first+n). It is tried twice if need be.
func (c *Cursor) Read(column columns.Column, to []int64, first int64, n int) ([]int64, error) {
	all, err := c.columns.Read(column, to, first, int64(n))
	if err == nil {
		return all, nil
	}
	again := false
	return all, c.of.failed(c.ctx, c.of.r.twice(c.of.object, c.of.Bytes, func() error {
		if again {
			// It may know a wrong place of a page.
			c.columns.Reset(c.of.File, c.of.r.objects.At(c.ctx, c.of.object, c.of.Bytes))
			all, err = c.columns.Read(column, to, first, int64(n))
		}
		again = true
		return err
	}))
}

// Samples appends the samples of a stretch between mint and maxt, in Unix ms: their times, and their values as they
// stand in the file. See columns.Float.
func (c *Cursor) Samples(of Stretch, mint, maxt int64, times, values []int64) (_, _ []int64, err error) {
	if times, err = c.timesOf(of, mint, maxt, times); err != nil {
		return times, values, err
	}
	values, err = c.Read(columns.Value, values, c.first, c.n)
	return times, values, err
}

// timesOf appends the times of a stretch between mint and maxt, and notes where their rows are.
func (c *Cursor) timesOf(of Stretch, mint, maxt int64, times []int64) (_ []int64, err error) {
	begin := len(times)
	c.n = 0
	if times, err = c.Read(columns.Time, times, of.First, int(of.N)); err != nil {
		return times[:begin], err
	}
	some, from := times[begin:], 0
	if !of.Inside {
		mint, maxt = c.of.Bounds(mint, maxt)
		from, _ = slices.BinarySearch(some, mint)
		end, _ := slices.BinarySearch(some, maxt+1)
		some = some[:copy(some, some[from:max(from, end)])]
	}
	c.first, c.n = of.First+int64(from), len(some)
	return times[:begin+len(some)], nil
}

// Windows appends those of a stretch that have something between mint and maxt, in Unix ms: the columns of its piece.
func (c *Cursor) Windows(of Stretch, mint, maxt int64, to *levels.Windows) (err error) {
	begin := to.Len()
	if to.Of[columns.Time], err = c.timesOf(of, mint, maxt, to.Of[columns.Time]); err != nil {
		return err
	}
	for _, column := range c.of.piece.Columns {
		switch from := c.of.Stored(column); {
		case from < 0:
			to.Of[column] = append(to.Of[column], make([]int64, c.n)...)
		case from != column && slices.Contains(c.of.piece.Columns, from): // rows cannot be read twice without going back
			to.Of[column] = append(to.Of[column], to.Of[from][begin:]...)
		default:
			if to.Of[column], err = c.Read(from, to.Of[column], c.first, c.n); err != nil {
				return err
			}
		}
	}
	c.of.dropErased(of.Row, begin, to.Of[:])
	scale := c.of.Scale
	if c.of.Factor != nil {
		var amounts [][]int64
		for _, column := range c.of.piece.Columns {
			if column.Amount() {
				amounts = append(amounts, to.Of[column][begin:])
			}
		}
		scale = levels.Convert(amounts, scale, c.of.Factor(to.Of[columns.Max][begin:]))
	}
	to.Join(begin, scale, c.of.piece.Columns)
	return nil
}

// Counted reads how many samples of a stretch have which value. Intervals that are not wanted are 0.
func (c *Cursor) Counted(of Stretch, mint, maxt int64, intervals bool, to *levels.Values) (err error) {
	all := [][]int64{to.Ends[:0], to.Values[:0], to.Counts[:0], to.Intervals[:0]}
	all[0], err = c.timesOf(of, mint, maxt, all[0])
	for i, column := range []columns.Column{columns.Value, columns.Count, columns.Interval} {
		if err == nil && column == columns.Interval && !intervals {
			all[i+1] = append(all[i+1], make([]int64, c.n)...)
		} else if err == nil {
			all[i+1], err = c.Read(column, all[i+1], c.first, c.n)
		}
	}
	if err != nil {
		return err
	}
	c.of.dropErased(of.Row, 0, all)
	*to = levels.Values{Ends: all[0], Values: all[1], Counts: all[2], Intervals: all[3], Scale: c.of.ScaleOf(all[1])}
	return nil
}

// Histograms appends what a level has of a stretch of native histograms, in the time of its piece.
func (c *Cursor) Histograms(of Stretch, to []levels.Point) ([]levels.Point, error) {
	s, begin := c.of, len(to)
	err := s.r.twice(s.object, s.Bytes, func() error {
		to = to[:begin]
		return s.EachChunk(s.at, of.First, int64(of.N), func(b []byte) (err error) {
			to, err = levels.DecodePoints(to, b)
			return err
		})
	})
	gaps := s.gaps(of.Row)
	kept := slices.DeleteFunc(to[begin:], func(p levels.Point) bool {
		return p.T < s.piece.Span.From || p.T >= s.piece.Span.To ||
			slices.ContainsFunc(gaps, s.spanOf(levels.EndOf(p.T, s.width())).overlaps)
	})
	return to[:begin+len(kept)], s.failed(c.ctx, err)
}

// Values appends the values of a stretch, as Samples does.
func (c *Cursor) Values(of Stretch, to []int64) ([]int64, error) {
	return c.Read(columns.Value, to, of.First, int(of.N))
}

// Points appends the samples of a stretch between mint and maxt, in Unix ms.
func (c *Cursor) Points(of Stretch, mint, maxt int64, to []promql.FPoint) (_ []promql.FPoint, err error) {
	if c.times, c.values, err = c.Samples(of, mint, maxt, c.times[:0], c.values[:0]); err != nil {
		return to, err
	}
	to = slices.Grow(to, len(c.times))
	for i, t := range c.times {
		to = append(to, promql.FPoint{T: t, F: columns.Float(c.values[i], c.of.Scale)})
	}
	return to, nil
}

// Starts returns the start timestamps of the samples that Points has returned last, nil if they have none. They are
// valid until the next call.
func (c *Cursor) Starts() (_ []int64, err error) {
	if !c.of.Starts || c.n == 0 {
		return nil, nil
	}
	c.starts, err = c.Read(columns.Start, c.starts[:0], c.first, c.n)
	return c.starts, err
}

// Piece is a time, and the manifest of which it is read.
type Piece struct {
	Span
	*Manifest
	// Of a level, these columns of windows are read, which are sorted, and the rows for which the others are true.
	Columns                   []columns.Column
	Edges, Values, Histograms bool
	// Coarse tells that ranges begin or end within windows, and that there is nothing finer.
	Coarse bool
	// Hours tells that ranges begin or end within days of which Values are read, and that windows are read for that.
	Hours bool
	// Twins tells that each HA twin has windows of its own.
	Twins bool

	whole bool // all rows of all files are read
}

// Wholes returns these manifests as pieces.
func Wholes(all []*Manifest) (pieces []Piece) {
	for _, m := range all {
		pieces = append(pieces, Piece{Span: Span{m.From, m.To}, Manifest: m, whole: true})
	}
	return pieces
}

// wants tells whether a file of the manifest is to be read.
func (p *Piece) wants(o Object) bool {
	switch o.Rows {
	case windowRows:
		return len(p.Columns) > 0 || p.whole
	case edgeRows:
		return p.Edges || p.whole
	case valueRows:
		return p.Values || p.whole
	case histogramRows:
		return p.Histograms || p.whole
	}
	return true
}

// Stretch is what one source has of a series.
type Stretch struct {
	ID     columns.ID
	From   int64 // Unix ms: begin of the piece
	First  int64 // row in the source
	N      uint32
	Row    uint32 // of the day's table
	Source int32  // its number
	Inside bool   // all its samples lie in the time that was asked for
}

// mostAtOnce is how many days are looked up at one time.
const mostAtOnce = 16

// Sources looks up what pieces have between mint and maxt (Unix ms) of the series that match. With load, the samples
// are brought near.
func (r *Reader) Sources(
	ctx context.Context, tenant string, matchers []*labels.Matcher, all []Piece, mint, maxt int64, load bool,
) ([]*Source, error) {
	of := make([][]*Source, len(all))
	group, groupCtx := errgroup.WithContext(ctx)
	group.SetLimit(mostAtOnce)
	for i, p := range all {
		if p.Span.From > maxt || p.Span.To <= mint {
			continue
		}
		group.Go(func() (err error) {
			of[i], err = r.findDay(groupCtx, tenant, matchers, p, mint, maxt, load)
			return err
		})
	}
	if err := group.Wait(); err != nil {
		return nil, err
	}
	sources := slices.Concat(of...)
	for i, s := range sources {
		if i > 0 && s.object == sources[i-1].object {
			s.at = sources[i-1].at
		} else {
			s.at = r.objects.At(ctx, s.object, s.Bytes)
		}
		for k := range s.Found {
			s.Found[k].Source = int32(i)
		}
	}
	return sources, nil
}

// Find is Sources, with what all have found in one list instead of their own.
func (r *Reader) Find(
	ctx context.Context, tenant string, matchers []*labels.Matcher, all []Piece, mint, maxt int64, load bool,
) ([]*Source, []Stretch, error) {
	sources, err := r.Sources(ctx, tenant, matchers, all, mint, maxt, load)
	lists := make([][]Stretch, len(sources))
	for i, s := range sources {
		lists[i], s.Found = s.Found, nil
	}
	return sources, slices.Concat(lists...), err
}

// metricsOf returns those of a file that match.
func metricsOf(o Object, matchers []*labels.Matcher) []string {
	names := o.Metrics
	for _, m := range matchers {
		switch {
		case m.Name != labels.MetricName:
		case m.Type == labels.MatchEqual:
			i, ok := slices.BinarySearch(names, m.Value)
			if !ok {
				return nil
			}
			names = names[i : i+1]
		default:
			names = slices.DeleteFunc(slices.Clone(names), func(name string) bool { return !m.Matches(name) })
		}
	}
	return names
}

func (r *Reader) findDay(
	ctx context.Context, tenant string, matchers []*labels.Matcher, p Piece, mint, maxt int64, load bool,
) (sources []*Source, err error) {
	m := p.Manifest
	var t *Table
	var rows []bool
	if m.damage != nil {
		return nil, r.failed(ctx, tenant, m, m.object, m.damage)
	}
	for _, o := range m.Data {
		names := metricsOf(o, matchers)
		if len(names) == 0 || !p.wants(o) {
			continue
		}
		if t == nil {
			if t, err = r.table(ctx, tenant, m); err == nil {
				rows, err = t.matching(ctx, matchers)
			}
			if err != nil {
				return nil, err
			}
		}
		object := path.Join(FolderOf(tenant), o.Name)
		file, err := r.file(ctx, object, o)
		for i := 0; i < len(names) && err == nil; i++ {
			s := &Source{File: file, Metric: names[i], Table: t, Bytes: o.Bytes, piece: p, day: m, object: object, r: r}
			var shown []bool
			if shown, err = t.shown(ctx, rows, names[i]); err == nil {
				s.erased, err = t.erased(ctx, names[i])
			}
			if err != nil {
				return nil, err
			}
			if s.Found, err = s.find(ctx, shown, mint, maxt, load); len(s.Found) > 0 {
				sources = append(sources, s)
			}
		}
		if err != nil {
			return nil, r.failed(ctx, tenant, m, object, err)
		}
	}
	return sources, nil
}

// file opens a file of samples, or of a level.
func (r *Reader) file(ctx context.Context, object string, o Object) (*columns.File, error) {
	from := o.Bytes - o.Footer
	if o.Bytes <= smallFile && o.Rows != "" {
		from = 0
	}
	return keep(ctx, r, object, func() (f *columns.File, bytes int64, err error) {
		err = r.twice(object, o.Bytes, func() (err error) {
			at := r.objects.At(ctx, object, o.Bytes)
			if err = r.objects.Load(ctx, object, o.Bytes, from, o.Bytes); err == nil {
				err = o.Check(at)
			}
			if err == nil {
				f, err = columns.Open(at, o.Bytes)
			}
			return err
		})
		if err != nil {
			return nil, 0, err
		}
		return f, f.Memory(), nil
	})
}

// ScaleOf returns the scale of values that were read, after it has multiplied them by the source's factor.
func (s *Source) ScaleOf(values []int64) int {
	if s.Factor == nil {
		return s.Scale
	}
	return levels.Convert([][]int64{values}, s.Scale, s.Factor(values))
}

// width returns for how many ms a row stands.
func (s *Source) width() int64 {
	switch {
	case s.Rows == columns.Values:
		level, _ := levels.Of(s.day.Window)
		return level.Values
	case s.Rows == columns.Windows || s.Scale == columns.Chunks:
		return max(1, s.day.Window)
	}
	return 1
}

// Piece returns what is read of the source.
func (s *Source) Piece() *Piece { return &s.piece }

// Window returns the width (ms) of its windows, 0 if it has samples only.
func (s *Source) Window() int64 { return s.day.Window }

// wanted are the columns that are read; none means all.
func (s *Source) wanted() []columns.Column {
	if s.Rows != columns.Windows {
		return nil
	}
	all := []columns.Column{columns.Time}
	for _, c := range s.piece.Columns {
		if c = s.Stored(c); c >= 0 {
			all = append(all, c)
		}
	}
	return all
}

// Bounds returns the times (Unix ms) that rows have which say something of the samples between mint and maxt. A window
// stands at its end, which may be a day later.
func (s *Source) Bounds(mint, maxt int64) (int64, int64) {
	from, to := s.piece.Span.From, s.piece.Span.To
	if s.Rows == columns.Samples {
		return max(mint, from), min(maxt, to-1)
	}
	if s.piece.Hours { // all hours of a day share its values
		day := levels.Coarsest().Values
		mint, maxt = levels.EndOf(mint, day)-day+1, levels.EndOf(maxt, day)
	}
	return max(mint, from+levels.Midnight), min(levels.EndOf(min(maxt, to), s.width())+levels.Midnight, to)
}

// find returns what the source has between mint and maxt of the rows of the table that match; nil means all rows.
func (s *Source) find(ctx context.Context, rows []bool, mint, maxt int64, load bool) (found []Stretch, err error) {
	mint, maxt = s.Bounds(mint, maxt)
	part, err := s.Part(s.Metric)
	if err == nil && part == nil {
		err = fmt.Errorf("it lacks the samples of %s", s.Metric)
	}
	if err != nil {
		return nil, err
	}
	first, n := part.First, int64(0)
	if rows == nil {
		found = make([]Stretch, 0, len(part.Series))
	}
	for _, run := range part.Series {
		if int(run.Row) >= len(s.Table.IDs) {
			return nil, fmt.Errorf("series %d of %d", run.Row, len(s.Table.IDs))
		}
		read := Span{max(run.From, mint), min(run.To, maxt) + 1}
		if (rows == nil || rows[run.Row]) && read.From < read.To &&
			(len(s.erased) == 0 || !s.erasesAll(run.Row, read)) {
			found = append(found, Stretch{
				ID: s.Table.IDs[run.Row], From: s.piece.Span.From, First: first, N: run.N, Row: run.Row,
				Inside: run.From >= mint && run.To <= maxt,
			})
			n += int64(run.N)
		}
		first += int64(run.N)
	}
	if load && n > (first-part.First)/8 { // else few pages are needed, and they are read one by one
		for _, place := range s.Places(part, s.wanted()...) {
			if err := s.r.objects.Load(ctx, s.object, s.Bytes, place[0], place[1]); err != nil {
				return nil, err
			}
		}
	}
	return found, nil
}
