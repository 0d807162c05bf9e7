// Package merge turns the series of several sources into those that a query sees. It applies the rules of reading to
// all sources alike, in this order:
//
//  1. Tombstones mask deleted samples.
//  2. The copies of a series, from different ingesters and blocks, are merged; see package replicas.
//  3. HA replicas are deduplicated; see package dedup.
//  4. The aliases of a metric or a label are merged; see package alias.
//
// Sources return series in one order, so a single pass finds everything that belongs together. A series with one clean
// source skips all four steps. See docs/design/queries.md.
//
// The input is a [source.Copy] from each source of a series. The time of a query is divided into periods, which are
// merged separately: compacted ranges, for which one block has everything, and the merged ranges between them.
package merge

import (
	"cmp"
	"context"
	"iter"
	"math"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/prometheus/prometheus/util/annotations"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/dedup"
	"github.com/varvedb/varve/blocks/encoding"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/pkg/alias"
	"github.com/varvedb/varve/querier/stream"
)

// Rules says how series are merged.
type Rules struct {
	Start, End int64 // The time range of the query, inclusive, in Unix ms.
	Now        int64 // Unix ms.
	// Tombstones apply to the ingesters. A block has its own, because it knows which of them it has already applied.
	Tombstones    []*block.Tombstone
	ReplicaLabels []string // Sorted.
	// Metric is the queried name. If it has Aliases, series stored under those are returned under it.
	Metric  string
	Aliases []alias.Alias
	// Spellings determines the names under which renamed labels are returned.
	Spellings alias.Spellings
	// LabelsOnly is set if the sources have no samples to offer.
	LabelsOnly bool
	// OnTie, if set, is called when a sample in [Start, End] is read on which the copies of a series are tied; see
	// replicas.TieObserver. It gets the stored labels, and must be safe for concurrent use.
	OnTie func(stored stream.Labels, t int64)
	Needs
}

// Needs lists the kinds of merging that the selected series call for. Each takes more from the sources, which few
// queries should pay for. A caller therefore assumes what it knows, and selects again if Set.Found has more.
type Needs struct{ HAReplicas, MetricAliases, LabelAliases bool }

// Or returns the needs of both n and o.
func (n Needs) Or(o Needs) Needs {
	return Needs{
		HAReplicas:    n.HAReplicas || o.HAReplicas,
		MetricAliases: n.MetricAliases || o.MetricAliases,
		LabelAliases:  n.LabelAliases || o.LabelAliases,
	}
}

// MergesAliases reports whether several stored series may make up one series.
func (n Needs) MergesAliases() bool { return n.MetricAliases || n.LabelAliases }

// Identity returns what the sources must treat as one series.
func (r *Rules) Identity() source.Identity {
	identity := source.Identity{ReplicaLabels: r.ReplicaLabels, IgnoreMetric: len(r.Aliases) > 0}
	if r.LabelAliases {
		identity.Renames = r.Spellings.Normalization()
	}
	return identity
}

// ReadRange returns the inclusive range that must be read, so that the merged samples in [mint, maxt] do not depend on
// the range of the query.
func (r *Rules) ReadRange(mint, maxt int64) (first, last int64) {
	first, last = r.aliasRange(mint, maxt)
	if r.HAReplicas && !r.LabelsOnly {
		return dedup.ReadRange(first, last, r.Now)
	}
	return first, last
}

// WidestReadRange returns the inclusive range that contains ReadRange(r.Start, r.End), whatever r.Needs turn out to be.
func (r *Rules) WidestReadRange() (first, last int64) {
	first, last = alias.ReadRange(r.Start, r.End)
	first, last = dedup.ReadRange(first, last, r.Now)
	return min(first, r.Start), max(last, r.End) // Both functions cut off extreme times.
}

func (r *Rules) aliasRange(mint, maxt int64) (first, last int64) {
	if r.MergesAliases() && !r.LabelsOnly {
		return alias.ReadRange(mint, maxt)
	}
	return mint, maxt
}

// Inputs holds the selections of one selector. Time is divided into the ranges of Compacted and those of Merged.
type Inputs struct {
	// Compacted reads blocks that hold all there is to know about their ranges. It may be nil.
	Compacted source.Selection
	Merged    []Range // Sorted by time.
	// Recent is usually the ingesters' selection. It has samples for any of the merged ranges. It may be nil.
	Recent source.Selection
}

// Range is a merged range: a period whose samples must be merged from several sources.
type Range struct {
	MinTime, MaxTime int64            // Inclusive, in Unix ms.
	Blocks           source.Selection // Covers Rules.ReadRange of the period. It may be nil.
}

