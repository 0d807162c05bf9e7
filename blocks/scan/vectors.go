package scan

import (
	"context"
	"fmt"
	"io"
	"slices"
	"sort"
	"sync"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/budget"
)

// This file reads the instants of an [encoding.Projection]. It speaks of days and midnight, but the same holds for a
// projected two-hour range and its end.
//
// A series has up to four indexes:
//
//   - its index among the stored series of a part, a run of consecutive series of one metric in one shard;
//   - its number among the selected series of all parts, which Vectors.Append returns;
//   - its row in the series table of its shard;
//   - its identity, which is that row counted across all shards, and is the same for every metric.

// VectorRequest selects the series of one metric in the projection of a period.
type VectorRequest struct {
	Tenant, Metric string
	Selectors      [][]*labels.Matcher // A series must satisfy one of them.
	// Block must project the metric or lack it, and no tombstone may mask the selected series. Next follows it, and
	// is needed only for the last instant, at which its samples at exactly midnight take precedence.
	// The querier's assignSteps asks for that instant only if it can set Next.
	Block, Next *block.Manifest
}

// lastInstant returns the number of the instant at the end of the block.
func (req *VectorRequest) lastInstant() int {
	return int((req.Block.To - req.Block.From) / encoding.InstantInterval)
}

// Vectors reads the values of the selected series, one instant at a time. It numbers the series from 0 to Len()-1. A
// series that has a sample at the closing midnight may have a second number, which is used for that instant alone.
//
// It is not safe for concurrent use. The memory for pages is reserved from the budget in its context, and not released.
type Vectors struct {
	ProjectedSeries // Its parts are those of req.Block, and then those of req.Next.

	req      VectorRequest
	ownParts int // How many of parts belong to req.Block.

	// The samples at the closing midnight.
	midnightSeries []uint32
	midnightValues []float64
	superseded     []bool // By identity, the series that have such a sample or a stale marker; nil if none does.
}

// ProjectedSeries lists the series that have been selected from projections, and reads their labels.
type ProjectedSeries struct {
	ctx        context.Context
	parts      []*vectorPart
	len        int
	identities []uint32 // The cached result of Identities.
}

// vectorPart holds the selected series of an encoding.ProjectionPart.
type vectorPart struct {
	*projectedShard
	*encoding.ProjectionPart
	first uint32 // Number of its first selected series.
	len   int
	// tableRows has the row of each selected series in the series table. It is loaded on demand if all are selected.
	tableRows []uint32
	// positions has the index in tableRows of each stored series, or -1. It is nil if all are selected.
	positions []int32

	identities []uint32 // Set only for the parts of a neighboring block.

	file     io.ReaderAt
	page     *encoding.ProjectionPage // From projectionPages; nil until one is loaded.
	reserved int64                    // For page, in bytes.
	loaded   int                      // The number of page, or noPage.
}

const noPage = -1

// Vectors selects series from a projection. ctx must remain valid while the result is in use.
func (r *Reader) Vectors(ctx context.Context, req VectorRequest) (*Vectors, error) {
	v := &Vectors{ProjectedSeries: ProjectedSeries{ctx: ctx}, req: req}
	byShard := make([][]*vectorPart, req.Block.NumShards())
	err := r.eachProjection(ctx, req.Tenant, req.Block, req.Metric, func(i int, s *projectedShard) (err error) {
		byShard[i], err = v.selectParts(s)
		return err
	})
	if err != nil {
		return nil, err
	}
	for _, part := range slices.Concat(byShard...) {
		v.add(part)
	}
	v.ownParts = len(v.parts)
	if req.Next != nil {
		err = v.addMidnight(r)
	}
	return v, err
}

func (v *ProjectedSeries) add(part *vectorPart) {
	if part.len > 0 {
		part.first = uint32(v.len)
		v.parts = append(v.parts, part)
		v.len += part.len
	}
}

