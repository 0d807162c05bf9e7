package exec

import (
	"maps"
	"slices"
	"unsafe"

	"github.com/cespare/xxhash/v2"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/blocks/source"
	"github.com/varvedb/varve/querier/stream"
)

// grouping selects the labels that series are grouped or matched by.
type grouping struct {
	names   []string // sorted
	without bool     // selects all labels except names
	// perRank makes groupBy keep series of different ranks apart. A rank carries the order that sort or "or" has given
	// to a series; see stream.Schema.MaxRank.
	perRank bool
}

// newGrouping returns the grouping of a by, without, on or ignoring clause. The exclusive forms, without and ignoring,
// also drop the metadata: __name__, __type__ and __unit__.
func newGrouping(names []string, without bool) grouping {
	if without {
		names = slices.Concat(names, metadataLabels)
	}
	return grouping{names: source.Union(names), without: without}
}

// byAllLabels returns the grouping that selects every label, including the metadata.
func byAllLabels() grouping { return grouping{without: true} }

// matchedBy returns the labels by which a binary operator matches series.
func matchedBy(m *parser.VectorMatching) grouping { return newGrouping(m.MatchingLabels, !m.On) }

// keptOneToOne returns the labels that a one-to-one match keeps. With ignoring, they include the metadata.
func keptOneToOne(m *parser.VectorMatching) grouping {
	return grouping{names: source.Union(m.MatchingLabels), without: !m.On}
}

func (g grouping) keeps(name string) bool { return slices.Contains(g.names, name) != g.without }

// intersect returns the grouping that selects the labels which both g and o do.
func (g grouping) intersect(o grouping) grouping {
	switch {
	case !g.without:
		return grouping{names: keptLabels(g.names, o)}
	case !o.without:
		return grouping{names: keptLabels(o.names, g)}
	}
	return grouping{names: source.Union(g.names, o.names), without: true}
}

// schema describes the groups of a stream, in the order of sortedGroups and with their keys as IDs.
func (g grouping) schema(in stream.Schema) stream.Schema {
	out := stream.Schema{Has: func(name string) bool { return g.keeps(name) && in.Has(name) }, MaxRank: in.MaxRank}
	// A key can serve as an ID only if it covers no metadata, which the default matching of a merge join ignores.
	if slices.ContainsFunc(metadataLabels, out.Has) {
		out.MixedMetadata = in.MixedMetadata
	} else {
		out.IDScheme = "group key"
	}
	return out
}

// keyer computes the keys of series under a grouping. It is not safe for concurrent use.
type keyer struct {
	grouping
	list []labels.Label // the labels that the last key was computed from
	buf  []byte
}

func (g grouping) newKeyer() *keyer { return &keyer{grouping: g} }

// key hashes the selected labels. Like Prometheus, it assumes that 64 bits do not collide within a query.
func (k *keyer) key(ls *stream.Labels) uint64 {
	if k.without {
		k.list = ls.List(k.list)
		// Both lists are sorted, so one pass removes the excluded names.
		names := k.names
		kept := k.list[:0]
		for _, l := range k.list {
			for len(names) > 0 && names[0] < l.Name {
				names = names[1:]
			}
			if len(names) == 0 || names[0] != l.Name {
				kept = append(kept, l)
			}
		}
		k.list = kept
	} else { // Blocks have an index of each label, which is far smaller than their label sets.
		k.list = k.list[:0]
		for _, name := range k.names {
			if value := ls.Get(name); value != "" {
				k.list = append(k.list, labels.Label{Name: name, Value: value})
			}
		}
	}

	const separator = 0xff // never occurs in UTF-8
	buf := k.buf[:0]
	for i := range k.list {
		buf = append(buf, k.list[i].Name...)
		buf = append(buf, separator)
		buf = append(buf, k.list[i].Value...)
		buf = append(buf, separator)
	}
	k.buf = buf
	return xxhash.Sum64(buf)
}

// group holds the state of the series with one key.
type group[S any] struct {
	key    uint64
	labels stream.Labels
	rank   int // the lowest of its series, because Prometheus orders groups by their first series
	state  S
}

// identify gives the series out the ID, labels and rank of the group. See grouping.schema.
func (g *group[S]) identify(out *stream.Series) {
	out.ID.Hash = g.key
	out.Labels = g.labels
	out.Rank = g.rank
}

// groupBytes approximates the size of a group and its map entry.
const groupBytes = 160

