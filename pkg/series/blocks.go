package series

import "github.com/oklog/ulid/v2"

// BlockSet is a set of block IDs.
type BlockSet map[ulid.ULID]struct{}

// Has reports whether id is in the set.
func (s BlockSet) Has(id ulid.ULID) bool {
	_, ok := s[id]
	return ok
}