func (in *Inputs) selections() (all []source.Selection) {
	all = append(all, in.Recent, in.Compacted)
	for _, merged := range in.Merged {
		all = append(all, merged.Blocks)
	}
	return slices.DeleteFunc(all, func(s source.Selection) bool { return s == nil })
}

// Close closes all selections.
func (in *Inputs) Close() {
	for _, s := range in.selections() {
		s.Close()
	}
}

// Set holds the merged series of a selector. It is safe for concurrent use.
type Set struct {
	Rules
	// Summary describes the stored series of all inputs.
	Summary source.Summary

	in          Inputs
	renames     bool          // Some series may have a label under another name than Spellings asks for.
	editsLabels bool          // renames is set, or some series may have replica labels.
	usesAlias   []atomic.Bool // By index in Aliases: a series that was read has samples under that name.
	hasLabel    sync.Map      // Caches HasLabel.
}

// New returns the set of the series in the inputs, which it takes over.
func New(rules Rules, in Inputs) *Set {
	s := &Set{Rules: rules, in: in, usesAlias: make([]atomic.Bool, len(rules.Aliases))}
	for _, sel := range in.selections() {
		s.Summary.Add(sel.Summary())
	}
	s.renames = s.hasDCGM() && s.Spellings.Renames(s.mayHaveLabel)
	s.editsLabels = s.renames || slices.ContainsFunc(s.ReplicaLabels, s.mayHaveLabel)
	return s
}

// AsStored returns the series of a single selection in [start, end] (Unix ms), without deduplication or aliases. See
// Rules for the tombstones.
func AsStored(sel source.Selection, start, end int64, tombstones []*block.Tombstone) *Set {
	rules := Rules{Start: start, End: end, Tombstones: tombstones}
	return New(rules, Inputs{Recent: sel, Merged: []Range{{MinTime: start, MaxTime: end}}})
}

// Close invalidates all samples.
func (s *Set) Close() { s.in.Close() }

// Found returns the needs of the selected series. The set is valid only if its Rules include them.
func (s *Set) Found() (found Needs) {
	found.MetricAliases = slices.ContainsFunc(s.Aliases, func(a alias.Alias) bool {
		return slices.Contains(s.Summary.Metrics, a.Name)
	})
	// mayHaveLabel needs only the summary, and usually spares asking the sources with HasLabel.
	found.LabelAliases = s.hasDCGM() && s.Spellings.Merges(s.mayHaveLabel) && s.Spellings.Merges(s.HasLabel)
	found.HAReplicas = s.HAReplicas || (!s.LabelsOnly && s.MergesReplicas())
	return found
}

// MergesReplicas reports whether the merged ranges, which alone can need deduplication, have several HA replicas.
func (s *Set) MergesReplicas() bool {
	if len(s.in.Merged) == 0 {
		return false
	}
	var distinct []string
	for _, sel := range s.in.selections() {
		if sel != s.in.Compacted {
			distinct = source.Union(distinct, sel.HAReplicas())
		}
	}
	return len(distinct) > 1
}

// hasDCGM reports whether any metric is from NVIDIA's dcgm-exporter. Only their labels have aliases.
func (s *Set) hasDCGM() bool { return slices.ContainsFunc(s.Summary.Metrics, alias.IsDCGM) }

func (s *Set) mayHaveLabel(name string) bool { return slices.Contains(s.Summary.Labels, name) }

// HasLabel reports whether any series is stored with the label.
func (s *Set) HasLabel(name string) bool {
	if !s.mayHaveLabel(name) {
		return false
	}
	has, ok := s.hasLabel.Load(name)
	if !ok {
		has = slices.ContainsFunc(s.in.selections(), func(sel source.Selection) bool { return sel.HasLabel(name) })
		s.hasLabel.Store(name, has)
	}
	return has.(bool)
}

// Status returns the annotations for the series that have been read, and the error, if any, that kept their labels from
// being loaded.
func (s *Set) Status() (annos annotations.Annotations, err error) {
	for i, a := range s.Aliases {
		if s.usesAlias[i].Load() {
			annos.Add(alias.Annotation(s.Metric, a.Name))
		}
	}
	for _, sel := range s.in.selections() {
		warnings, selErr := sel.Status()
		annos.Merge(warnings)
		err = cmp.Or(err, selErr)
	}
	return annos, err
}

