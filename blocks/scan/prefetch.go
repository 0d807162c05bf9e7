package scan

import (
	"context"
	"iter"
	"path"
	"slices"
	"sync/atomic"

	"github.com/prometheus/prometheus/model/labels"
	"golang.org/x/sync/errgroup"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/blocks/states"
)

// Readers decode on demand, which in an object store would take one request after the other. A lookup therefore fetches
// ahead, in rounds: each requests at once all that the previous one has located. For a block, those are
//
//  1. the footer of the series table,
//  2. the index of the labels that the matchers name,
//  3. the footers of the data files, and the labels of the matching series,
//  4. the indexes of the metrics, and
//  5. the pages of the matching series.

// remoteObjects is implemented by an ObjectReader that may have to wait for an object store.
type remoteObjects interface {
	// Prefetches reports whether Prefetch makes later reads faster.
	Prefetches() bool
}

func (r *Reader) prefetches() bool {
	remote, ok := r.objects.(remoteObjects)
	return ok && remote.Prefetches()
}

// round fetches byte ranges concurrently. The ObjectReader limits the requests in flight.
type round struct {
	ctx    context.Context
	reader *Reader
	tenant string
	group  errgroup.Group
}

func (r *Reader) newRound(ctx context.Context, tenant string) *round {
	return &round{ctx: ctx, reader: r, tenant: tenant}
}

// fetch starts to fetch half-open byte ranges of a file.
func (r *round) fetch(file block.File, ranges ...encoding.ByteRange) {
	object := path.Join(block.TenantPrefix(r.tenant), file.Name)
	for _, b := range encoding.Coalesce(ranges) {
		r.group.Go(func() error { return r.reader.objects.Prefetch(r.ctx, object, file.Bytes, b.From, b.To) })
	}
}

// wait ends the round, and returns its first error. A caller that holds one of the lookupSlots gives it up
// while it waits.
func (r *round) wait() error {
	if slots, ok := r.ctx.Value(lookupSlotsKey{}).(lookupSlots); ok {
		slots.release()
		defer slots.acquire()
	}
	return r.group.Wait()
}

// lookupSlots is a semaphore for the lookups of a request. It keeps hundreds of them from competing with other requests
// for the CPU once their data has arrived.
type lookupSlots chan struct{}

// lookupSlotsKey is in the context of a goroutine that holds a slot.
type lookupSlotsKey struct{}

func (s lookupSlots) acquire() { s <- struct{}{} }
func (s lookupSlots) release() { <-s }

// tableFooterBytes exceeds the metadata of all but the largest series tables.
const tableFooterBytes = 64 << 10

// prefetchTable fetches the footer of a shard's series table.
func (r *Reader) prefetchTable(ctx context.Context, tenant string, m *block.Manifest) error {
	file := m.SeriesTable
	object := path.Join(block.TenantPrefix(tenant), file.Name)
	if _, isOpen := r.cache.Get(cacheKey{object: object}); isOpen {
		return nil
	}
	footer := r.newRound(ctx, tenant)
	footer.fetch(file, encoding.ByteRange{From: file.Bytes - tableFooterBytes, To: file.Bytes})
	return r.readError(ctx, tenant, m, object, footer.wait())
}

// prefetchMatched fetches the index of the labels that matchers name.
func (t *SeriesTable) prefetchMatched(ctx context.Context, matchers []*labels.Matcher) error {
	if !t.reader.prefetches() || !hasLabelMatcher(matchers) {
		return nil
	}
	var names []string
	for _, m := range matchers {
		names = append(names, m.Name)
	}
	r := t.reader.newRound(ctx, t.tenant)
	r.fetch(t.manifest.SeriesTable, t.LabelRanges(names)...)
	return t.reader.readError(ctx, t.tenant, t.manifest, t.object, r.wait())
}