// selectParts applies the request's selectors to a shard.
func (v *Vectors) selectParts(s *projectedShard) (parts []*vectorPart, err error) {
	selected, err := s.selectRows(v.ctx, v.req.Metric, v.req.Selectors)
	if err != nil {
		return nil, err
	}
	for i := range s.index {
		part := &vectorPart{projectedShard: s, ProjectionPart: &s.index[i], len: s.index[i].Series, loaded: noPage}
		parts = append(parts, part)
		if selected == nil { // A nil mask selects all rows.
			continue
		}
		if err := part.loadRows(v.ctx); err != nil {
			return nil, err
		}
		part.narrow(selected)
	}
	return parts, nil
}

func (p *vectorPart) loadRows(ctx context.Context) (err error) {
	if p.tableRows == nil {
		p.tableRows, err = p.rows(ctx, p.ProjectionPart)
	}
	return err
}

// narrow keeps the series whose rows a mask selects. All must be selected so far.
func (p *vectorPart) narrow(selected rowMask) {
	p.positions = make([]int32, len(p.tableRows))
	kept := p.tableRows[:0]
	for i, row := range p.tableRows {
		p.positions[i] = -1
		if selected[row] {
			p.positions[i] = int32(len(kept))
			kept = append(kept, row)
		}
	}
	p.tableRows = kept
	p.len = len(kept)
}

// Len returns the number of series.
func (v *ProjectedSeries) Len() int { return v.len }

// SelectionSize returns the bytes that v uses to track which series are selected. That depends on the number of stored
// series, even if few are selected.
func (v *ProjectedSeries) SelectionSize() (size int) {
	for _, p := range v.parts {
		size += 4 * (cap(p.positions) + cap(p.tableRows))
	}
	return size
}

// Append appends the series that have a value at an instant from 1 to the last, and their values. It is
// fastest if the instants of one encoding.InstantPage follow each other.
func (v *Vectors) Append(instant int, series []uint32, values []float64) (_ []uint32, _ []float64, err error) {
	start := len(series)
	for _, part := range v.parts[:v.ownParts] {
		if series, values, err = v.appendPart(part, instant, series, values); err != nil {
			return nil, nil, err
		}
	}
	if instant < v.req.lastInstant() || v.superseded == nil {
		return series, values, nil
	}

	// At the last instant, what the next block has for a series replaces the value from this one.
	identities, err := v.Identities()
	if err != nil {
		return nil, nil, err
	}
	n := start
	for i := start; i < len(series); i++ {
		if !v.superseded[identities[series[i]]] {
			series[n], values[n] = series[i], values[i]
			n++
		}
	}
	return append(series[:n], v.midnightSeries...), append(values[:n], v.midnightValues...), nil
}

func (v *Vectors) appendPart(p *vectorPart, instant int, series []uint32, values []float64) (
	_ []uint32, _ []float64, err error,
) {
	if err := v.loadPage(p, encoding.InstantPage(instant)); err != nil {
		return nil, nil, err
	}
	if p.positions == nil {
		return p.page.Append(instant, p.first, series, values)
	}
	n := len(series)
	if series, values, err = p.page.Append(instant, 0, series, values); err != nil {
		return nil, nil, err
	}
	// Keep the selected series, and renumber them. A branch would often be mispredicted, so every series is written,
	// and the next one overwrites it unless it is selected.
	for i := n; i < len(series); i++ {
		position := p.positions[series[i]]
		series[n] = p.first + uint32(position)
		values[n] = values[i]
		n += int(^position >> 31 & 1) // 1 if position >= 0, and otherwise 0.
	}
	return series[:n], values[:n], nil
}

func (v *Vectors) loadPage(p *vectorPart, page int) error {
	if p.loaded == page {
		return nil
	}
	size := p.manifest.Projection.Bytes
	if p.page == nil {
		p.file = p.reader.objects.At(v.ctx, p.object, size)
		p.page = projectionPages.Get().(*encoding.ProjectionPage)
	}
	err := p.reader.retryCorrupt(p.object, size, func() error { return p.page.Read(p.file, p.ProjectionPart, page) })
	if err != nil {
		return fmt.Errorf("read %s: %w", p.object, err)
	}
	p.loaded = page
	growth := max(0, p.page.MemorySize()-p.reserved)
	p.reserved += growth
	return budget.FromContext(v.ctx).Reserve(growth)
}