// Series is a merged series.
type Series struct {
	ID     encoding.ID
	Labels stream.Labels
	// Copies holds what the sources have, in time order. The From of a copy is the start of its period.
	Copies []source.Copy
}

// Iterator returns series by metric name and then by ID.
type Iterator struct {
	set    *Set
	join   *source.Join
	series Series
	edited *editedLabels // The label table of the last series, which the next one can usually share.
}

// recent is the source.Batch.From of Inputs.Recent, which sorts after all merged ranges.
const recent = math.MaxInt64

// Read returns the series in a range of IDs.
func (s *Set) Read(ctx context.Context, ids source.IDRange) *Iterator {
	var streams []source.Stream
	if s.in.Recent != nil {
		streams = startingAt(recent, s.in.Recent.Streams(ctx, ids))
	}
	if s.in.Compacted != nil {
		streams = append(streams, s.in.Compacted.Streams(ctx, ids)...)
	}
	for _, merged := range s.in.Merged {
		if merged.Blocks != nil {
			streams = append(streams, startingAt(merged.MinTime, merged.Blocks.Streams(ctx, ids))...)
		}
	}
	return &Iterator{set: s, join: source.NewJoin(streams)}
}

// startingAt sets the From of all batches.
func startingAt(from int64, streams []source.Stream) []source.Stream {
	for i, next := range streams {
		streams[i] = func() (*source.Batch, error) {
			b, err := next()
			if b != nil {
				b.From = from
			}
			return b, err
		}
	}
	return streams
}

// Next returns the next series, which is valid until the following call, or nil at the end.
func (it *Iterator) Next() (*Series, error) {
	for it.join.Next() {
		s := &it.series
		s.Copies = it.set.assignToRanges(it.join.Copies)
		if len(s.Copies) == 0 {
			continue
		}
		it.join.Copies = s.Copies // Reuses the memory.
		if it.set.MergesAliases() {
			if err := it.set.inspectAliases(s.Copies); err != nil {
				return nil, err
			}
		}
		s.ID = s.Copies[0].ID
		// The join has no metric name if the sources ignore it to bring aliases together; see Rules.Identity.
		s.Labels = it.labels(cmp.Or(it.join.Metric, it.set.Metric), s.Copies[0])
		return s, nil
	}
	return nil, it.join.Err()
}

// assignToRanges replaces each recent copy by one for each merged range. Recent copies come last, and may have samples
// for any of those ranges. For example, with a compacted Tuesday between merged ranges on Monday and Wednesday, the
// copies [block, recent] become [recent for Monday, block, recent for Wednesday].
func (s *Set) assignToRanges(copies []source.Copy) []source.Copy {
	end := len(copies)
	start := end
	for start > 0 && copies[start-1].From == recent {
		start--
	}
	// Without a merged range, the compacted blocks have all samples of the query, so recent copies are dropped.
	if start == end || len(s.in.Merged) == 0 {
		return copies[:start]
	}
	for i := start; i < end; i++ {
		for _, merged := range s.in.Merged[1:] {
			c := copies[i]
			c.From = merged.MinTime
			copies = append(copies, c)
		}
		copies[i].From = s.in.Merged[0].MinTime
	}
	precedesOtherCopy := start > 0 && copies[start-1].From > copies[start].From
	if len(s.in.Merged) > 1 || precedesOtherCopy {
		slices.SortStableFunc(copies, func(a, b source.Copy) int { return cmp.Compare(a.From, b.From) })
	}
	return copies
}

// Periods yields the copies of each compacted or merged range.
func Periods(copies []source.Copy) iter.Seq[[]source.Copy] {
	return runs(copies, func(a, b *source.Copy) bool { return a.From == b.From })
}

// runs yields the longest runs of copies that are the same as their first.
func runs(copies []source.Copy, same func(a, b *source.Copy) bool) iter.Seq[[]source.Copy] {
	return func(yield func([]source.Copy) bool) {
		for rest := copies; len(rest) > 0; {
			n := 1
			for n < len(rest) && same(&rest[0], &rest[n]) {
				n++
			}
			if !yield(rest[:n]) {
				return
			}
			rest = rest[n:]
		}
	}
}

// Columns returns the Parquet file that holds a copy, or nil if it comes from another source.
func Columns(c source.Copy) *scan.Columns {
	columns, _ := c.Table.(*scan.Columns)
	return columns
}

// IsDownsampled reports whether a copy consists of aggregates instead of raw samples.
func IsDownsampled(c source.Copy) bool {
	columns := Columns(c)
	return columns != nil && columns.Resolution() > 0
}
