package mapped

import (
	"hash/maphash"
	"iter"
)

// Map is a hash table in a Space. Neither keys nor values may hold pointers. A nil Map is empty.
type Map[K comparable, V any] struct {
	space *Space
	seed  maphash.Seed
	// A key is in the first slot from its hash on that no other key has taken. The length is a power of two.
	slots []slot[K, V]
	used  int
}

type slot[K comparable, V any] struct {
	key   K
	value V
	used  bool
}

// NewMap returns an empty Map.
func NewMap[K comparable, V any](s *Space) *Map[K, V] {
	return &Map[K, V]{space: s, seed: maphash.MakeSeed(), slots: make([]slot[K, V], 8)}
}

// Len returns the number of keys.
func (m *Map[K, V]) Len() int {
	if m == nil {
		return 0
	}
	return m.used
}

// Get returns the value of a key, and whether it has one.
func (m *Map[K, V]) Get(key K) (value V, ok bool) {
	if m == nil {
		return value, false
	}
	s := m.find(key)
	return s.value, s.used
}

// Set sets the value of a key.
func (m *Map[K, V]) Set(key K, value V) {
	s := m.find(key)
	if !s.used {
		m.used++
	}
	*s = slot[K, V]{key: key, value: value, used: true}
	const maxUsedPercent = 80
	if 100*m.used > maxUsedPercent*len(m.slots) {
		m.grow()
	}
}

// find returns the slot of a key, or the free one that it would take.
func (m *Map[K, V]) find(key K) *slot[K, V] {
	for i := maphash.Comparable(m.seed, key); ; i++ {
		if s := &m.slots[i&uint64(len(m.slots)-1)]; !s.used || s.key == key {
			return s
		}
	}
}

func (m *Map[K, V]) grow() {
	old := m.slots
	m.slots = Make[slot[K, V]](m.space, 2*len(old))
	for _, s := range old {
		if s.used {
			*m.find(s.key) = s
		}
	}
	Free(m.space, old)
}

// Keys yields the keys in no particular order.
func (m *Map[K, V]) Keys() iter.Seq[K] {
	return func(yield func(K) bool) {
		for _, s := range m.slots {
			if s.used && !yield(s.key) {
				return
			}
		}
	}
}

// Clear removes all keys, and the file.
func (m *Map[K, V]) Clear() {
	Free(m.space, m.slots)
	*m = *NewMap[K, V](m.space)
}

// Text stands for a string as the key of a Map. It is a hash of 128 bits, so a collision is far less likely than a
// fault of the hardware.
type Text [2]uint64

var textSeeds = [2]maphash.Seed{maphash.MakeSeed(), maphash.MakeSeed()}

// TextKey returns the key for a string.
func TextKey(s string) Text {
	return Text{maphash.String(textSeeds[0], s), maphash.String(textSeeds[1], s)}
}