// groupBy reads a stream and adds each series to the state of its group. The parts of a stream are read concurrently,
// so each has groups of its own, which are merged at the end.
func groupBy[S any](
	n *node, in stream.Stream, by grouping, add func(*S, *stream.Series, *meter), merge func(dst, src *S),
) (map[uint64]*group[S], error) {
	var deleted []labels.Label
	if by.without {
		// The metric name is a field of stream.Labels, which keyer.labels clears without an edit.
		deleted = deletions(slices.DeleteFunc(slices.Clone(by.names), isName), in.Has)
	}
	oneGroup := !by.without && len(by.names) == 0 && !by.perRank
	parts := make([]map[uint64]*group[S], in.Parts)
	err := n.drain(in, func(part int, m *meter) func(*stream.Series) error {
		groups := map[uint64]*group[S]{}
		keyer := by.newKeyer()
		parts[part] = groups
		var g *group[S] // Series of the same cluster, node or GPU are adjacent, which often saves the lookup.
		return func(s *stream.Series) error {
			if g == nil || !oneGroup {
				key := keyer.key(&s.Labels)
				if by.perRank {
					// The key is a hash, so adding a small number gives each rank its own key, as unlikely to collide.
					key += uint64(s.Rank)
				}
				if g == nil || g.key != key {
					g = groups[key]
				}
				if g == nil {
					g = &group[S]{key: key, labels: keyer.labels(&s.Labels, deleted), rank: s.Rank}
					groups[key] = g
					m.bytes += groupBytes + g.labels.EditBytes()
				}
			}
			g.rank = min(g.rank, s.Rank)
			add(&g.state, s, m)
			return nil
		}
	})
	if err != nil {
		return nil, err
	}

	for _, groups := range parts[1:] {
		for key, g := range groups {
			if dst := parts[0][key]; dst != nil {
				dst.rank = min(dst.rank, g.rank)
				merge(&dst.state, &g.state)
			} else {
				parts[0][key] = g
			}
		}
	}
	return parts[0], n.x.ctx.Err()
}

func isName(name string) bool { return name == model.MetricNameLabel }

// labels returns the labels of the group of ls, the argument of the last call to key. deleted are the edits that
// implement an exclusive grouping, except for the metric name.
func (k *keyer) labels(ls *stream.Labels, deleted []labels.Label) stream.Labels {
	if !k.without {
		return stream.Labels{}.With(slices.Clone(k.list))
	}
	out := ls.With(deleted)
	if !k.keeps(model.MetricNameLabel) {
		out.Name = ""
	}
	return out
}

// sortedGroups returns the groups in order of their keys.
func sortedGroups[S any](groups map[uint64]*group[S]) []*group[S] {
	// Comparing the groups themselves would miss the CPU's cache each time if there are millions.
	keys := slices.AppendSeq(make([]uint64, 0, len(groups)), maps.Keys(groups))
	slices.Sort(keys)
	sorted := make([]*group[S], len(keys))
	for i, key := range keys {
		sorted[i] = groups[key]
	}
	return sorted
}

// window holds a cell for each of a range of steps. It grows on demand, so that a group of short-lived series costs
// only about the steps at which it exists.
type window[C any] struct {
	first int
	cells []C
}

// at returns the cell of a step that the window covers.
func (w *window[C]) at(step int) *C { return &w.cells[step-w.first] }

// find is like at, but returns nil for other steps.
func (w *window[C]) find(step int) *C {
	if i := step - w.first; uint(i) < uint(len(w.cells)) {
		return &w.cells[i]
	}
	return nil
}

// cover extends the window to the steps of points. steps is the number of steps that the node has.
func (w *window[C]) cover(points []stream.Point, steps int, m *meter) {
	if len(points) == 0 {
		return
	}
	from, to := points[0].Step, points[len(points)-1].Step+1
	if from >= w.first && to <= w.first+len(w.cells) {
		return
	}
	// Overshoot in the direction of growth, which amortizes the copying.
	slack := len(w.cells) / 2
	if from < w.first {
		from = max(0, from-slack)
	} else {
		to = min(steps, to+slack)
	}
	before := len(w.cells)
	w.extend(from, to)
	m.bytes += (len(w.cells) - before) * int(unsafe.Sizeof(w.cells[0]))
}

// extend makes the window cover at least the steps [from, to).
func (w *window[C]) extend(from, to int) {
	if len(w.cells) == 0 {
		w.first = from
	}
	from = min(from, w.first)
	to = max(to, w.first+len(w.cells))
	if to-from > len(w.cells) {
		cells := make([]C, to-from)
		copy(cells[w.first-from:], w.cells)
		w.first = from
		w.cells = cells
	}
}

// mergeWindows returns a function that merges two windows cell by cell.
func mergeWindows[C any](merge func(dst, src *C)) func(dst, src *window[C]) {
	return func(dst, src *window[C]) {
		if len(src.cells) == 0 {
			return
		}
		dst.extend(src.first, src.first+len(src.cells))
		for i := range src.cells {
			merge(dst.at(src.first+i), &src.cells[i])
		}
	}
}
