package replicas

import (
	"cmp"
	"math"
)

// outcome says how the replicas have voted on a sample.
type outcome int

const (
	unanimous outcome = iota
	decided           // One of the conflicting values ranks above all others.
	tied
)

// vote picks among the samples at the timestamp of open[first]. Values conflict for two reasons:
//
//   - An ingester that has missed a sample accepts another value, which the others reject. That value has no quorum.
//   - A sample that has left the ingesters is sent again with another value. All of them accept it, but later.
//
// The value that first had a quorum in the bucket therefore wins. If none has one yet, the value with the most weight
// wins, because an acknowledged value is on a majority of replicas. A tie goes to the value that was stored first.
func (m *mergeIterator) vote(first int) (winner int, result outcome) {
	if len(m.open) == 1 {
		return first, unanimous
	}
	var best support
	for i := range m.open {
		a := &m.open[i]
		if a.t != m.open[first].t {
			continue
		}
		own, isContested := m.supportOf(a)
		if !isContested {
			return i, unanimous
		}
		order := own.compare(best)
		switch {
		case result == unanimous || order < 0: // The first case holds only for the first candidate.
			winner, best, result = i, own, decided
		case order == 0 && !sameValue(a, &m.open[winner]):
			result = tied
			if a.stored.arrival() < m.open[winner].stored.arrival() {
				winner = i
			}
		}
	}
	return winner, result
}

// support is what speaks for a value.
type support struct {
	quorumAt int64 // The arrival of a chunk with which it had a quorum in the bucket, or math.MaxInt64.
	weight   int
}

// compare is negative if s wins.
func (s support) compare(o support) int {
	return cmp.Or(cmp.Compare(s.quorumAt, o.quorumAt), cmp.Compare(o.weight, s.weight))
}

// supportOf returns the support for the current sample of a, and whether another chunk has a different value.
func (m *mergeIterator) supportOf(a *cursor) (s support, isContested bool) {
	weightAtArrival := 0
	for i := range m.open {
		b := &m.open[i]
		switch {
		case b.t != a.t:
		case b != a && !sameValue(a, b):
			isContested = true
		default:
			s.weight += b.weight
			if b.stored.arrival() <= a.stored.arrival() {
				weightAtArrival += b.weight
			}
		}
	}
	s.quorumAt = math.MaxInt64
	if weightAtArrival >= a.stored.Quorum {
		s.quorumAt = a.stored.arrival()
	}
	return s, isContested
}
