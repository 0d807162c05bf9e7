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
	metrics    []string // Sorted.
	kinds      []kind   // Sorted.
	labels     []string // The names that the kinds have, sorted.
	kindOf     []uint32 // By index.
	labelBytes int64
}

type place struct {
	key   // Its ranks are indexes into the lists of the Order.
	index uint32
}

// kind is what tells the stored series of one metric and ID apart, and what else a List needs. Few series differ in it.
type kind struct {
	haReplica string
	names     unique.Handle[string] // See identified.names.
	hasNode   bool
}

func compareKinds(a, b kind) int {
	switch {
	case a.haReplica != b.haReplica:
		return strings.Compare(a.haReplica, b.haReplica)
	case a.names != b.names:
		return strings.Compare(a.names.Value(), b.names.Value())
	case a.hasNode == b.hasNode:
		return 0
	case a.hasNode:
		return 1
	}
	return -1
}

// labelNames returns the sorted names of the labels that any of the kinds has.
func labelNames(kinds []kind) (names []string) {
	isListed := map[unique.Handle[string]]bool{}
	for _, k := range kinds {
		if !isListed[k.names] {
			isListed[k.names] = true
			ofKind := strings.Split(k.names.Value(), "\xff") // The last element is empty.
			names = append(names, ofKind[:len(ofKind)-1]...)
		}
	}
	return Union(names)
}

// key identifies a stored series. Its metric and its kind are replaced by their ranks.
type key struct {
	id           encoding.ID
	metric, kind uint32
}

// compareKeys gives the order of a stream.
func compareKeys(a, b *key, ignoreMetric bool) int {
	switch {
	case a.metric != b.metric && (!ignoreMetric || a.id == b.id):
		return cmp.Compare(a.metric, b.metric)
	case a.id != b.id:
		return a.id.Compare(b.id)
	}
	return cmp.Compare(a.kind, b.kind)
}

// numbering numbers distinct values as they come.
type numbering[T comparable] struct {
	values  []T
	numbers map[T]uint32
	last    [2]uint32 // Series usually come in runs, or in those of an HA pair, which saves the lookup.
}

func (n *numbering[T]) of(value T) uint32 {
	for _, number := range n.last {
		if len(n.values) > 0 && n.values[number] == value {
			return number
		}
	}
	number, isKnown := n.numbers[value]
	if !isKnown {
		if n.numbers == nil {
			n.numbers = map[T]uint32{}
		}
		number = uint32(len(n.values))
		n.numbers[value] = number
		n.values = append(n.values, value)
	}
	n.last = [2]uint32{number, n.last[0]}
	return number
}

// sorted returns the values in order, and the index in that list for each number.
func (n *numbering[T]) sorted(compare func(a, b T) int) (values []T, ranks []uint32) {
	values, ranks = slices.Clone(n.values), make([]uint32, len(n.values))
	slices.SortFunc(values, compare)
	for rank, value := range values {
		ranks[n.numbers[value]] = uint32(rank)
	}
	return values, ranks
}

// Order sorts the series with the indexes from 0 to n-1.
func (i *Identifier) Order(n int, name func(index int) Name) *Order {
	o := &Order{places: make([]place, n), kindOf: make([]uint32, n)}
	var metrics numbering[string]
	var kinds numbering[kind]
	for index := range n {
		name := name(index)
		known := i.identify(name)
		k := kind{haReplica: known.haReplica, names: known.names, hasNode: known.hasNode}
		o.places[index] = place{key{id: known.id, metric: metrics.of(name.Metric), kind: kinds.of(k)}, uint32(index)}
		o.labelBytes += int64(name.Set.Key().Len())
	}

	var metricRanks, kindRanks []uint32
	o.metrics, metricRanks = metrics.sorted(strings.Compare)
	o.kinds, kindRanks = kinds.sorted(compareKinds)
	o.labels = labelNames(o.kinds)
	for index := range o.places {
		p := &o.places[index]
		p.metric, p.kind = metricRanks[p.metric], kindRanks[p.kind]
		o.kindOf[index] = p.kind
	}
	ignoreMetric := i.identity.IgnoreMetric
	slices.SortFunc(o.places, func(a, b place) int { return compareKeys(&a.key, &b.key, ignoreMetric) })
	return o
}

// Len returns the number of series.
func (o *Order) Len() int { return len(o.places) }

// Metrics returns the sorted metric names of the series. The caller must not modify them.
func (o *Order) Metrics() []string { return o.metrics }

// HasLabel reports whether any series has a label other than the metric name.
func (o *Order) HasLabel(name string) bool {
	_, ok := slices.BinarySearch(o.labels, name)
	return ok
}

// LabelBytes returns the total SetKey.Len of the series.
func (o *Order) LabelBytes() int64 { return o.labelBytes }

// MemorySize returns the approximate size of o in bytes.
func (o *Order) MemorySize() int64 {
	const bytesOfKindOf, bytesOfName = 4, 64
	names := len(o.metrics) + len(o.kinds) + len(o.labels)
	return int64(len(o.places)*int(unsafe.Sizeof(place{})+bytesOfKindOf) + names*bytesOfName)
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
