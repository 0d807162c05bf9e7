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

	kinds     []kind // Those that Refs has, sorted.
	truncated bool
}

// runCursor is at the next series of a run.
type runCursor struct {
	key
	place *place
	part  Part
	run   *Run
	ranks []rank // By the run's own number of a kind.
}

// load sets the cursor to the series at c.part, and reports whether there is one.
func (c *runCursor) load() bool {
	if int(c.part.At) == len(c.run.Selected) {
		return false
	}
	c.place = &c.run.Order.places[c.run.Selected[c.part.At]]
	c.key = key{c.place.id, c.ranks[c.place.kind]}
	return true
}

// Combine sets c to the series of runs whose orders have the given identity. It stops after limit series, unless that
// is zero.
func (c *Combination) Combine(runs []Run, identity Identity, limit int) {
	var kinds []kind
	var largest, total int
	for _, r := range runs {
		kinds = append(kinds, r.Order.kinds...)
		largest = max(largest, len(r.Selected))
		total += len(r.Selected)
	}
	slices.SortFunc(kinds, compareKinds)
	kinds = slices.CompactFunc(kinds, func(a, b kind) bool { return compareKinds(a, b) == 0 })

	cursors := make([]runCursor, 0, len(runs))
	for i := range runs {
		cursor := runCursor{run: &runs[i], part: Part{Run: uint32(i)}}
		if cursor.ranks = rankKinds(runs[i].Order.kinds, kinds, identity); cursor.load() {
			cursors = append(cursors, cursor)
		}
	}

	refs, parts := slices.Grow(c.Refs[:0], largest), slices.Grow(c.Parts[:0], total)
	isUsed := make([]bool, len(kinds))
	for len(cursors) > 0 && (limit == 0 || len(refs) < limit) {
		first := 0 // There are too few runs for a heap.
		for i := 1; i < len(cursors); i++ {
			if compareKeys(cursors[i].key, cursors[first].key) < 0 {
				first = i
			}
		}
		next := cursors[first].key
		row := cursors[first].run.FirstRow + cursors[first].place.index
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
		isUsed[next.kind] = true
	}

	*c = Combination{Refs: refs, Parts: parts, truncated: len(cursors) > 0}
	for i, k := range kinds {
		if isUsed[i] {
			c.kinds = append(c.kinds, k)
		}
	}
}

// describe sets what l says about the labels of the series.
func (c *Combination) describe(l *List) {
	nameLists := map[string]bool{}
	for _, k := range c.kinds {
		l.Info.Metrics = append(l.Info.Metrics, k.metric)
		l.Replicas = AddHAReplica(l.Replicas, k.haReplica)
		if list := k.names.Value(); !nameLists[list] {
			nameLists[list] = true
			names := strings.Split(list, "\xff") // The last element is empty.
			l.Info.Labels = append(l.Info.Labels, names[:len(names)-1]...)
		}
	}
	l.Info.Metrics = slices.Compact(l.Info.Metrics)
	l.Info.Labels = Union(l.Info.Labels)
	l.Info.Truncated = c.truncated
}