// prefetchIndexes fetches what it takes to find and label the series in a mask that have rows in [mint, maxt].
// These are rounds 3 and 4.
func (t *SeriesTable) prefetchIndexes(
	ctx context.Context, sr Range, matchers []*labels.Matcher, rows rowMask, mint, maxt int64,
) error {
	r := t.reader.newRound(ctx, t.tenant)
	tableRanges := t.LabelRanges(t.Names())
	for group, last := range t.LastIDs() {
		first, end := t.GroupRows(group)
		// The group's IDs lie between the last ID of the previous group and its own.
		endsBeforeShard := sr.shard.Compare(last) < 0
		startsAfterShard := group > 0 && sr.shard.Compare(t.LastIDs()[group-1]) > 0
		inShard := !endsBeforeShard && !startsAfterShard
		if inShard && rows.count(int(first), int(end)) > 0 {
			tableRanges = append(tableRanges, t.GroupRange(group))
		}
	}
	r.fetch(t.manifest.SeriesTable, tableRanges...)
	for _, file := range sr.Data {
		if sr.needsFile(file) && file.Metrics.HasMatching(matchers) {
			r.fetch(file, encoding.ByteRange{From: footerStart(file), To: file.Bytes})
		}
	}
	if err := r.wait(); err != nil {
		return t.reader.readError(ctx, t.tenant, t.manifest, t.manifest.Name(), err)
	}

	// The footers locate the indexes of the metrics.
	err := t.eachSection(ctx, sr, matchers, func(frag *Fragment) (bool, error) {
		s, err := frag.newSearch(ctx, rows, mint, maxt)
		r.fetch(frag.desc, encoding.IndexRanges(s.parts)...)
		return true, err
	})
	waitErr := r.wait() // Even after an error, so that no request outlives the lookup.
	if err != nil {
		return err
	}
	return t.reader.readError(ctx, t.tenant, t.manifest, t.manifest.Name(), waitErr)
}

// prefetchPages fetches the pages that hold the series of the fragments, which must belong to the table.
func (t *SeriesTable) prefetchPages(ctx context.Context, fragments []*Fragment) error {
	r := t.reader.newRound(ctx, t.tenant)
	ctx, cancel := context.WithCancel(ctx)
	defer cancel() // Closes the files that At opens.
	for _, f := range fragments {
		file := t.reader.objects.At(ctx, f.object, f.desc.Bytes)
		r.fetch(f.desc, f.PageRanges(file, f.rowRanges(ctx), f.prefetchColumns())...)
	}
	return t.reader.readError(ctx, t.tenant, t.manifest, t.manifest.Name(), r.wait())
}

// rowRanges yields the rows [first, end) of each run of adjacent series. It ignores errors: the read will report them.
func (f *Fragment) rowRanges(ctx context.Context) iter.Seq2[int64, int64] {
	type rowRange struct{ first, end int64 }
	var runs []rowRange
	_ = f.each(ctx, func(ref source.Ref) bool {
		if n := len(runs); n == 0 || runs[n-1].end != ref.First {
			runs = append(runs, rowRange{first: ref.First, end: ref.First})
		}
		runs[len(runs)-1].end += int64(ref.N)
		return true
	})
	return func(yield func(first, end int64) bool) {
		for _, run := range runs {
			if !yield(run.first, run.end) {
				return
			}
		}
	}
}

// prefetchColumns returns the physical columns to prefetch, or nil for all.
func (f *Fragment) prefetchColumns() []encoding.Column {
	if f.RowType != encoding.AggregateRows {
		return nil
	}
	cols := []encoding.Column{encoding.Time}
	for _, c := range f.scanRange.Columns {
		if physical := f.PhysicalColumn(c); physical >= 0 { // A column that is always zero is not stored.
			cols = append(cols, physical)
		}
	}
	return cols
}

