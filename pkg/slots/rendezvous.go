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
	n := Rendezvous{names: slices.Clone(names)}
	slices.Sort(n.names)
	n.names = slices.Compact(n.names)
	for _, name := range n.names {
		n.hashes = append(n.hashes, xxhash.Sum64String(name))
	}
	return n
}

// Owner returns the member that owns key, or "" if there are no members.
func (n Rendezvous) Owner(key string) string {
	best, bestScore := "", uint64(0)
	seed := mix(xxhash.Sum64String(key))
	for i, hash := range n.hashes {
		if score := mix(hash ^ seed); best == "" || score > bestScore {
			best, bestScore = n.names[i], score
		}
	}
	return best
}
