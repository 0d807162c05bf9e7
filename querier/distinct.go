package querier

import (
	"math"
	"slices"

	"github.com/varvedb/varve/pkg/budget"
)

// maxDistinctBytes is the most memory that countDistinct takes. It is enough for one pass over a million hashes.
const maxDistinctBytes = 16 << 20

// countDistinct returns the number of distinct hashes that visit passes to add. If they do not fit into a share of the
// memory, it calls visit again for each further range of hashes.
func countDistinct(memory *budget.Budget, visit func(add func(hash uint64)) error) (n int, _ error) {
	bytes := min(memory.Limit()/4, maxDistinctBytes)
	if err := memory.Reserve(bytes); err != nil {
		return 0, err
	}
	defer memory.Release(bytes)

	const minHashes = 8 // Each pass must make progress.
	r := hashRange{capacity: max(minHashes, int(bytes/8))}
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
	if kept := r.capacity * 3 / 4; len(r.hashes) > kept { // With less room, it would have to sort too often.
		r.hashes = r.hashes[:kept]
		r.last = r.hashes[kept-1]
	}
}

func (r *hashRange) compact() {
	slices.Sort(r.hashes)
	r.hashes = slices.Compact(r.hashes)
}
