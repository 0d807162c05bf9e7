// Package slots hashes series into 1,024 slots, and assigns the slots to ingesters. Both mappings are
// pure functions, so all processes agree without coordination.
//
// The hash functions must never change: slot sets are persisted in the bucket, and different versions must agree during
// a rollout.
package slots

import (
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"iter"
	"math/bits"
)

// Count is the fixed number of slots. It is small enough for a Set, at 128 bytes, to fit in gossip metadata.
const Count = 1024

// Slot is a hash partition of the series, and the unit in which they are assigned to ingesters. It is in [0, Count).
type Slot uint16

// Set is a set of slots. The zero value is empty; sets can be compared with ==.
type Set [Count / 64]uint64

// All returns the set of all slots.
func All() Set {
	var s Set
	for i := range s {
		s[i] = ^uint64(0)
	}
	return s
}

// Of returns the set of the given slots.
func Of(slots ...Slot) Set {
	var s Set
	for _, slot := range slots {
		s.Add(slot)
	}
	return s
}

// Add adds slot to the set.
func (s *Set) Add(slot Slot) { s[slot/64] |= 1 << (slot % 64) }

// Has reports whether slot is in the set.
func (s *Set) Has(slot Slot) bool { return s[slot/64]>>(slot%64)&1 == 1 }

// Len returns the number of slots in the set.
func (s *Set) Len() int {
	n := 0
	for _, w := range s {
		n += bits.OnesCount64(w)
	}
	return n
}

// Empty reports whether the set is empty.
func (s Set) Empty() bool { return s == Set{} }

// Overlaps reports whether s and o have a slot in common.
func (s Set) Overlaps(o Set) bool { return !s.Intersection(o).Empty() }

// Union returns the slots that are in either set.
func (s Set) Union(o Set) Set {
	for i := range s {
		s[i] |= o[i]
	}
	return s
}

// Intersection returns the slots that are in both sets.
func (s Set) Intersection(o Set) Set {
	for i := range s {
		s[i] &= o[i]
	}
	return s
}

// Without returns the slots of s that are not in o.
func (s Set) Without(o Set) Set {
	for i := range s {
		s[i] &^= o[i]
	}
	return s
}

// Slots returns the slots of the set in ascending order.
func (s Set) Slots() iter.Seq[Slot] {
	return func(yield func(Slot) bool) {
		for i, w := range s {
			for ; w != 0; w &= w - 1 { // Clears the lowest set bit.
				if !yield(Slot(i*64 + bits.TrailingZeros64(w))) {
					return
				}
			}
		}
	}
}

// MarshalText encodes the set in hexadecimal: bit i of byte j is slot 8j+i.
func (s Set) MarshalText() ([]byte, error) {
	b, err := binary.Append(nil, binary.LittleEndian, s[:])
	return hex.AppendEncode(nil, b), err
}

// UnmarshalText implements encoding.TextUnmarshaler.
func (s *Set) UnmarshalText(text []byte) error {
	b, err := hex.AppendDecode(nil, text)
	if err != nil || len(b) != Count/8 {
		return fmt.Errorf("slot set must be %d hexadecimal digits, got %.40q", Count/4, text)
	}
	_, err = binary.Decode(b, binary.LittleEndian, s[:])
	return err
}
