package leaves

import (
	"cmp"
	"maps"
	"slices"

	columns "github.com/varvedb/varve/blocks/encoding"
)

// task are some series of a metric: for each source its stretches, by ID. That is the order in which they lie there.
type task struct {
	metric string
	lists  [][]stretch // none is empty
	swept  bool        // there is one list, whose series need not be put together
}

func byID(a, b stretch) int { return cmp.Or(a.ID.Compare(b.ID), cmp.Compare(a.From, b.From)) }

// tasks shares the series among workers.
func (e *evaluation) tasks(workers int) (tasks []task) {
	lists, live := map[string][][]stretch{}, map[string][]stretch{} // by metric
	sweeps := e.sweeps()
	for _, s := range e.sources {
		metric := e.metric(s.Found[0])
		if !sweeps || s.Rows != columns.Windows || s.Scale == columns.Floats || s.Erased() {
			lists[metric] = append(lists[metric], s.Found)
			continue
		}
		for some := range slices.Chunk(s.Found, 1<<16) {
			tasks = append(tasks, task{metric, [][]stretch{some}, true})
		}
	}
	for i, of := range e.Live {
		s := stretch{ID: of.ID, From: of.From, Source: ^int32(i)}
		metric := e.metric(s)
		live[metric] = append(live[metric], s)
	}
	for metric, list := range live {
		slices.SortStableFunc(list, byID)
		lists[metric] = append(lists[metric], list)
	}
	for _, metric := range slices.Sorted(maps.Keys(lists)) {
		all := task{metric: metric, lists: lists[metric]}
		tasks = append(tasks, all.cut(all.parts(workers))...)
	}
	return tasks
}

// parts returns into how many parts the work of so many workers is cut: some for each, so that all end at about the
// same time, but few where there is little. At each cut both sides decode the same page of each column of each source.
// Pages have some 16,000 rows.
func (t *task) parts(workers int) int {
	rows := int64(0)
	for _, list := range t.lists {
		for i := range list {
			rows += int64(list[i].N)
		}
	}
	pages := int(rows / int64(len(t.lists)) >> 14)
	if pages < 4 {
		return 1
	}
	return min(max(workers, pages/16), 8*workers)
}

// cut cuts a task into at most n parts with whole series. They have equally many series of the longest list.
func (t *task) cut(n int) (parts []task) {
	longest := slices.MaxFunc(t.lists, func(a, b []stretch) int { return len(a) - len(b) })
	for i := 1; i <= n; i++ {
		part := task{metric: t.metric}
		for k, list := range t.lists {
			end := len(list)
			if i < n {
				end, _ = slices.BinarySearchFunc(list, longest[i*len(longest)/n], func(a, b stretch) int {
					return a.ID.Compare(b.ID)
				})
			}
			if t.lists[k] = list[end:]; end > 0 {
				part.lists = append(part.lists, list[:end])
			}
		}
		if len(part.lists) > 0 {
			parts = append(parts, part)
		}
	}
	return parts
}

// each calls f with the stretches of each series, by time. It merges the lists by a heap of their first stretches.
func (t *task) each(f func([]stretch) error) error {
	heap := make([]head, len(t.lists))
	for i, list := range t.lists {
		heap[i] = headOf(list, i)
	}
	for i := len(heap)/2 - 1; i >= 0; i-- {
		sink(heap, i)
	}
	var series []stretch
	for len(heap) > 0 {
		least := heap[0]
		list := t.lists[least.list]
		series, t.lists[least.list] = append(series, list[0]), list[1:]
		if len(list) > 1 {
			heap[0] = headOf(list[1:], least.list)
		} else {
			heap[0], heap = heap[len(heap)-1], heap[:len(heap)-1]
		}
		if sink(heap, 0); len(heap) == 0 || heap[0].place != least.place || heap[0].all != least.all {
			if err := f(series); err != nil {
				return err
			}
			series = series[:0]
		}
	}
	return nil
}

// head has that by which the first stretch of a list is sorted.
type head struct {
	place, all uint64 // its ID
	from       int64
	list       int
}

func headOf(list []stretch, number int) head {
	return head{list[0].ID.Place, list[0].ID.All, list[0].From, number}
}

func (h *head) before(o *head) bool {
	switch {
	case h.place != o.place:
		return h.place < o.place
	case h.all != o.all:
		return h.all < o.all
	}
	return h.from < o.from || h.from == o.from && h.list < o.list
}

// sink moves an entry down to its place. container/heap would call through an interface, for millions of series.
func sink(heap []head, i int) {
	for child := 2*i + 1; child < len(heap); i, child = child, 2*child+1 {
		if child+1 < len(heap) && heap[child+1].before(&heap[child]) {
			child++
		}
		if !heap[child].before(&heap[i]) {
			return
		}
		heap[i], heap[child] = heap[child], heap[i]
	}
}
