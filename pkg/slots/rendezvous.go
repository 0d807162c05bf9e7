package slots

import (
	"slices"

	"github.com/cespare/xxhash/v2"
)

// Rendezvous assigns arbitrary keys to members by rendezvous hashing. It holds their distinct names, in any order.
type Rendezvous []string

// Rank returns how many of the n members precede the named one for key, or -1 if there is no such member. The owner of
// key has rank 0.
func (r Rendezvous) Rank(key, name string) (rank, n int) {
	if !slices.Contains(r, name) {
		return -1, len(r)
	}
	seed := mix(xxhash.Sum64String(key))
	own := mix(xxhash.Sum64String(name) ^ seed)
	for _, other := range r {
		if mix(xxhash.Sum64String(other)^seed) > own {
			rank++
		}
	}
	return rank, len(r)
}
