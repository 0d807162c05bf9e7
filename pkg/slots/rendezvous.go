package slots

import (
	"slices"

	"github.com/cespare/xxhash/v2"
)

// Rendezvous assigns arbitrary keys to members by rendezvous hashing. It holds their distinct names, in any order.
type Rendezvous []string

// Owns reports whether key is assigned to the named member. It is false if there is no such member.
func (r Rendezvous) Owns(key, name string) bool {
	seed := mix(xxhash.Sum64String(key))
	own := mix(xxhash.Sum64String(name) ^ seed)
	scoresHigher := func(other string) bool { return mix(xxhash.Sum64String(other)^seed) > own }
	return slices.Contains(r, name) && !slices.ContainsFunc(r, scoresHigher)
}
