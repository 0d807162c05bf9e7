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

// Owners maps each slot (a shard of the series) to the ingesters that receive its writes.
type Owners struct {
	members []Member        // sorted by name
	bySlot  [Count][]uint16 // see Of
	absent  [Count][]uint16 // see Absent
}

// Assign gives each slot up to rf (the replication factor) owners. It uses rendezvous hashing, so when a member joins
// or leaves, slots move only to or from that member.
//
// Owners of a slot never share a host, even if that leaves fewer than rf. A zone has at most ceil(rf/zones) of them.
//
// A down member is left out of the owners without a replacement, so a restart moves no slots. If that leaves a slot
// with fewer owners than a quorum (rf/2+1), the next-ranked members fill it up to a quorum, regardless of zone.
//
// If several members have the same name, the first is used.
func Assign(members []Member, rf int) *Owners {
	o := &Owners{members: slices.Clone(members)}
	slices.SortStableFunc(o.members, func(a, b Member) int { return cmp.Compare(a.Name, b.Name) })
	o.members = slices.CompactFunc(o.members, func(a, b Member) bool { return a.Name == b.Name })
	p := newPicker(o.members, rf)
	for slot := range Slot(Count) {
		o.bySlot[slot], o.absent[slot] = p.pick(slot)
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

// picker holds the state that Assign reuses across slots.
type picker struct {
	rf         int
	perZone    int      // maximum owners of a slot per zone
	nameHashes []uint64 // by member
	down       []bool
	zone       []int // zone ID by member
	host       []int // host ID by member
	scores     []uint64
	inZone     []int  // owners picked, by zone ID
	onHost     []bool // whether an owner was picked, by host ID
}

func newPicker(members []Member, rf int) *picker {
	p := &picker{rf: rf, nameHashes: make([]uint64, len(members)), scores: make([]uint64, len(members))}
	zones, hosts := map[string]int{}, map[string]int{}
	for i, m := range members {
		p.nameHashes[i] = xxhash.Sum64String(m.Name)
		p.zone = append(p.zone, intern(zones, m.Zone))
		p.down = append(p.down, m.Down)
		host := m.Host
		if host == "" {
			host = "\xff" + m.Name // assume a dedicated host
		}
		p.host = append(p.host, intern(hosts, host))
	}
	p.inZone, p.onHost = make([]int, len(zones)), make([]bool, len(hosts))
	p.perZone = (rf + max(1, len(zones)) - 1) / max(1, len(zones))
	return p
}

// intern returns a dense ID for key.
func intern(ids map[string]int, key string) int {
	n, ok := ids[key]
	if !ok {
		n = len(ids)
		ids[key] = n
	}
	return n
}

func (p *picker) pick(slot Slot) (owners, absent []uint16) {
	clear(p.inZone)
	clear(p.onHost)
	seed := mix(uint64(slot) + 1)
	for i, hash := range p.nameHashes {
		p.scores[i] = mix(hash ^ seed)
	}
	for range p.rf {
		best := p.best(func(i int) bool { return p.inZone[p.zone[i]] < p.perZone })
		if best < 0 {
			break
		}
		if p.down[best] {
			absent = append(absent, uint16(best))
		} else {
			owners = append(owners, uint16(best))
		}
		p.inZone[p.zone[best]]++
		p.onHost[p.host[best]] = true
	}
	for len(owners) < p.rf/2+1 {
		best := p.best(func(i int) bool { return !p.down[i] })
		if best < 0 {
			break
		}
		owners = append(owners, uint16(best))
		p.onHost[p.host[best]] = true
	}
	return owners, absent
}

// best returns the highest-scoring allowed member on an unused host, or -1.
func (p *picker) best(allowed func(i int) bool) int {
	best := -1
	for i, score := range p.scores {
		if !p.onHost[p.host[i]] && allowed(i) && (best < 0 || score > p.scores[best]) {
			best = i
		}
	}
	return best
}

// mix is the splitmix64 finalizer (Steele, Lea and Flood, "Fast Splittable Pseudorandom Number Generators", 2014).
func mix(x uint64) uint64 {
	x += 0x9e3779b97f4a7c15
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}
