package scan

import (
	"context"
	"io"
	"slices"
	"sync"
	"unsafe"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/source"
)

// Under churn, a long query reads tens of millions of series. Listing them all beforehand would take gigabytes, so a
// selection defers that for a large fragment: it keeps the search instead, and its streams repeat that a part at a
// time. See [Fragment] and [encoding.Part]. A search's rows field is a mask over the block's series table, with one
// byte per label set, or nil to select all. Fragment.rows, in contrast, counts rows of the data file.

const (
	// maxListedSeries is the number of series beyond which a fragment may be deferred.
	maxListedSeries = 512
	// maxMaskBytes limits the size of a deferred search's mask, per series. Its memory is reserved at this rate, which
	// tells a restricted credential nothing about the other series.
	maxMaskBytes = 8
)

// worthDeferring reports whether s may select so many series that keeping s takes much less memory than listing them.
func (s *search) worthDeferring() bool {
	return s.maxSeries > maxListedSeries && len(s.rows) <= maxMaskBytes*s.maxSeries
}

func (s *search) memorySize() int64 {
	size := int64(len(s.parts)) * int64(unsafe.Sizeof(encoding.Part{}))
	if s.rows != nil {
		size += maxMaskBytes * int64(s.maxSeries)
	}
	return size
}

// loadOrDefer is like load, but leaves f.Series empty if they are many.
func (f *Fragment) loadOrDefer(ctx context.Context, s search) error {
	var listed []source.Ref
	err := f.find(ctx, s, func(ref source.Ref) bool {
		listed = append(listed, ref)
		f.rows += int64(ref.N)
		return len(listed) <= maxListedSeries
	})
	if err != nil {
		return err
	}
	if len(listed) > maxListedSeries {
		f.deferred = &s
		f.rows = f.rows * int64(s.maxSeries) / int64(len(listed)) // Extrapolate from the series seen so far.
		return nil
	}
	f.Series = listed
	return f.setStoredIDs(ctx, listed)
}

// numSeries returns the number of series, or an upper bound if they are deferred.
func (f *Fragment) numSeries() int {
	if f.deferred != nil {
		return f.deferred.maxSeries
	}
	return len(f.Series)
}

// each calls yield with the series, which may lack their IDs, until it returns false.
func (f *Fragment) each(ctx context.Context, yield func(source.Ref) bool) error {
	if f.deferred != nil {
		return f.find(ctx, *f.deferred, yield)
	}
	for _, ref := range f.Series {
		if !yield(ref) {
			break
		}
	}
	return nil
}

// EachPart calls visit with the series in order, a few thousand at a time. visit must not retain the slice.
func (f *Fragment) EachPart(ctx context.Context, visit func([]source.Ref) error) error {
	if f.deferred == nil {
		return visit(f.Series)
	}
	s := *f.deferred
	var refs []source.Ref
	for part := range slices.Chunk(f.deferred.parts, 1) {
		s.parts = part
		refs = slices.Grow(refs[:0], part[0].Series)
		err := f.find(ctx, s, func(ref source.Ref) bool {
			refs = append(refs, ref)
			return true
		})
		if err != nil {
			return err
		}
		if len(refs) == 0 {
			continue
		}
		if err := f.setStoredIDs(ctx, refs); err != nil {
			return err
		}
		if err := visit(refs); err != nil {
			return err
		}
	}
	return nil
}

// sample returns about n evenly spaced series, with only their IDs and rows. If they are deferred, it also counts the
// matching series of other metrics.
func (f *Fragment) sample(ctx context.Context, n int) (refs []source.Ref, _ error) {
	s := f.deferred
	if s == nil {
		for i := 0; i < len(f.Series); i += 1 + len(f.Series)/n {
			refs = append(refs, f.Series[i])
		}
		return refs, nil
	}

	// Sample the series table without reading the metric's index. All metrics share the table's rows.
	from, to := max(s.from, s.parts[0].FirstRow), min(s.to, s.parts[len(s.parts)-1].LastRow+1)
	step := 1 + s.rows.count(int(from), int(to))/n
	seen := 0
	for row := from; row < to; row++ {
		if !s.rows.has(row) {
			continue
		}
		if seen%step == 0 {
			refs = append(refs, source.Ref{Row: row})
		}
		seen++
	}
	return refs, f.setStoredIDs(ctx, refs)
}

