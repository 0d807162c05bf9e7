package source

import (
	"hash/maphash"
	"slices"
)

// Keyed is a value that holds a label set. Key must always return equal results.
type Keyed interface{ Key() SetKey }

// SetTable finds values by their label sets. Unlike a map[SetKey]V, it stores no keys, so it takes less than half of
// the memory, and a value is free to move its labels. It is not safe for concurrent use, except by readers.
type SetTable[V Keyed] struct {
	hash func(SetKey) uint64
	// Each value is in one of these maps, by the hash of its key. Lookups compare the keys, so collisions are harmless.
	primary  map[uint64]V
	overflow map[uint64][]V // The values that found their place in primary taken.
}

// NewSetTable returns an empty table.
func NewSetTable[V Keyed]() *SetTable[V] {
	seed := maphash.MakeSeed() // Random, so that clients cannot craft colliding label sets.
	return &SetTable[V]{
		hash:     func(key SetKey) uint64 { return maphash.Comparable(seed, key) },
		primary:  map[uint64]V{},
		overflow: map[uint64][]V{},
	}
}

// Get returns the value with the given key, or the zero value.
func (t *SetTable[V]) Get(key SetKey) V {
	h := t.hash(key)
	if v, ok := t.primary[h]; ok && v.Key() == key {
		return v
	}
	for _, v := range t.overflow[h] {
		if v.Key() == key {
			return v
		}
	}
	var none V
	return none
}

// Add adds a value whose key the table lacks.
func (t *SetTable[V]) Add(v V) {
	h := t.hash(v.Key())
	if _, taken := t.primary[h]; taken {
		t.overflow[h] = append(t.overflow[h], v)
		return
	}
	t.primary[h] = v
}

// Delete removes the value with the given key, if there is one.
func (t *SetTable[V]) Delete(key SetKey) {
	h := t.hash(key)
	if v, ok := t.primary[h]; ok && v.Key() == key {
		delete(t.primary, h)
		return
	}
	t.overflow[h] = slices.DeleteFunc(t.overflow[h], func(v V) bool { return v.Key() == key })
	if len(t.overflow[h]) == 0 {
		delete(t.overflow, h)
	}
}