// PrefetchVectors fetches what Vectors needs to read the given instants and labels. It fails if the index of one of the
// day's projections is unreadable.
//
// At the last instant, midnight, the samples in instant 0 of req.Next take precedence.
func (r *Reader) PrefetchVectors(ctx context.Context, req VectorRequest, instants []int, names []string) error {
	pages := pagesOf(instants)
	all := r.newRound(ctx, req.Tenant)
	if r.prefetches() && req.Next != nil && slices.Contains(instants, req.lastInstant()) {
		all.group.Go(func() error { return r.prefetchMidnight(ctx, req, all) })
	}
	err := r.eachProjection(ctx, req.Tenant, req.Block, req.Metric, func(_ int, s *projectedShard) error {
		if !r.prefetches() {
			return nil
		}
		for i := range s.index {
			all.fetch(s.manifest.Projection, s.index[i].ByteRanges(pages)...)
		}
		if len(names) == 0 {
			return nil
		}
		t, err := r.SeriesTable(ctx, req.Tenant, s.manifest)
		if err != nil {
			return err
		}
		all.fetch(s.manifest.SeriesTable, t.LabelRanges(names)...)
		return nil
	})
	_ = all.wait() // The reads report these errors, for the day that they concern.
	return err
}

// pagesOf returns the distinct pages of a projection that hold the instants.
func pagesOf(instants []int) (pages []int) {
	for _, instant := range instants {
		pages = append(pages, encoding.InstantPage(instant))
	}
	slices.Sort(pages)
	return slices.Compact(pages)
}

// PrefetchWindows is like PrefetchVectors for windows that start or end at the given instants of req.Block. It reports
// whether the block has the states that the windows need, and fetches them only then.
func (r *Reader) PrefetchWindows(
	ctx context.Context, req VectorRequest, needs states.Needs, instants []int, names []string,
) (hasStates bool, err error) {
	var lacksStates atomic.Bool
	pages := pagesOf(instants)
	all := r.newRound(ctx, req.Tenant)
	err = r.eachProjection(ctx, req.Tenant, req.Block, req.Metric, func(_ int, s *projectedShard) error {
		index, err := s.stateIndex(ctx, req.Metric)
		if err != nil {
			return err
		}
		if len(index) != len(s.index) || !needs.AreMetBy(index) {
			lacksStates.Store(true)
			return nil
		}
		if !r.prefetches() || len(instants) == 0 {
			return nil
		}
		var valuePages []int
		if needs.ReadsValues() {
			valuePages = pages
		}
		var ranges []encoding.ByteRange
		for i := range index {
			ranges = slices.Concat(ranges, s.index[i].ByteRanges(valuePages), needs.ByteRanges(&index[i], instants))
		}
		all.fetch(s.manifest.Projection, ranges...)
		t, err := r.SeriesTable(ctx, req.Tenant, s.manifest)
		if err != nil {
			return err
		}
		all.fetch(s.manifest.SeriesTable, slices.Concat(t.LabelRanges(names), t.IDRanges())...)
		return nil
	})
	_ = all.wait() // The reads report these errors, for the day that they concern.
	return !lacksStates.Load(), err
}

// prefetchMidnight fetches the series tables that it takes to match the samples at the start of req.Next to req.Block.
func (r *Reader) prefetchMidnight(ctx context.Context, req VectorRequest, all *round) error {
	return r.eachProjection(ctx, req.Tenant, req.Next, req.Metric, func(i int, s *projectedShard) error {
		hasSamples := func(p encoding.ProjectionPart) bool { return p.HasValues(encoding.InstantPage(0)) }
		if !slices.ContainsFunc(s.index, hasSamples) {
			return nil
		}
		for k := range s.index {
			all.fetch(s.manifest.Projection, s.index[k].ByteRanges([]int{encoding.InstantPage(0)})...)
		}
		shard := encoding.Shard{Index: uint32(i), Count: uint32(req.Next.NumShards())}
		for _, m := range append(req.Block.SplitShards(shard), s.manifest) {
			all.fetch(m.SeriesTable, encoding.ByteRange{To: m.SeriesTable.Bytes})
		}
		return nil
	})
}
