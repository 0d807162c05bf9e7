package slots

import (
	"slices"

	"github.com/cespare/xxhash/v2"
)

// Rendezvous assigns arbitrary keys to members by rendezvous hashing. It is immutable, and the zero value has no
// members.
type Rendezvous struct {
	names  []string // sorted
	hashes []uint64
}

// NewRendezvous returns a Rendezvous over names, ignoring order and duplicates.
func NewRendezvous(names ...string) Rendezvous {
	r := Rendezvous{names: slices.Clone(names)}
	slices.Sort(r.names)
	r.names = slices.Compact(r.names)
	for _, name := range r.names {
		r.hashes = append(r.hashes, xxhash.Sum64String(name))
	}
	return r
}

// Owner returns the member that owns key, or "" if there are no members.
func (r Rendezvous) Owner(key string) string {
	best, bestScore := "", uint64(0)
	seed := mix(xxhash.Sum64String(key))
	for i, hash := range r.hashes {
		if score := mix(hash ^ seed); best == "" || score > bestScore {
			best, bestScore = r.names[i], score
		}
	}
	return best
}

// Rank returns how many of the n members precede one for key, or -1 if it is not a member. The owner has rank 0.
func (r Rendezvous) Rank(key, name string) (rank, n int) {
	own, ok := slices.BinarySearch(r.names, name)
	if !ok {
		return -1, len(r.names)
	}
	seed := mix(xxhash.Sum64String(key))
	for _, hash := range r.hashes {
		if mix(hash^seed) > mix(r.hashes[own]^seed) {
			rank++
		}
	}
	return rank, len(r.names)
}
