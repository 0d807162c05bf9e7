package scan

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/downsample"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/states"
	"github.com/varvedb/varve/pkg/budget"
)

// WindowRequest selects the series of one metric in the projections of adjacent periods.
type WindowRequest struct {
	Tenant, Metric string
	Selectors      [][]*labels.Matcher // A series must satisfy one of them.
	Needs          states.Needs
	// Blocks must meet Needs (see Reader.PrefetchWindows), and no tombstone may mask the selected series. A series must
	// have the same ID in all of them. The block with most of the windows should come first.
	Blocks []*block.Manifest
	// All windows are within (Start, End], in Unix milliseconds.
	Start, End int64
}

// Windows summarizes the selected series, one window at a time. It numbers the series from 0 to Len()-1. A series has
// one number, however many blocks have it. Its identity is its row in the first block whose series table has its
// labels, counted across the tables of all blocks. See vectors.go for these terms.
//
// It is not safe for concurrent use. The memory for pages is reserved from the budget in its context, and not released.
type Windows struct {
	ProjectedSeries // Each series is listed under the first part that has it.

	req     WindowRequest
	sources []*windowPart // In time order.

	// numbers has 1 plus the number of each identity, or 0. It is nil until a second block has series.
	numbers []uint32
	finders []*rowFinder // For req.Blocks.

	// A window that overlaps several blocks collects its summaries in pending. slots has 1 plus their index, by number.
	pending *pendingSummaries // From pendingBuffers.
	slots   []uint32
}

type pendingSummaries struct {
	numbers   []uint32
	summaries []downsample.Summary
}

// windowPart reads the selected series of a part.
type windowPart struct {
	*projectedShard
	states   *states.Reader // From stateReaders.
	reserved int64          // For states, in bytes.
	minTime  int64          // Of the part's samples, in Unix milliseconds.
}

var (
	stateReaders   = sync.Pool{New: func() any { return new(states.Reader) }}
	pendingBuffers = sync.Pool{New: func() any { return new(pendingSummaries) }}
)

// Windows selects series from projections. ctx must remain valid while the result is in use.
func (r *Reader) Windows(ctx context.Context, req WindowRequest) (*Windows, error) {
	w := &Windows{ProjectedSeries: ProjectedSeries{ctx: ctx}, req: req}
	for i, m := range req.Blocks {
		w.finders = append(w.finders, r.newRowFinder(ctx, req.Tenant, m))
		if m.From > req.End || m.MaxTime() <= req.Start {
			continue
		}
		byShard := make([]*projectedShard, m.NumShards())
		err := r.eachProjection(ctx, req.Tenant, m, req.Metric, func(shard int, s *projectedShard) error {
			byShard[shard] = s
			return nil
		})
		if err != nil {
			return nil, err
		}
		for _, s := range byShard {
			if s == nil { // The shard has no series of the metric.
				continue
			}
			if err := w.addShard(s, i); err != nil {
				return nil, err
			}
		}
	}
	slices.SortStableFunc(w.sources, func(a, b *windowPart) int { return cmp.Compare(a.manifest.From, b.manifest.From) })
	return w, nil
}

// addShard adds the parts of a shard of req.Blocks[blockIndex].
func (w *Windows) addShard(s *projectedShard, blockIndex int) error {
	index, err := s.stateIndex(w.ctx, w.req.Metric)
	if err != nil {
		return err
	}
	// Of the day after the last window, only samples at exactly midnight count. Most shards have none.
	startsInTime := func(part encoding.StatePart) bool { return s.manifest.From+states.MinTime(&part) <= w.req.End }
	if !slices.ContainsFunc(index, startsInTime) {
		return nil
	}
	selected, err := s.selectRows(w.ctx, w.req.Metric, w.req.Selectors)
	if err != nil {
		return err
	}

	for i := range index {
		p := &windowPart{projectedShard: s, minTime: s.manifest.From + states.MinTime(&index[i])}
		p.states = stateReaders.Get().(*states.Reader)
		w.sources = append(w.sources, p)
		part := states.Part{
			File:   s.reader.objects.At(w.ctx, s.object, s.manifest.Projection.Bytes),
			Values: &s.index[i],
			States: &index[i],
			From:   s.manifest.From,
			To:     s.manifest.To,
		}
		var numbers []uint32
		open := func() (err error) {
			numbers, err = p.states.Open(part, w.req.Needs, w.req.Start, w.req.End)
			return err
		}
		if err := w.read(p, open); err != nil {
			return err
		}
		rows, err := s.rows(w.ctx, &s.index[i])
		if err != nil {
			return err
		}
		if err := w.number(p, numbers, rows, selected, blockIndex); err != nil {
			return err
		}
		p.states.Select(numbers)
	}
	return nil
}

// read calls a method of p.states, and reserves the memory that it has taken.
func (w *Windows) read(p *windowPart, f func() error) error {
	if err := p.reader.retryCorrupt(p.object, p.manifest.Projection.Bytes, f); err != nil {
		return fmt.Errorf("read %s: %w", p.object, err)
	}
	growth := max(0, p.states.MemorySize()-p.reserved)
	p.reserved += growth
	return budget.FromContext(w.ctx).Reserve(growth)
}

