package source

import (
	"slices"
	"strings"
)

// Run holds the selected series of one Order. A store has a run for each place in which it keeps series.
type Run struct {
	Order    *Order
	Selected []uint32 // Increasing positions in Order.
	FirstRow uint32   // The row of a series in the table is this plus its index.
}

// Part is what one run has of a series: the one at Selected[At].
type Part struct{ Run, At uint32 }

// Combination lists the series of several runs, each once. Its memory can be reused.
type Combination struct {
	// Refs has the row of each series' first part. First and N locate its parts, which are in the order of their runs.
	Refs  []Ref
	Parts []Part

	// Those that Refs has, sorted.
	metrics   []string
	kinds     []kind
	truncated bool
}

// runCursor is at the next series of a run.
type runCursor struct {
	key   // With the ranks among all runs.
	index uint32
	part  Part

	run                    *Run
	metricRanks, kindRanks []uint32 // By the ranks within the run.
}

// load sets the cursor to the series at c.part, and reports whether there is one.
func (c *runCursor) load() bool {
	if int(c.part.At) == len(c.run.Selected) {
		return false
	}
	p := &c.run.Order.places[c.run.Selected[c.part.At]]
	c.key, c.index = key{id: p.id, metric: c.metricRanks[p.metric], kind: c.kindRanks[p.kind]}, p.index
	return true
}

// Combine sets c to the series of runs whose orders have the given identity. It stops after limit series, unless that
// is zero.
func (c *Combination) Combine(runs []Run, identity Identity, limit int) {
	var metrics []string
	var kinds []kind
	var largest, total int
	for _, r := range runs {
		metrics = unite(metrics, r.Order.metrics, strings.Compare)
		kinds = unite(kinds, r.Order.kinds, compareKinds)
		largest = max(largest, len(r.Selected))
		total += len(r.Selected)
	}
	cursors := make([]runCursor, 0, len(runs))
	for i, r := range runs {
		cursor := runCursor{run: &runs[i], part: Part{Run: uint32(i)}}
		cursor.metricRanks, cursor.kindRanks = ranksAmong(metrics, r.Order.metrics), ranksAmong(kinds, r.Order.kinds)
		if cursor.load() {
			cursors = append(cursors, cursor)
		}
	}

	refs, parts := slices.Grow(c.Refs[:0], largest), slices.Grow(c.Parts[:0], total)
	hasMetric, hasKind := make([]bool, len(metrics)), make([]bool, len(kinds))
	for len(cursors) > 0 && (limit == 0 || len(refs) < limit) {
		first := 0 // There are too few runs for a heap.
		for i := 1; i < len(cursors); i++ {
			if compareKeys(&cursors[i].key, &cursors[first].key, identity.IgnoreMetric) < 0 {
				first = i
			}
		}
		next := cursors[first].key
		row := cursors[first].run.FirstRow + cursors[first].index
		ref := Ref{ID: next.id, Row: row, First: int64(len(parts)), hasNode: kinds[next.kind].hasNode}
		for i := first; i < len(cursors); i++ {
			if cursor := &cursors[i]; cursor.key == next {
				parts = append(parts, cursor.part)
				ref.N++
				if cursor.part.At++; !cursor.load() {
					cursors = slices.Delete(cursors, i, i+1)
					i--
				}
			}
		}
		refs = append(refs, ref)
		hasMetric[next.metric], hasKind[next.kind] = true, true
	}
	c.Refs, c.Parts, c.truncated = refs, parts, len(cursors) > 0
	c.metrics, c.kinds = marked(metrics, hasMetric), marked(kinds, hasKind)
}

// unite returns the union of two sorted lists without duplicates, and modifies neither. They are usually equal.
func unite[T comparable](a, b []T, compare func(a, b T) int) []T {
	if len(a) == 0 || slices.Equal(a, b) {
		return b
	}
	both := slices.Concat(a, b)
	slices.SortFunc(both, compare)
	return slices.Compact(both)
}

// ranksAmong returns the index in all of each of some values, which are in the same order.
func ranksAmong[T comparable](all, some []T) []uint32 {
	ranks := make([]uint32, len(some))
	var rank uint32
	for i, value := range some {
		for all[rank] != value {
			rank++
		}
		ranks[i] = rank
	}
	return ranks
}

func marked[T any](all []T, isMarked []bool) (some []T) {
	for i, value := range all {
		if isMarked[i] {
			some = append(some, value)
		}
	}
	return some
}

// describe sets what l says about the labels of the series.
func (c *Combination) describe(l *List) {
	for _, k := range c.kinds {
		l.Replicas = AddHAReplica(l.Replicas, k.haReplica)
	}
	l.Info.Metrics = c.metrics
	l.Info.Labels = labelNames(c.kinds)
	l.Info.Truncated = c.truncated
}
