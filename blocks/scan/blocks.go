package scan

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"sync/atomic"

	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/pkg/budget"
)

// MaxTime is the largest supported inclusive end time. Adding 1 to it does not overflow.
const MaxTime = math.MaxInt64 - 1

// Blocks is a source.Source over Parquet blocks. Its tables are of type *Columns.
type Blocks struct {
	Reader *Reader
	Ranges []Range // Sorted by start time. They may overlap.
}

// Scan implements source.Source. ctx must remain valid while the result is in use.
func (b Blocks) Scan(ctx context.Context, req source.Request) (source.Selection, error) {
	s := &selection{ctx: ctx, req: req, reader: b.Reader, budget: budget.FromContext(ctx)}
	var err error
	s.warnings, err = b.readAvailable(ctx, req, s.find)
	if err != nil {
		s.Close()
		return nil, err
	}
	s.summarize()
	s.readOnce = s.exceedsCaches()
	return s, nil
}

// readAvailable calls read for all ranges together. If that fails and req allows partial responses, it retries range by
// range, and returns a warning for each failure.
func (b Blocks) readAvailable(
	ctx context.Context, req source.Request, read func([]Range) error,
) (warnings annotations.Annotations, err error) {
	err = read(b.Ranges)
	if err == nil || !req.PartialResponse || ctx.Err() != nil || errors.Is(err, budget.ErrExceeded) {
		return nil, err
	}
	for i := range b.Ranges {
		err := read(b.Ranges[i : i+1])
		if errors.Is(err, budget.ErrExceeded) {
			return nil, err
		}
		if err != nil {
			warnings.Add(fmt.Errorf("partial response: skipped unreadable block: %w", err))
		}
	}
	return warnings, ctx.Err()
}

// selection implements source.Selection.
// It consists of fragments, each the matching series of one metric in one data file. A deferred fragment has no list of
// series, and looks them up only when it is read; see deferred.go.
type selection struct {
	ctx       context.Context
	req       source.Request
	reader    *Reader
	budget    *budget.Budget
	fragments []*Fragment
	tables    map[*encoding.SeriesTable]*pinnedLabels
	summary   source.Summary
	warnings  annotations.Annotations
	readOnce  bool // Its streams bypass the Reader's caches.

	listBytes  atomic.Int64 // Reserved by deferred streams.
	labelBytes atomic.Int64 // Total size of the pinned labels.
	labelErr   atomic.Pointer[error]
}

// find adds the selected series in ranges, or none if it fails.
func (s *selection) find(ranges []Range) error {
	ranges = slices.Clone(ranges)
	for i, r := range ranges {
		// A series ID starts with its shard key (see encoding.ID), so the lookup can select a shard by the stored IDs.
		// That fails if the request ignores a label of the key, or if the block's IDs omit a label that the request
		// keeps.
		if !slices.ContainsFunc(s.req.ReplicaLabels, encoding.IsShardLabel) && r.IDsOmitOnly(s.req.ReplicaLabels) {
			ranges[i].shard = s.req.Shard
		}
		lookupAppliesShard := ranges[i].shard == s.req.Shard // Otherwise, identify has to filter the full list.
		if lookupAppliesShard {
			ranges[i].limit = s.req.Limit
			// A partial response can skip only the blocks whose lookup fails.
			ranges[i].mayDefer = s.req.Limit == 0 && !s.req.PartialResponse && r.hasIDsOf(s.req.Identity)
		}
	}

	var found []*Fragment
	for _, matchers := range s.req.Selectors {
		more, err := s.reader.Fragments(
			s.ctx, s.budget, s.req.Tenant, matchers, ranges, s.req.Start, min(s.req.End, MaxTime), !s.req.LabelsOnly)
		found = append(found, more...)
		if err != nil {
			release(s.budget, found...)
			return err
		}
		for _, frag := range more {
			if err := s.identify(frag); err != nil {
				release(s.budget, found...)
				return err
			}
		}
	}

	for _, frag := range found {
		if frag.numSeries() > 0 {
			s.fragments = append(s.fragments, frag)
		} else {
			release(s.budget, frag)
		}
	}
	return nil
}

// hasIDsOf reports whether the block's stored IDs are those that identity defines.
func (sr *Range) hasIDsOf(identity source.Identity) bool {
	replicaLabels := sr.Deduplicable(identity.ReplicaLabels)
	isRenamed := func(pair [2]string) bool { return slices.Contains(sr.Labels, pair[0]) }
	return sr.IDsOmitOnly(replicaLabels) && !sr.HasHAReplicas(replicaLabels) &&
		!slices.ContainsFunc(identity.Renames, isRenamed)
}