var projectionPages = sync.Pool{New: func() any { return new(encoding.ProjectionPage) }}

// Close releases the buffers of v for the next day. Calling it is optional.
func (v *Vectors) Close() {
	for _, p := range v.parts {
		if p.page != nil {
			projectionPages.Put(p.page)
		}
		p.page = nil
		p.loaded = noPage
	}
}

// Column returns a label of all series, as an index into values for each. values may have duplicates, and has "" for
// series without the label.
func (v *ProjectedSeries) Column(name string) (values []string, index []uint32, err error) {
	index = make([]uint32, v.len)
	var column *encoding.LabelColumn
	var first uint32 // Index in values of column.Values[0].
	for i, part := range v.parts {
		startsShard := i == 0 || part.projectedShard != v.parts[i-1].projectedShard
		if startsShard {
			table, err := part.reader.SeriesTable(v.ctx, part.tenant, part.manifest)
			if err != nil {
				return nil, nil, err
			}
			column, err = table.Column(v.ctx, name)
			if err != nil {
				return nil, nil, err
			}
			first = uint32(len(values))
			if column == nil {
				values = append(values, "")
			} else {
				if i == 0 { // Shards are about equally large.
					values = make([]string, 0, len(column.Values)*v.numShards()*9/8)
				}
				values = append(values, column.Values...)
			}
		}

		if err := part.loadRows(v.ctx); err != nil {
			return nil, nil, err
		}
		dst := index[part.first:]
		for k, row := range part.tableRows {
			dst[k] = first
			if column != nil {
				dst[k] += column.Index(row)
			}
		}
	}
	return values, index, nil
}

func (v *ProjectedSeries) numShards() (n int) {
	for range source.Runs(v.parts, func(p *vectorPart) *projectedShard { return p.projectedShard }) {
		n++
	}
	return n
}

// Identities returns a number for each series that stands for its labels other than the metric name. They can be
// compared among all Vectors of the same day. The caller must not modify the result.
func (v *ProjectedSeries) Identities() ([]uint32, error) {
	if v.identities != nil {
		return v.identities, nil
	}
	identities := make([]uint32, 0, v.len)
	for _, part := range v.parts {
		if part.identities != nil {
			identities = append(identities, part.identities...)
			continue
		}
		if err := part.loadRows(v.ctx); err != nil {
			return nil, err
		}
		for _, row := range part.tableRows {
			identities = append(identities, part.firstRow+row)
		}
	}
	v.identities = identities
	return identities, nil
}

// addMidnight adds the series that have a sample at the start of the next day.
func (v *Vectors) addMidnight(r *Reader) error {
	byShard := make([]*projectedShard, v.req.Next.NumShards())
	err := r.eachProjection(v.ctx, v.req.Tenant, v.req.Next, v.req.Metric, func(i int, s *projectedShard) error {
		byShard[i] = s
		return nil
	})
	if err != nil {
		return err
	}

	finder := r.newRowFinder(v.ctx, v.req.Tenant, v.req.Block)
	for _, s := range byShard {
		if s == nil { // The shard has no values of the metric.
			continue
		}
		for i := range s.index {
			part := &vectorPart{projectedShard: s, ProjectionPart: &s.index[i], loaded: noPage}
			if err := v.addMidnightPart(part, finder); err != nil {
				return err
			}
		}
	}
	return nil
}

