package quorum

import (
	"cmp"
	"encoding/binary"

	"github.com/cespare/xxhash/v2"
)

// preference decides which ingesters a read would rather use. It affects only its cost.
type preference struct {
	zone  string // The querier's own, which may be empty. Traffic within a zone is usually free.
	since int64  // An ingester that has started after this time (Unix ms) probably lacks some of the samples.
	seed  uint64 // Picks among equally good ingesters.
}

// compare returns a function that orders indexes into v.Members, with the preferred one first. It keeps the ingesters
// of a zone together. They usually share no slots, so a read can do without all of them at once.
func (p preference) compare(v *View) func(a, b int) int {
	lastStart := map[string]int64{} // By zone.
	for _, m := range v.Members {
		lastStart[m.Zone] = max(lastStart[m.Zone], m.Started, p.since)
	}
	distance := func(m *Member) int {
		if m.Zone == p.zone {
			return 0
		}
		return 1
	}
	return func(i, j int) int {
		a, b := &v.Members[i], &v.Members[j]
		return cmp.Or(
			cmp.Compare(distance(a), distance(b)),
			cmp.Compare(lastStart[a.Zone], lastStart[b.Zone]),
			cmp.Compare(p.hash(a.Zone), p.hash(b.Zone)),
			cmp.Compare(max(a.Started, p.since), max(b.Started, p.since)),
			cmp.Compare(p.hash(a.Name), p.hash(b.Name)),
		)
	}
}

func (p preference) hash(name string) uint64 {
	buf := make([]byte, 0, 64) // Most names need no allocation.
	buf = append(buf, name...)
	buf = binary.LittleEndian.AppendUint64(buf, p.seed)
	return xxhash.Sum64(buf)
}
