package ingester

import "math/bits"

// refSet is a set of series references that can be cleared in constant time. It is updated for every series of every
// request, so it uses open addressing, and a generation number per cell instead of zeroing.
type refSet struct {
	list       []uint64 // The members, in the order of their insertion.
	cells      []refCell
	mask       uint64
	generation uint32
}

type refCell struct {
	ref        uint64
	generation uint32
}

// reset empties the set and ensures capacity for n references.
func (s *refSet) reset(n int) {
	size := 64
	for size < 2*n {
		size *= 2
	}
	s.list = s.list[:0]
	s.generation++
	if size > len(s.cells) || s.generation == 0 {
		s.cells = make([]refCell, max(size, len(s.cells)))
		s.mask = uint64(len(s.cells) - 1)
		s.generation = 1
	}
}

// find returns the cell that holds ref, or the free cell where it belongs. TSDB assigns references sequentially, so
// Fibonacci hashing must spread them, or a miss would probe a long run of cells.
func (s *refSet) find(ref uint64) *refCell {
	for i := (ref * 0x9e3779b97f4a7c15) >> bits.LeadingZeros64(s.mask); ; i = (i + 1) & s.mask {
		cell := &s.cells[i]
		if cell.generation != s.generation || cell.ref == ref {
			return cell
		}
	}
}

func (s *refSet) has(ref uint64) bool { return s.find(ref).generation == s.generation }

// add inserts ref. The caller must not exceed the capacity passed to reset.
func (s *refSet) add(ref uint64) {
	if cell := s.find(ref); cell.generation != s.generation {
		*cell = refCell{ref, s.generation}
		s.list = append(s.list, ref)
	}
}
