package exec

import (
	"cmp"
	"unsafe"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"

	"github.com/varvedb/varve/querier/stream"
)

// contender is a series that has been among the first k at some step.
// Its rank is not its place in the top k, but its place in the order that sort or "or" has given to the input. If the
// input is unordered, all ranks are 0, as is stream.Schema.MaxRank.
type contender struct {
	labels stream.Labels
	rank   int
	list   []labels.Label // built on the first tie
	points []stream.Point // filled in at the end
}

func (c *contender) sorted() []labels.Label {
	if len(c.list) == 0 {
		c.list = c.labels.List(c.list)
	}
	return c.list
}

// entry is a series' value at one step.
type entry struct {
	v float64
	*contender
}

// ranking orders entries for topk, bottomk or limitk.
type ranking struct {
	sign float64 // 1 if large values come first, -1 if small ones do, and 0 if values do not matter
}

func newRanking(op parser.ItemType) ranking {
	switch op {
	case parser.TOPK:
		return ranking{sign: 1}
	case parser.BOTTOMK:
		return ranking{sign: -1}
	}
	return ranking{sign: 0}
}

// rejects reports whether its value alone keeps an entry out of a heap; see offer.
func (r ranking) rejects(heap []entry, k int, v float64) bool {
	return len(heap) >= k && (k < 1 || r.sign*v < r.sign*heap[0].v)
}

// compare is negative if a ranks before b. NaN ranks last. Ties go to the earlier series of the input, as they
// mostly do in Prometheus. That makes the result independent of the order in which series are read.
func (r ranking) compare(a, b entry) int {
	if r.sign != 0 {
		if order := cmp.Compare(r.sign*b.v, r.sign*a.v); order != 0 {
			return order
		}
	}
	if a.rank != b.rank {
		return a.rank - b.rank
	}
	return stream.Compare(a.sorted(), b.sorted())
}

// offer adds e to a heap of the first k entries, which has the last of them at its root, and reports if e is in it.
func (r ranking) offer(heap *[]entry, k int, e entry) bool {
	h := *heap
	if len(h) < k {
		// There is room. Append e, and sift it up.
		h = append(h, e)
		for i := len(h) - 1; i > 0; {
			parent := (i - 1) / 2
			if r.compare(h[i], h[parent]) <= 0 {
				break
			}
			h[i], h[parent] = h[parent], h[i]
			i = parent
		}
		*heap = h
		return true
	}
	if r.rejects(h, k, e.v) || r.compare(e, h[0]) >= 0 {
		return false
	}

	// e displaces the root. Sift it down.
	i := 0
	for child := 1; child < len(h); child = 2*i + 1 {
		if child+1 < len(h) && r.compare(h[child+1], h[child]) > 0 {
			child++
		}
		if r.compare(h[child], e) <= 0 {
			break
		}
		h[i] = h[child]
		i = child
	}
	h[i] = e
	return true
}

// leaders holds a group's first k entries at each step.
type leaders struct {
	window[[]entry]
	spare *contender // has not entered any heap, so the next series can reuse it
}

// entryBytes is charged for each entry. It includes a share of a contender, most of which have many entries.
const entryBytes = 4 * int(unsafe.Sizeof(entry{}))

// topK evaluates topk, bottomk and limitk. It holds k entries per group and step, however many series there are.
func (n *node) topK(in stream.Stream, by grouping, param scalar, op parser.ItemType) (value, error) {
	r := newRanking(op)
	// For an ordered input, Prometheus' choice among ties is repeatable, but only its own heap reproduces it. The engine
	// needs no more than the first k series of each rank for that.
	by.perRank = n.isInstant() && in.MaxRank > 0
	out, err := n.firstK(in, by, param, r)
	if err != nil || !by.perRank {
		return value{Stream: out}, err
	}
	// Let Prometheus' engine choose among the remaining series.
	return n.fallback([]value{{scalar: param}, {Stream: out}}, notAFallback)
}

// firstK returns the first k series of each group at each step. They keep their ranks, if they have any.
func (n *node) firstK(in stream.Stream, by grouping, param scalar, r ranking) (stream.Stream, error) {
	steps := n.Steps.Len()
	add := func(l *leaders, s *stream.Series, m *meter) {
		// Grow the window, which has a heap for each step from l.first on, to the steps of s.
		l.cover(s.Points, steps, m)
		// Most series enter no heap, so one contender is reused until it does.
		if l.spare == nil {
			l.spare = &contender{}
		}
		c := l.spare
		c.labels = s.Labels
		c.rank = s.Rank
		c.list = c.list[:0]
		bytesBefore := m.bytes
		for _, p := range s.Points {
			heap := l.at(p.Step)
			before := len(*heap)
			if r.offer(heap, int(param.at(p.Step)), entry{v: p.V, contender: c}) {
				l.spare = nil
				m.bytes += entryBytes * (len(*heap) - before)
			}
		}
		if m.bytes > bytesBefore { // Otherwise c has replaced another contender.
			m.bytes += int(unsafe.Sizeof(*c)) + labelBytes*cap(c.list) + c.labels.EditBytes()
		}
	}
	// groupBy may build a group in several goroutines, and combines their heaps with merge.
	merge := func(dst, src *leaders) {
		dst.extend(src.first, src.first+len(src.cells))
		for i, heap := range src.cells {
			step := src.first + i
			for _, e := range heap {
				r.offer(dst.at(step), int(param.at(step)), e)
			}
		}
	}
	groups, err := groupBy(n, in, by, add, merge)
	if err != nil {
		return stream.Stream{}, err
	}
	return n.winners(sortedGroups(groups), in.Schema, r), nil
}

// winners turns the heaps of each step into the points of each series. For an unordered input, an instant query returns
// the groups in order of their labels, and the series of each group in order of the ranking.
func (n *node) winners(list []*group[leaders], in stream.Schema, r ranking) stream.Stream {
	setsOrder := n.isInstant() && in.MaxRank == 0
	if setsOrder {
		sortFunc(n, list, func(a, b *group[leaders]) int { return stream.Compare(a.labels.List(nil), b.labels.List(nil)) })
	}
	var winners []*contender
	for _, g := range list {
		for i, heap := range g.state.cells {
			if setsOrder {
				sortFunc(n, heap, r.compare)
			}
			for _, e := range heap {
				if len(e.points) == 0 {
					winners = append(winners, e.contender)
				}
				// e is a copy, but points belongs to the contender, which all entries of a series share.
				e.points = append(e.points, stream.Point{Step: g.state.first + i, V: e.v})
			}
		}
	}

	schema := stream.Schema{Has: in.Has, MixedMetadata: in.MixedMetadata, Fragmented: in.Fragmented, MaxRank: in.MaxRank}
	if setsOrder {
		for i, w := range winners {
			w.rank = i
			schema.MaxRank = i
		}
	}
	fill := func(i int, out *stream.Series) {
		out.Labels = winners[i].labels
		out.Rank = winners[i].rank
		out.Points = append(out.Points, winners[i].points...)
	}
	return generated(schema, len(winners), fill, n.releaser())
}