// number fills in the numbers of a part's selected series, and lists those that no earlier part has had. It overwrites
// rows, which has the row of each stored series in the series table.
func (w *Windows) number(p *windowPart, numbers, rows []uint32, selected rowMask, blockIndex int) error {
	added := &vectorPart{projectedShard: p.projectedShard, tableRows: rows[:0]}
	var ids *idCursor
	if blockIndex > 0 {
		table, err := p.reader.SeriesTable(w.ctx, p.tenant, p.manifest)
		if err != nil {
			return err
		}
		ids = &idCursor{table: table}
		if err := w.indexIdentities(); err != nil {
			return err
		}
	}

	for series, row := range rows {
		if numbers[series] == states.Excluded || !selected.has(row) {
			numbers[series] = states.Excluded
			continue
		}
		numbers[series] = uint32(w.len + added.len)
		if blockIndex > 0 {
			identity, err := w.identify(ids, row, p.firstRow, blockIndex)
			if err != nil {
				return err
			}
			if isKnown := w.numbers[identity] > 0; isKnown {
				numbers[series] = w.numbers[identity] - 1
				continue
			}
			w.numbers[identity] = numbers[series] + 1
			added.identities = append(added.identities, identity)
		}
		added.tableRows = append(added.tableRows, row)
		added.len++
	}
	w.add(added)
	return nil
}

// indexIdentities creates w.numbers from the series of the first block, unless it exists.
func (w *Windows) indexIdentities() error {
	if w.numbers != nil {
		return nil
	}
	identities := 0
	for _, m := range w.req.Blocks {
		identities += m.LabelSets
	}
	if err := budget.FromContext(w.ctx).Reserve(4 * int64(identities)); err != nil {
		return err
	}
	w.numbers = make([]uint32, identities)
	for _, part := range w.parts {
		for i, row := range part.tableRows {
			w.numbers[part.firstRow+row] = 1 + part.first + uint32(i)
		}
	}
	return nil
}

// identify returns the identity of a row of a shard of req.Blocks[blockIndex]. The shard's table starts at firstRow.
func (w *Windows) identify(ids *idCursor, row, firstRow uint32, blockIndex int) (uint32, error) {
	id, err := ids.at(w.ctx, row)
	if err != nil {
		return 0, err
	}
	var first uint32 // The identity of row 0 of a block.
	for i, finder := range w.finders[:blockIndex] {
		earlierRow, found, err := finder.find(id)
		if found || err != nil {
			return first + earlierRow, err
		}
		first += uint32(w.req.Blocks[i].LabelSets)
	}
	return first + firstRow + row, nil
}

// Summarize passes each series that has samples in (start, end] to visit. See states.Needs.PrefersTimeOrder for the
// fastest order of windows.
func (w *Windows) Summarize(start, end int64, visit states.Visitor) error {
	var parts []*windowPart
	for _, p := range w.sources {
		if p.minTime <= end && p.manifest.MaxTime() > start {
			parts = append(parts, p)
		}
	}
	isInOneBlock := len(parts) == 0 || parts[0].manifest.From == parts[len(parts)-1].manifest.From
	if isInOneBlock {
		return w.summarizeParts(parts, start, end, visit)
	}

	if w.slots == nil {
		const pendingBytes = 96
		if err := budget.FromContext(w.ctx).Reserve(int64(w.len) * (4 + pendingBytes)); err != nil {
			return err
		}
		w.slots = make([]uint32, w.len)
		w.pending = pendingBuffers.Get().(*pendingSummaries)
	}
	w.pending.numbers = w.pending.numbers[:0]
	w.pending.summaries = w.pending.summaries[:0]
	if err := w.summarizeParts(parts, start, end, w.merge); err != nil {
		return err
	}
	for _, number := range w.pending.numbers {
		w.slots[number] = 0
	}
	visit(w.pending.numbers, w.pending.summaries)
	return nil
}

func (w *Windows) summarizeParts(parts []*windowPart, start, end int64, visit states.Visitor) error {
	for _, p := range parts {
		if err := w.read(p, func() error { return p.states.Load(start, end) }); err != nil {
			return err
		}
		p.states.Summarize(visit)
	}
	return nil
}

// merge adds summaries to the pending ones of their series, which describe earlier samples.
func (w *Windows) merge(numbers []uint32, summaries []downsample.Summary) {
	p := w.pending
	for i, number := range numbers {
		if slot := w.slots[number]; slot > 0 {
			p.summaries[slot-1].Merge(&summaries[i])
			continue
		}
		p.numbers = append(p.numbers, number)
		p.summaries = append(p.summaries, summaries[i])
		w.slots[number] = uint32(len(p.numbers))
	}
}

// Close releases the buffers of w for the next day. Calling it is optional.
func (w *Windows) Close() {
	for _, p := range w.sources {
		p.states.Close()
		stateReaders.Put(p.states)
	}
	w.sources = nil
	if w.pending != nil {
		pendingBuffers.Put(w.pending)
		w.pending = nil
	}
}
