package ingester

// refSet is a set of series references that can be cleared in constant time. It is updated for every series of every
// request, so it uses open addressing, and a generation number per cell instead of zeroing.
type refSet struct {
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
	s.generation++
	if size > len(s.cells) || s.generation == 0 {
		s.cells = make([]refCell, max(size, len(s.cells)))
		s.mask = uint64(len(s.cells) - 1)
		s.generation = 1
	}
}

// find returns the cell that holds ref, or the free cell where it belongs. TSDB assigns references sequentially, so the
// low bits are a good hash.
func (s *refSet) find(ref uint64) *refCell {
	for i := ref & s.mask; ; i = (i + 1) & s.mask {
		cell := &s.cells[i]
		if cell.generation != s.generation || cell.ref == ref {
			return cell
		}
	}
}

func (s *refSet) has(ref uint64) bool { return s.find(ref).generation == s.generation }

// add inserts ref. The caller must not exceed the capacity passed to reset.
func (s *refSet) add(ref uint64) { *s.find(ref) = refCell{ref, s.generation} }
