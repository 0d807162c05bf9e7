package reader

import (
	"cmp"
	"maps"
	"slices"

	"github.com/varvedb/varve/blocks/encoding"
)

func byID(a, b rowRange) int { return cmp.Or(a.ID.Compare(b.ID), cmp.Compare(a.From, b.From)) }

// metricRows holds the series of one metric, as one list of row ranges per source. Each list is sorted by ID.
type metricRows struct {
	metric string
	lists  [][]rowRange
}

// groupByMetric sets rd.metrics.
func (rd *Reader) groupByMetric() {
	lists, fromStores := map[string][][]rowRange{}, map[string][]rowRange{} // by metric
	for _, s := range rd.sources {
		if len(s.Series) > 0 {
			metric := rd.metric(s.Series[0])
			lists[metric] = append(lists[metric], s.Series)
		}
	}
	rows := make([]rowRange, len(rd.StoreSeries))
	for i, ss := range rd.StoreSeries {
		// Assume the default scrape interval; the number of samples only guides Split.
		n := uint32(min((ss.To-ss.From)/60_000, 1<<12))
		rows[i] = rowRange{ID: rd.storeIDs[i], From: ss.From, Source: ^int32(i), N: n}
	}
	for len(rows) > 0 { // Each Select has returned its series in order, so most metrics have a single run.
		metric, n := rd.metric(rows[0]), 1
		for n < len(rows) && rd.metric(rows[n]) == metric {
			n++
		}
		if fromStores[metric] == nil {
			fromStores[metric] = rows[:n:n]
		} else {
			fromStores[metric] = append(fromStores[metric], rows[:n]...)
		}
		rows = rows[n:]
	}
	for metric, list := range fromStores {
		if !slices.IsSortedFunc(list, byID) {
			slices.SortStableFunc(list, byID)
		}
		lists[metric] = append(lists[metric], list)
	}
	for _, metric := range slices.Sorted(maps.Keys(lists)) {
		rd.metrics = append(rd.metrics, metricRows{metric, lists[metric]})
	}
}

// Size estimates the number of samples or aggregates that the scan reads.
func (rd *Reader) Size() (rows int64) {
	for _, m := range rd.metrics {
		for _, list := range m.lists {
			for i := range list {
				rows += int64(list[i].N)
			}
		}
	}
	return rows
}

// Split returns up to n-1 increasing IDs that divide the series into parts of about equal size.
func (rd *Reader) Split(n int) (bounds []encoding.ID) {
	var longest []rowRange
	for _, m := range rd.metrics {
		for _, list := range m.lists {
			if len(list) > len(longest) {
				longest = list
			}
		}
	}
	for i := 1; i < n && len(longest) > 1; i++ {
		bounds = append(bounds, longest[i*len(longest)/n].ID)
	}
	return slices.Compact(bounds)
}

// IDRange is the range [From, To) of series IDs. A nil bound is unlimited.
type IDRange struct{ From, To *encoding.ID }

func (r IDRange) clip(list []rowRange) []rowRange {
	compare := func(s rowRange, id encoding.ID) int { return s.ID.Compare(id) }
	if r.To != nil {
		end, _ := slices.BinarySearchFunc(list, *r.To, compare)
		list = list[:end]
	}
	if r.From != nil {
		start, _ := slices.BinarySearchFunc(list, *r.From, compare)
		list = list[start:]
	}
	return list
}

// merger iterates over series by metric and then by ID, merging the lists of all sources.
type merger struct {
	metric string
	rows   []rowRange // of the current series, in time order

	ids     IDRange
	pending []metricRows
	lists   [][]rowRange
	heap    []head
}

func (rd *Reader) merge(ids IDRange) *merger { return &merger{ids: ids, pending: rd.metrics} }

func (m *merger) next() bool {
	for len(m.heap) == 0 {
		if len(m.pending) == 0 {
			return false
		}
		m.startMetric()
	}
	for m.rows = m.rows[:0]; ; {
		top := m.heap[0]
		list := m.lists[top.list]
		m.rows, m.lists[top.list] = append(m.rows, list[0]), list[1:]
		if len(list) > 1 {
			m.heap[0] = newHead(list[1:], top.list)
		} else {
			m.heap[0], m.heap = m.heap[len(m.heap)-1], m.heap[:len(m.heap)-1]
		}
		if siftDown(m.heap, 0); len(m.heap) == 0 || m.heap[0].locality != top.locality || m.heap[0].hash != top.hash {
			return true
		}
	}
}

func (m *merger) startMetric() {
	m.metric, m.lists = m.pending[0].metric, m.lists[:0]
	for _, list := range m.pending[0].lists {
		if list = m.ids.clip(list); len(list) > 0 {
			m.heap, m.lists = append(m.heap, newHead(list, len(m.lists))), append(m.lists, list)
		}
	}
	for i := len(m.heap)/2 - 1; i >= 0; i-- {
		siftDown(m.heap, i)
	}
	m.pending = m.pending[1:]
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
