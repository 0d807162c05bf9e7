package source

import (
	"cmp"
	"iter"
	"slices"
	"strings"
	"unique"
	"unsafe"

	"github.com/varvedb/varve/blocks/encoding"
)

// Order says in which order a stream has some series, and holds what else a List needs to know of their labels. A store
// can keep it for later requests with the same Identity. It is immutable, and refers to series only by their index, so
// it neither keeps them alive nor gives the garbage collector work.
type Order struct {
	places     []place  // Sorted by compareKeys.
	kinds      []kind   // Sorted.
	kindOf     []uint32 // By index.
	labelBytes int64
}

type place struct {
	id          encoding.ID
	index, kind uint32
}

// kind is what tells stored series with one ID apart. Few series differ in it.
type kind struct {
	metric, haReplica string
	names             unique.Handle[string] // See identified.names.
	hasNode           bool
}

func compareKinds(a, b kind) int {
	if order := cmp.Or(strings.Compare(a.metric, b.metric), strings.Compare(a.haReplica, b.haReplica)); order != 0 {
		return order
	}
	return strings.Compare(a.names.Value(), b.names.Value())
}

// key is the position of a stored series in a stream. Strings are replaced by their rank.
type key struct {
	id encoding.ID
	rank
}

// rank stands for a kind among others. Its metric is 0 if the Identity ignores metrics.
type rank struct{ metric, kind uint32 }

func compareKeys(a, b key) int {
	switch {
	case a.metric != b.metric:
		return cmp.Compare(a.metric, b.metric)
	case a.id != b.id:
		return a.id.Compare(b.id)
	}
	return cmp.Compare(a.kind, b.kind)
}

// rankKinds returns the rank of each of the kinds among all, which must be sorted, distinct, and include them.
func rankKinds(kinds, all []kind, identity Identity) []rank {
	ranks := make([]rank, len(kinds))
	for i, k := range kinds {
		at, _ := slices.BinarySearchFunc(all, k, compareKinds)
		ranks[i].kind = uint32(at)
		if !identity.IgnoreMetric {
			at, _ = slices.BinarySearchFunc(all, k, func(a, b kind) int { return strings.Compare(a.metric, b.metric) })
			ranks[i].metric = uint32(at)
		}
	}
	return ranks
}

// Order sorts the series with the indexes from 0 to n-1.
func (i *Identifier) Order(n int, name func(index int) Name) *Order {
	o := &Order{places: make([]place, n), kindOf: make([]uint32, n)}
	var kinds []kind
	numbers := map[kind]uint32{}
	var number uint32 // Consecutive series are usually of one kind, which saves the lookup.
	for index := range n {
		name := name(index)
		known := i.identify(name)
		k := kind{metric: name.Metric, haReplica: known.haReplica, names: known.names, hasNode: known.hasNode}
		if index == 0 || k != kinds[number] {
			var isKnown bool
			if number, isKnown = numbers[k]; !isKnown {
				number = uint32(len(kinds))
				numbers[k] = number
				kinds = append(kinds, k)
			}
		}
		o.places[index] = place{id: known.id, index: uint32(index), kind: number}
		o.labelBytes += int64(name.Set.Key().Len())
	}

	o.kinds = slices.SortedFunc(slices.Values(kinds), compareKinds)
	ranks := rankKinds(kinds, o.kinds, i.identity)
	slices.SortFunc(o.places, func(a, b place) int {
		return compareKeys(key{a.id, ranks[a.kind]}, key{b.id, ranks[b.kind]})
	})
	for at := range o.places {
		p := &o.places[at]
		p.kind = ranks[p.kind].kind
		o.kindOf[p.index] = p.kind
	}
	return o
}

// Len returns the number of series.
func (o *Order) Len() int { return len(o.places) }

// LabelBytes returns the total SetKey.Len of the series.
func (o *Order) LabelBytes() int64 { return o.labelBytes }

// MemorySize returns the approximate size of o in bytes.
func (o *Order) MemorySize() int64 {
	return int64(len(o.places)*int(unsafe.Sizeof(place{})+4) + len(o.kinds)*int(unsafe.Sizeof(kind{})))
}

// IndexAt returns the index of the series at a position in the order.
func (o *Order) IndexAt(position uint32) uint32 { return o.places[position].index }

// HAReplica is Table.HAReplica for the series with an index.
func (o *Order) HAReplica(index uint32) string { return o.kinds[o.kindOf[index]].haReplica }

// InShards yields the position and the index of each series that the request's shards do not rule out.
func (o *Order) InShards(req *Request) iter.Seq2[uint32, uint32] {
	keys := req.ShardKeys()
	return func(yield func(position, index uint32) bool) {
		for position, p := range o.places {
			isWanted := keys&(1<<p.id.ShardKey()) != 0 && req.Shard.Contains(p.id)
			if isWanted && !yield(uint32(position), p.index) {
				return
			}
		}
	}
}
