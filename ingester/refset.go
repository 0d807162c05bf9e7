package ingester

// refSet is a set of series references that can be cleared in constant time. It is updated for every series of every
// request, so it uses open addressing, and a generation number per slot instead of zeroing.
type refSet struct {
	slots      []refSlot
	mask       uint64
	generation uint32
}

type refSlot struct {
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
	if size > len(s.slots) || s.generation == 0 {
		s.slots = make([]refSlot, max(size, len(s.slots)))
		s.mask = uint64(len(s.slots) - 1)
		s.generation = 1
	}
}

// slot returns the slot that holds ref, or the free slot where it belongs. TSDB assigns references sequentially, so the
// low bits are a good hash.
func (s *refSet) slot(ref uint64) *refSlot {
	for i := ref & s.mask; ; i = (i + 1) & s.mask {
		slot := &s.slots[i]
		if slot.generation != s.generation || slot.ref == ref {
			return slot
		}
	}
}

func (s *refSet) has(ref uint64) bool { return s.slot(ref).generation == s.generation }

// add inserts ref. The caller must not exceed the capacity passed to reset.
func (s *refSet) add(ref uint64) { *s.slot(ref) = refSlot{ref, s.generation} }
