package ingester

import (
	"cmp"
	"math/bits"
)

// The head's series map is divided into stripes. With many series per stripe, each lookup incurs several CPU cache
// misses: with a million series, a write costs 590 ns per sample with 2,048 stripes and 400 ns with 131,072. An empty
// stripe takes about 250 bytes.
const (
	seriesPerStripe   = 8
	minStripes        = 1 << 11
	maxInitialStripes = 1 << 17 // 32 MB. Ideal for a million series, and adequate for several million.
	maxStripes        = 1 << 20
	// initialStripeBudget is shared by all heads whose series count is not known yet.
	initialStripeBudget = 1 << 18
	// memoryPerStripe caps that budget at 1/16 of the memory limit, because no eviction frees stripes.
	memoryPerStripe = 16 * 256
)

// stripesFor returns the stripe count, a power of two, for a head with the given number of series, when open heads
// already use inUse stripes. The count cannot change once a head is open, and a new tenant may turn out to be large, so
// each head gets at least half of what is left of the budget. memoryLimit is 0 if there is none.
func stripesFor(series int64, inUse int, memoryLimit int64) int {
	budget := int64(initialStripeBudget)
	if memoryLimit > 0 {
		budget = min(budget, memoryLimit/memoryPerStripe)
	}
	needed := clampStripes(series/seriesPerStripe, maxStripes)
	initial := clampStripes((budget-int64(inUse))/2, maxInitialStripes)
	return max(needed, initial)
}

// clampStripes rounds n down to a power of two between minStripes and limit.
func clampStripes(n int64, limit int) int {
	if n <= minStripes {
		return minStripes
	}
	return min(1<<(bits.Len64(uint64(n))-1), limit)
}

// reserveStripes chooses the stripe count for a head with numSeries series, and adds it to the ingester's total.
func (i *Ingester) reserveStripes(numSeries int64) int {
	i.mu.Lock()
	defer i.mu.Unlock()
	n := cmp.Or(i.cfg.HeadStripes, stripesFor(numSeries, i.stripes, i.cfg.MemoryLimit))
	i.stripes += n
	return n
}

func (i *Ingester) releaseStripes(n int) {
	i.mu.Lock()
	defer i.mu.Unlock()
	i.stripes -= n
}
