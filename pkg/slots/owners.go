package slots

import (
	"cmp"
	"slices"

	"github.com/cespare/xxhash/v2"
)

// Member is an ingester that may own slots.
type Member struct {
	Name string // stable identity, independent of the address
	Zone string // failure domain; optional
	Host string // machine that the ingester runs on; if empty, it is assumed to have one to itself
	// Down marks an ingester that is expected to return. Its slots are reserved for it, but it receives no writes.
	Down bool
}

// hostKey identifies the member's machine. Without a Host, it has a dedicated one.
// The byte 0xff is not valid UTF-8, which keeps a member's name apart from the names of hosts.
func (m *Member) hostKey() string { return cmp.Or(m.Host, "\xff"+m.Name) }

// Owners maps each slot to the ingesters that receive its writes.
type Owners struct {
	members []Member        // sorted by name
	bySlot  [Count][]uint16 // see Of
	absent  [Count][]uint16 // see Absent
}

// Assign gives each slot up to rf (the replication factor) owners. It uses rendezvous hashing, so when a member joins
// or leaves, slots move only to or from that member, unless the rules below displace others too.
//
// Owners of a slot never share a host, even if that leaves fewer than rf. A zone has at most ceil(rf/zones) of them,
// except to reach a quorum.
//
// A down member is left out of the owners without a replacement, so a restart moves no slots. If that leaves a slot
// with fewer owners than a quorum (rf/2+1), the next-ranked members fill it up to a quorum. They come from zones with
// room for another owner that is up, or from any zone if there are none.
//
// If several members have the same name, the first is used.
func Assign(members []Member, rf int) *Owners {
	o := &Owners{members: slices.Clone(members)}
	slices.SortStableFunc(o.members, func(a, b Member) int { return cmp.Compare(a.Name, b.Name) })
	o.members = slices.CompactFunc(o.members, func(a, b Member) bool { return a.Name == b.Name })

	zones := map[string]bool{}
	hashes := make([]uint64, len(o.members))
	for i, m := range o.members {
		zones[m.Zone] = true
		hashes[i] = xxhash.Sum64String(m.Name)
	}
	zoneCount := max(1, len(zones))
	perZone := (rf + zoneCount - 1) / zoneCount

	scores := make([]uint64, len(o.members))
	for slot := range Slot(Count) {
		seed := mix(uint64(slot) + 1)
		for i, hash := range hashes {
			scores[i] = mix(hash ^ seed)
		}
		o.assign(slot, scores, rf, perZone)
	}
	return o
}

// Members returns the members sorted by name. The caller must not modify the result.
func (o *Owners) Members() []Member { return o.members }

// Of returns the slot's owners as indices into Members, highest-ranked first. The caller must not modify the result.
func (o *Owners) Of(slot Slot) []uint16 { return o.bySlot[slot] }

// Absent is like Of, but returns the down members that would otherwise own the slot.
func (o *Owners) Absent(slot Slot) []uint16 { return o.absent[slot] }

// Slots returns each member's slots, indexed like Members.
func (o *Owners) Slots() []Set {
	sets := make([]Set, len(o.members))
	for slot, owners := range o.bySlot {
		for _, m := range owners {
			sets[m].Add(Slot(slot))
		}
	}
	return sets
}

// assign picks the owners of a slot, given the members' scores for it and the most owners that a zone may have.
func (o *Owners) assign(slot Slot, scores []uint64, rf, perZone int) {
	inZone := map[string]int{}
	upInZone := map[string]int{}
	onHost := map[string]bool{}
	// pick adds the highest-scoring allowed member on an unused host, and reports whether there was one.
	pick := func(allowed func(*Member) bool) bool {
		best := -1
		for i, score := range scores {
			m := &o.members[i]
			isBetter := best < 0 || score > scores[best]
			if isBetter && allowed(m) && !onHost[m.hostKey()] {
				best = i
			}
		}
		if best < 0 {
			return false
		}
		m := &o.members[best]
		inZone[m.Zone]++
		onHost[m.hostKey()] = true
		if m.Down {
			o.absent[slot] = append(o.absent[slot], uint16(best))
		} else {
			o.bySlot[slot] = append(o.bySlot[slot], uint16(best))
			upInZone[m.Zone]++
		}
		return true
	}

	// Down members are picked like any other, which reserves their place.
	for range rf {
		pick(func(m *Member) bool { return inZone[m.Zone] < perZone })
	}
	missingForQuorum := rf/2 + 1 - len(o.bySlot[slot])
	for range missingForQuorum {
		if !pick(func(m *Member) bool { return !m.Down && upInZone[m.Zone] < perZone }) {
			pick(func(m *Member) bool { return !m.Down })
		}
	}
}

// mix is the splitmix64 finalizer (Steele, Lea and Flood, "Fast Splittable Pseudorandom Number Generators", 2014).
func mix(x uint64) uint64 {
	x += 0x9e3779b97f4a7c15
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}
