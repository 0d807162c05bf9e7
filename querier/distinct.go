package querier

import (
	"math"
	"slices"

	"github.com/varvedb/varve/pkg/budget"
)

// maxDistinctBytes is the most memory that countDistinct takes. It is enough for one pass over a million hashes.
const maxDistinctBytes = 16 << 20

const (
	hashBytes = 8
	minHashes = 1 << 10 // These need no reservation, so that each pass makes progress.
)

// countDistinct returns the number of distinct hashes that visit passes to add. If they do not fit into a share of the
// memory, it calls visit again for each further range of hashes.
func countDistinct(memory *budget.Budget, visit func(add func(hash uint64)) error) (n int, _ error) {
	r := hashRange{memory: memory, capacity: minHashes}
	defer func() { memory.Release(hashBytes * int64(r.capacity-minHashes)) }()
	for {
		r.last = math.MaxUint64
		r.hashes = r.hashes[:0]
		if err := visit(r.add); err != nil {
			return 0, err
		}
		r.compact()
		n += len(r.hashes)
		if r.last == math.MaxUint64 {
			return n, nil
		}
		r.first = r.last + 1
	}
}

// hashRange collects the hashes in [first, last], and lowers last if they are too many.
type hashRange struct {
	first, last uint64
	hashes      []uint64
	capacity    int
	memory      *budget.Budget
}

// grow doubles the capacity if there is memory to spare. A flood that has filled the ingester may leave little.
func (r *hashRange) grow() bool {
	added := hashBytes * int64(r.capacity)
	if 2*added > min(r.memory.Limit()/4, maxDistinctBytes) || r.memory.Reserve(added) != nil {
		return false
	}
	r.capacity *= 2
	return true
}

func (r *hashRange) add(hash uint64) {
	if hash < r.first || hash > r.last {
		return
	}
	r.hashes = append(r.hashes, hash)
	if len(r.hashes) < r.capacity {
		return
	}
	r.compact()
	if kept := r.capacity * 3 / 4; len(r.hashes) > kept && !r.grow() { // With less room, it would have to sort too often.
		r.hashes = r.hashes[:kept]
		r.last = r.hashes[kept-1]
	}
}

func (r *hashRange) compact() {
	slices.Sort(r.hashes)
	r.hashes = slices.Compact(r.hashes)
}
