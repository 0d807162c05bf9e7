package pushdown

import (
	"cmp"
	"maps"
	"slices"

	"github.com/varvedb/varve/blocks/encoding"
)

// task is a batch of one metric's series. It has one list of row ranges per source file, sorted by ID as in the file.
type task struct {
	metric string
	lists  [][]rowRange // each is non-empty
	sweep  bool         // sweep the only list instead of assembling series
}

func byID(a, b rowRange) int { return cmp.Or(a.ID.Compare(b.ID), cmp.Compare(a.From, b.From)) }

// tasks partitions the series for parallel evaluation.
func (e *evaluation) tasks(workers int) (tasks []task) {
	lists, fromStores := map[string][][]rowRange{}, map[string][]rowRange{} // by metric
	canSweep := e.canSweep()
	for _, s := range e.sources {
		metric := e.metric(s.Series[0])
		if !canSweep || s.RowType != encoding.AggregateRows || s.Scale == encoding.FloatScale || s.Masked() {
			lists[metric] = append(lists[metric], s.Series)
			continue
		}
		for batch := range slices.Chunk(s.Series, 1<<16) {
			tasks = append(tasks, task{metric, [][]rowRange{batch}, true})
		}
	}
	for i, ss := range e.StoreSeries {
		s := rowRange{ID: ss.ID, From: ss.From, Source: ^int32(i)}
		metric := e.metric(s)
		fromStores[metric] = append(fromStores[metric], s)
	}
	for metric, list := range fromStores {
		slices.SortStableFunc(list, byID)
		lists[metric] = append(lists[metric], list)
	}
	for _, metric := range slices.Sorted(maps.Keys(lists)) {
		all := task{metric: metric, lists: lists[metric]}
		tasks = append(tasks, all.split(all.numShards(workers))...)
	}
	return tasks
}

// numShards returns how many shards to split t into. Several per worker balance the load, but small tasks get few: both
// shards at a split decode the Parquet page (about 16,000 rows) that it falls in, for every column and source.
func (t *task) numShards(workers int) int {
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

// split divides t at series boundaries into at most n shards, with equal shares of the longest list.
func (t *task) split(n int) (shards []task) {
	longest := slices.MaxFunc(t.lists, func(a, b []rowRange) int { return len(a) - len(b) })
	for i := 1; i <= n; i++ {
		shard := task{metric: t.metric}
		for k, list := range t.lists {
			end := len(list)
			if i < n {
				end, _ = slices.BinarySearchFunc(list, longest[i*len(longest)/n], func(a, b rowRange) int {
					return a.ID.Compare(b.ID)
				})
			}
			if t.lists[k] = list[end:]; end > 0 {
				shard.lists = append(shard.lists, list[:end])
			}
		}
		if len(shard.lists) > 0 {
			shards = append(shards, shard)
		}
	}
	return shards
}

// forEachSeries merges the lists and calls f with each series' row ranges in time order.
func (t *task) forEachSeries(f func([]rowRange) error) error {
	heap := make([]head, len(t.lists))
	for i, list := range t.lists {
		heap[i] = newHead(list, i)
	}
	for i := len(heap)/2 - 1; i >= 0; i-- {
		siftDown(heap, i)
	}
	var series []rowRange
	for len(heap) > 0 {
		top := heap[0]
		list := t.lists[top.list]
		series, t.lists[top.list] = append(series, list[0]), list[1:]
		if len(list) > 1 {
			heap[0] = newHead(list[1:], top.list)
		} else {
			heap[0], heap = heap[len(heap)-1], heap[:len(heap)-1]
		}
		if siftDown(heap, 0); len(heap) == 0 || heap[0].locality != top.locality || heap[0].hash != top.hash {
			if err := f(series); err != nil {
				return err
			}
			series = series[:0]
		}
	}
	return nil
}

// head is the sort key of a list's first row range.
type head struct {
	locality, hash uint64 // series ID
	from           int64
	list           int
}

func newHead(list []rowRange, index int) head {
	return head{list[0].ID.Locality, list[0].ID.Hash, list[0].From, index}
}

func (h *head) less(o *head) bool {
	switch {
	case h.locality != o.locality:
		return h.locality < o.locality
	case h.hash != o.hash:
		return h.hash < o.hash
	}
	return h.from < o.from || h.from == o.from && h.list < o.list
}

// siftDown restores the heap order. container/heap's interface calls are too slow for millions of series.
func siftDown(heap []head, i int) {
	for child := 2*i + 1; child < len(heap); i, child = child, 2*child+1 {
		if child+1 < len(heap) && heap[child+1].less(&heap[child]) {
			child++
		}
		if !heap[child].less(&heap[i]) {
			return
		}
		heap[i], heap[child] = heap[child], heap[i]
	}
}
