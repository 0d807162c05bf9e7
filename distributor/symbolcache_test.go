package distributor

import (
	"math"
	"slices"
	"testing"
)

func TestSymbolCache(t *testing.T) {
	symbols := []string{"", "__name__", "power", "temperature", "gpu", "0", "1", "UUID", "u"}
	symbol := func(ref uint32) []byte { return []byte(symbols[ref]) }
	entry := func(c *labelCache, refs ...uint32) *cacheEntry {
		var pairs []string
		for _, r := range refs {
			pairs = append(pairs, symbols[r])
		}
		k := rawLabels(pairs...)
		return c.insert(c.hash(k), k, nil)
	}
	c := newTestCache(1<<20, seededHash())
	// Each list holds alternating label names and values as indexes into symbols. For example, power0 is
	// {UUID="u", __name__="power", gpu="0"}.
	power0 := []uint32{7, 8, 1, 2, 4, 5}
	power1 := []uint32{7, 8, 1, 2, 4, 6}
	temperature1 := []uint32{7, 8, 1, 3, 4, 6}
	temperature0 := []uint32{7, 8, 1, 3, 4, 5}
	e0 := entry(c, power0...)
	e1 := entry(c, temperature1...)
	mixed := entry(c, temperature0...)

	var sc symbolCache
	sc.reset()
	if sc.matches(e0, power0) {
		t.Error("entry matches before it was added")
	}
	sc.add(e0, power0, symbol)
	sc.add(e1, temperature1, symbol)
	// mixed was never added, but it shares its name fragment with e1 and its other labels with e0.
	if !sc.matches(e0, power0) || !sc.matches(e1, temperature1) || !sc.matches(mixed, temperature0) {
		t.Error("added entry does not match")
	}
	// These differ from power0 in a value, in the number of labels, or in their order.
	for _, refs := range [][]uint32{
		power1, temperature0, power0[:4], append(slices.Clone(power0), 4, 5),
		nil, {7, 8}, {1, 2, 7, 8, 4, 5}, {7, 8, 4, 5, 1, 2},
	} {
		if sc.matches(e0, refs) {
			t.Errorf("references %v wrongly match %s", refs, e0)
		}
	}

	// If the IDs of two fragments map to the same table element, the one added later replaces the other.
	colliding := entry(c, 7, 6, 1, 2, 4, 5)
	colliding.rest.id = e0.rest.id + symbolCacheSlots
	sc.add(colliding, []uint32{7, 6, 1, 2, 4, 5}, symbol)
	if sc.matches(e0, power0) || !sc.matches(colliding, []uint32{7, 6, 1, 2, 4, 5}) {
		t.Error("colliding fragment did not replace the earlier one")
	}

	// A reset invalidates all slots, even when the request ID wraps around.
	for _, requestID := range []uint32{sc.requestID, math.MaxUint32} {
		sc.requestID = requestID
		sc.add(e0, power0, symbol)
		if !sc.matches(e0, power0) {
			t.Error("added entry does not match")
		}
		sc.reset()
		if sc.matches(e0, power0) || sc.requestID == 0 {
			t.Error("references of the previous request still match")
		}
	}

	// Fragments of uncached entries have no ID and are not added.
	c.close()
	uncached := entry(c, power1...)
	sc.add(uncached, power1, symbol)
	if sc.matches(uncached, power1) {
		t.Error("fragments without an ID match")
	}
	// Label sets without a metric name and those that exceed the capacity are not added either.
	sc.add(e0, []uint32{4, 5}, symbol)
	sc.add(e0, make([]uint32, maxPooledElements+2), symbol)
	if len(sc.refs) != 0 {
		t.Errorf("got %d stored references, want 0", len(sc.refs))
	}
}