// addMidnightPart adds the selected series that have a sample at instant 0 of a part of req.Next. Rows differ between
// blocks, so it finds each series in req.Block by its ID, to give it the same identity.
func (v *Vectors) addMidnightPart(p *vectorPart, finder *rowFinder) error {
	if !p.HasValues(encoding.InstantPage(0)) { // Few series are scraped at exactly midnight.
		return nil
	}
	// p has no positions yet and p.first is 0, so series holds indexes among all stored series of the part.
	series, values, err := v.appendPart(p, 0, nil, nil)
	if err != nil {
		return err
	}
	selected, err := p.selectRows(v.ctx, v.req.Metric, v.req.Selectors)
	if err != nil {
		return err
	}
	rows, err := p.rows(v.ctx, p.ProjectionPart)
	if err != nil {
		return err
	}
	table, err := p.reader.SeriesTable(v.ctx, p.tenant, p.manifest)
	if err != nil {
		return err
	}

	if v.superseded == nil {
		if err := budget.FromContext(v.ctx).Reserve(int64(v.req.Block.LabelSets)); err != nil {
			return err
		}
		v.superseded = make([]bool, v.req.Block.LabelSets)
	}
	ids := &idCursor{table: table}
	for i, n := range series {
		row := rows[n]
		if !selected.has(row) {
			continue
		}
		id, err := ids.at(v.ctx, row)
		if err != nil {
			return err
		}
		identity, found, err := finder.find(id)
		if err != nil {
			return err
		}
		if found {
			v.superseded[identity] = true
		} else {
			identity = uint32(v.req.Block.LabelSets) + p.firstRow + row // A new series, numbered after all of req.Block.
		}
		if !value.IsStaleNaN(values[i]) {
			// v.add below numbers the series of p from v.len. A stale marker gets no number: it only supersedes.
			v.midnightSeries = append(v.midnightSeries, uint32(v.len+p.len))
			v.midnightValues = append(v.midnightValues, values[i])
			p.tableRows = append(p.tableRows, row)
			p.identities = append(p.identities, identity)
			p.len++
		}
	}
	v.add(p)
	return nil
}

// idCursor holds the IDs of one row group of a table.
type idCursor struct {
	table *SeriesTable
	first uint32 // Row of ids[0].
	ids   encoding.IDs
}

func (c *idCursor) load(ctx context.Context, group int) (err error) {
	if first, _ := c.table.GroupRows(group); c.ids == nil || first != c.first {
		c.first = first
		c.ids, err = c.table.ids(ctx, group)
	}
	return err
}

// at returns the ID of a row.
func (c *idCursor) at(ctx context.Context, row uint32) (encoding.ID, error) {
	if isLoaded := row >= c.first && int(row-c.first) < len(c.ids); !isLoaded {
		if err := c.load(ctx, c.table.Group(row)); err != nil {
			return encoding.ID{}, err
		}
	}
	return c.ids[row-c.first], nil
}

// rowFinder finds series in the tables of a block. It is fastest if their IDs are sorted.
type rowFinder struct {
	ctx    context.Context
	reader *Reader
	tenant string
	shards []*block.Manifest

	shard    uint32 // The shard whose table cursor reads.
	firstRow uint32 // See projectedShard.
	cursor   *idCursor
	next     int // The index in cursor.ids at which the previous search ended.
}

func (r *Reader) newRowFinder(ctx context.Context, tenant string, m *block.Manifest) *rowFinder {
	return &rowFinder{ctx: ctx, reader: r, tenant: tenant, shards: m.SplitShards(encoding.AllSeries())}
}

// find returns the row of a series, counted across all shards.
func (f *rowFinder) find(id encoding.ID) (row uint32, found bool, err error) {
	if shard := id.ShardIndex(uint32(len(f.shards))); f.cursor == nil || shard != f.shard {
		table, err := f.reader.SeriesTable(f.ctx, f.tenant, f.shards[shard])
		if err != nil {
			return 0, false, err
		}
		f.shard = shard
		f.firstRow = 0
		f.cursor = &idCursor{table: table}
		for _, earlier := range f.shards[:shard] {
			f.firstRow += uint32(earlier.LabelSets)
		}
	}

	last := f.cursor.table.LastIDs()
	group := sort.Search(len(last), func(i int) bool { return last[i].Compare(id) >= 0 })
	if group == len(last) {
		return 0, false, nil
	}
	if err := f.cursor.load(f.ctx, group); err != nil {
		return 0, false, err
	}

	// Sorted IDs are merged with those of the row group, which has one that is at least id.
	ids := f.cursor.ids
	i := f.next
	if isBehind := i >= len(ids) || ids[i].Compare(id) > 0; isBehind {
		i, _ = slices.BinarySearchFunc(ids, id, encoding.ID.Compare)
	}
	for ids[i].Compare(id) < 0 {
		i++
	}
	f.next = i
	return f.firstRow + f.cursor.first + uint32(i), ids[i] == id, nil
}