// Deduplicable returns those of the replica labels by which the block's series can be deduplicated. Aggregates cannot,
// so they keep a replica label that was configured after their raw samples had expired.
func (sr *Range) Deduplicable(replicaLabels []string) []string {
	if sr.IsRaw() || !sr.HasHAReplicas(replicaLabels) {
		return replicaLabels
	}
	isKept := func(name string) bool { return sr.HasHAReplicas([]string{name}) }
	return slices.DeleteFunc(slices.Clone(replicaLabels), isKept)
}

// identify gives the series of frag the IDs that the request defines, and drops those outside its shard.
func (s *selection) identify(frag *Fragment) error {
	r := frag.Range()
	identity := s.req.Identity
	identity.ReplicaLabels = r.Deduplicable(identity.ReplicaLabels)
	if !alias.IsDCGM(frag.Metric) {
		identity.Renames = nil
	}
	if !r.hasIDsOf(identity) {
		identifier := source.NewIdentifier(identity, frag.Metric)
		load := func(group int) (encoding.IDs, error) { return frag.Table.idsBy(s.ctx, group, identifier) }
		if err := frag.Table.setIDs(frag.Series, load); err != nil {
			return err
		}
		sortByID(frag.Series)
	}
	if r.shard != s.req.Shard {
		frag.Series = slices.DeleteFunc(frag.Series, func(ref source.Ref) bool { return !s.req.Shard.Contains(ref.ID) })
		// r.shard is either the request's shard or zero, so Count is not 0 here. The result is an estimate.
		frag.rows /= int64(s.req.Shard.Count)
	}
	return nil
}

// sortByID sorts refs whose IDs have changed. ID.Locality, the leading half of an ID, depends only on where a series
// comes from (cluster, node, GPU) and rarely changes, so usually only the runs of equal locality need sorting.
func sortByID(refs []source.Ref) {
	compare := func(a, b source.Ref) int {
		if a.ID != b.ID {
			return a.ID.Compare(b.ID)
		}
		return cmp.Compare(a.Row, b.Row)
	}
	for start, end := 0, 0; start < len(refs); start = end {
		for end < len(refs) && refs[end].ID.Locality == refs[start].ID.Locality {
			end++
		}
		if end < len(refs) && refs[end].ID.Locality < refs[start].ID.Locality {
			slices.SortFunc(refs, compare) // The localities are out of order after all.
			return
		}
		slices.SortFunc(refs[start:end], compare)
	}
}

// summarize sets s.summary and s.tables.
func (s *selection) summarize() {
	s.tables = map[*encoding.SeriesTable]*pinnedLabels{}
	metrics := map[string]bool{}
	names := map[string]bool{}
	longest := &Fragment{}
	for _, frag := range s.fragments {
		if s.tables[frag.Table.SeriesTable] == nil {
			s.tables[frag.Table.SeriesTable] = s.pinLabels(frag.Table)
			for _, name := range frag.Table.Names() {
				names[name] = true
			}
		}
		metrics[frag.Metric] = true
		s.summary.Series += frag.numSeries()
		s.summary.Histograms = s.summary.Histograms || frag.Scale == encoding.ChunkScale
		s.summary.Rows += frag.rows
		s.summary.Truncated = s.summary.Truncated || frag.truncated
		if frag.numSeries() > longest.numSeries() {
			longest = frag
		}
	}

	s.summary.Metrics = slices.Sorted(maps.Keys(metrics))
	s.summary.Labels = slices.Sorted(maps.Keys(names))
	// The quantiles of the IDs divide the work. The fragment with the most series stands in for the others.
	s.summary.Quantiles = source.Quantiles(s.sampleShards(longest))
}

// exceedsCaches reports whether the selected rows would take more than a quarter of the page cache, the share from
// which PostgreSQL also keeps a scan out of its buffers. Such a scan would evict what other queries reuse, and it is
// faster to decompress each page into the same memory.
func (s *selection) exceedsCaches() bool {
	const bytesPerValue = 2 // Typical of a decompressed page.
	var values int64
	for _, frag := range s.fragments {
		columns := 1 + max(1, len(frag.scanRange.Columns)) // The time, and the value or the requested aggregates.
		values += frag.rows * int64(columns)
	}
	return s.reader.pages != nil && values*bytesPerValue > s.reader.pagesSize/4
}

// sampleShards returns evenly spaced series of a fragment and of its counterparts in the block's other shards.
func (s *selection) sampleShards(of *Fragment) (refs []source.Ref) {
	var shards []*Fragment
	for _, frag := range s.fragments {
		if frag.Metric == of.Metric && frag.Kind == of.Kind && frag.scanRange.TimeRange == of.scanRange.TimeRange {
			shards = append(shards, frag)
		}
	}
	for _, frag := range shards {
		// Sample in proportion to size, so that each ref stands for about as many series. Four shards of the largest
		// size get 1 + 128/4 refs each, and one of half that size would get 17.
		const total = 128
		share := 1 + total*frag.numSeries()/of.numSeries()/len(shards)
		sample, err := frag.sample(s.ctx, share)
		if err != nil {
			continue // The work is only divided less evenly.
		}
		refs = append(refs, sample...)
	}
	sortByID(refs)
	return refs
}

