package ingester

import "math/bits"

// A head finds its series by reference in a map that is split into stripes. With
// many series in a stripe each look-up misses the CPU's caches several times: at a
// million series the whole of a write costs 590 ns a sample with 2,048 stripes and 400
// with 131,072 (benchmarks/README.md). An empty stripe takes about 250 bytes.
const (
	seriesPerStripe = 8
	minStripes      = 1 << 11
	maxFreshStripes = 1 << 17 // 32 MB: enough for a million series, and good for several
	maxStripes      = 1 << 20
	// spareStripes is what all tenants together are given before they have series.
	spareStripes = 1 << 18
)

// stripesFor returns the stripes of a head that is about to be opened with so many
// series, while the heads that are open have inUse: a power of two. A head cannot be
// given more later, so the first tenants get what a large one needs, and each that
// follows half of what is left.
func stripesFor(series int64, inUse int) int {
	known := clampStripes(series/seriesPerStripe, maxStripes)
	fresh := clampStripes(int64(spareStripes-inUse)/2, maxFreshStripes)
	return max(known, fresh)
}

// clampStripes is the power of two at or below n, within bounds.
func clampStripes(n int64, most int) int {
	if n <= minStripes {
		return minStripes
	}
	return min(1<<(bits.Len64(uint64(n))-1), most)
}