// chainShards arranges the deferred fragments in lists whose series are in the order of their IDs, and returns each
// under its first element. A list has one metric in successive shards of a block, so only one is open at a time.
func chainShards(fragments []*Fragment) map[*Fragment][]*Fragment {
	type key struct {
		block, metric string
		from          int64
		kind          encoding.Kind
	}
	chains := map[*Fragment][]*Fragment{}
	firsts := map[key]*Fragment{} // The first fragment of each key's latest chain.
	for _, f := range fragments {
		if f.deferred == nil {
			continue
		}
		k := key{block: f.manifest.Name(), metric: f.Metric, from: f.scanRange.TimeRange.From, kind: f.Kind}
		chain := chains[firsts[k]]
		extendsChain := chain != nil && f.Table.follows(chain[len(chain)-1].Table)
		if !extendsChain {
			firsts[k] = f
		}
		chains[firsts[k]] = append(chains[firsts[k]], f)
	}
	return chains
}

// follows reports whether t belongs to a later shard than another table of its block.
func (t *SeriesTable) follows(other *SeriesTable) bool {
	last := other.LastIDs()
	return t.LastIDs()[0].Compare(last[len(last)-1]) > 0
}

// deferredStream lists the series of a result of chainShards.
type deferredStream struct {
	*selection
	ctx  context.Context
	ids  source.IDRange
	rest []*Fragment

	table    *Columns
	search   search // Has the parts of table that remain.
	refs     []source.Ref
	reserved int64 // For refs, in bytes.
}

// next implements source.Stream.
func (d *deferredStream) next() (*source.Batch, error) {
	for len(d.search.parts) > 0 || len(d.rest) > 0 {
		if len(d.search.parts) == 0 {
			if err := d.openFragment(); err != nil {
				return nil, err
			}
			continue
		}
		if err := d.listPart(); err != nil {
			return nil, err
		}
		isLastPart := len(d.search.parts) == 0
		if len(d.refs) > 0 {
			b := d.batch(d.table, d.refs)
			if !isLastPart { // The next one continues in the same pages.
				b.Done = nil
			}
			return b, nil
		}
		if isLastPart {
			d.table.Close()
		}
	}

	d.listBytes.Add(-d.reserved)
	d.budget.Release(d.reserved)
	d.refs = nil
	d.reserved = 0
	return nil, d.ctx.Err()
}

// openFragment starts the search of the next fragment, within the stream's range of IDs.
func (d *deferredStream) openFragment() error {
	f := d.rest[0]
	d.rest = d.rest[1:]
	from, to, err := f.Table.rowsIn(d.ctx, d.ids)
	if err != nil {
		return err
	}
	if int(to) < f.Table.Len() { // The range ends in this shard.
		d.rest = nil
	}
	s := *f.deferred
	s.from, s.to = max(s.from, from), min(s.to, to)
	s.parts = slices.DeleteFunc(slices.Clone(s.parts), func(p encoding.Part) bool {
		return p.LastRow < s.from || p.FirstRow >= s.to
	})
	d.table = d.columns(d.ctx, f)
	d.search = s
	return nil
}

// listPart replaces d.refs with the series of the next part.
func (d *deferredStream) listPart() error {
	s := d.search
	s.parts = s.parts[:1]
	d.search.parts = d.search.parts[1:]
	d.refs = d.refs[:0]
	if s.rows == nil {
		d.refs = slices.Grow(d.refs, s.parts[0].Series)
	}
	err := d.table.find(d.ctx, s, func(ref source.Ref) bool {
		d.refs = append(d.refs, ref)
		return true
	})
	if err != nil {
		return err
	}

	size := int64(cap(d.refs)) * int64(unsafe.Sizeof(source.Ref{}))
	if err := d.budget.Reserve(size - d.reserved); err != nil {
		return err
	}
	d.listBytes.Add(size - d.reserved)
	d.reserved = size
	// A scan that is too large for the caches would only evict what other queries reuse; see selection.exceedsCaches.
	if d.readOnce {
		return d.table.setUncachedIDs(d.ctx, d.refs)
	}
	return d.table.setStoredIDs(d.ctx, d.refs)
}

var idBuffers = sync.Pool{New: func() any { return new(encoding.IDs) }}

// setUncachedIDs is like setStoredIDs, but bypasses the Reader's cache.
func (f *Fragment) setUncachedIDs(ctx context.Context, refs []source.Ref) error {
	buf := idBuffers.Get().(*encoding.IDs)
	defer idBuffers.Put(buf)
	return f.Table.setIDs(refs, func(group int) (_ encoding.IDs, err error) {
		*buf, err = readPart(ctx, f.Table, false, func(r io.ReaderAt) (encoding.IDs, error) {
			return f.Table.ReadIDs(r, group, *buf)
		})
		return *buf, err
	})
}