func (s *selection) Summary() source.Summary { return s.summary }

func (s *selection) HasLabel(name string) bool {
	return slices.ContainsFunc(s.fragments, func(frag *Fragment) bool { return s.hasLabelIn(frag, name) })
}

// hasLabelIn reports whether a series of frag has a label. An error fails the scan.
func (s *selection) hasLabelIn(frag *Fragment, name string) bool {
	if !frag.Table.Has(name) {
		return false
	}
	with, err := frag.Table.rowsWith(s.ctx, name)
	if err != nil {
		s.fail(err)
		return true
	}

	// A series table is shared by all metrics, so look at the fragment's rows.
	found := false
	err = frag.each(s.ctx, func(ref source.Ref) bool {
		found = with.has(ref.Row)
		return !found
	})
	s.fail(err)
	return found
}

func (s *selection) HAReplicas() (distinct []string) {
	for _, frag := range s.fragments {
		table := s.tables[frag.Table.SeriesTable]
		err := frag.each(s.ctx, func(ref source.Ref) bool {
			distinct = source.AddHAReplica(distinct, table.HAReplica(ref.Row))
			rowsMayDiffer := len(table.haReplicas()) > 1 // A single entry stands for all rows.
			return len(distinct) < 2 && rowsMayDiffer
		})
		s.fail(err)
	}
	return distinct
}

// Streams returns a stream for each data file, whose fragments are in the order of their metrics, and for each chain of
// deferred fragments. They are in the order of their blocks, which decides a tie between conflicting samples.
func (s *selection) Streams(ctx context.Context, ids source.IDRange) (streams []source.Stream) {
	chains := chainShards(s.fragments)
	for rest := s.fragments; len(rest) > 0; {
		n := 1
		switch first := rest[0]; {
		case chains[first] != nil:
			stream := &deferredStream{selection: s, ctx: ctx, ids: ids, rest: chains[first]}
			streams = append(streams, stream.next)
		case first.deferred != nil:
		// It is in the chain of an earlier fragment.
		default:
			// A stream is sorted by metric and then by ID. With IgnoreMetric, only the IDs count, and they start over
			// in each fragment, so each needs a stream of its own.
			for n < len(rest) && !s.req.IgnoreMetric && rest[n].continues(rest[n-1]) {
				n++
			}
			streams = append(streams, s.stream(ctx, rest[:n], ids))
		}
		rest = rest[n:]
	}
	return streams
}

// continues reports whether f lists a later metric of the same file.
func (f *Fragment) continues(previous *Fragment) bool {
	return f.deferred == nil && f.File == previous.File && f.Metric > previous.Metric
}

func (s *selection) stream(ctx context.Context, fragments []*Fragment, ids source.IDRange) source.Stream {
	return func() (*source.Batch, error) {
		for len(fragments) > 0 && ctx.Err() == nil {
			frag := fragments[0]
			fragments = fragments[1:]
			if refs := ids.Clip(frag.Series); len(refs) > 0 {
				return s.batch(s.columns(ctx, frag), refs), nil
			}
		}
		return nil, ctx.Err()
	}
}

// minRowsReadOnce is about a page of timestamps. Smaller fragments share their pages with those of other metrics.
const minRowsReadOnce = 1 << 16

func (s *selection) columns(ctx context.Context, frag *Fragment) *Columns {
	c := &Columns{Fragment: *frag, labels: s.tables[frag.Table.SeriesTable], ctx: ctx, req: &s.req}
	if s.readOnce && frag.rows >= minRowsReadOnce {
		c.File = c.ReadOnce()
	}
	return c
}

func (s *selection) batch(c *Columns, refs []source.Ref) *source.Batch {
	b := &source.Batch{From: c.scanRange.TimeRange.From, Table: c, Refs: refs, Done: c.Close}
	if !s.req.IgnoreMetric {
		b.Metric = c.Metric
	}
	return b
}

// fail records an error, if any, that a caller has no way to return.
func (s *selection) fail(err error) {
	if err != nil {
		s.labelErr.CompareAndSwap(nil, &err)
	}
}

func (s *selection) Status() (annotations.Annotations, error) {
	if err := s.labelErr.Load(); err != nil {
		return s.warnings, *err
	}
	return s.warnings, nil
}

func (s *selection) Close() {
	release(s.budget, s.fragments...)
	s.budget.Release(s.listBytes.Swap(0))
	s.fragments = nil
}
