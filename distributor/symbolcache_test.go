package distributor

import (
	"math"
	"slices"
	"testing"
)

func TestMemoTellsPartsApart(t *testing.T) {
	symbols := []string{"", "__name__", "power", "temperature", "gpu", "0", "1", "UUID", "u"}
	symbol := func(ref uint32) []byte { return []byte(symbols[ref]) }
	entry := func(c *labelCache, refs ...uint32) *cacheEntry {
		var pairs []string
		for _, r := range refs {
			pairs = append(pairs, symbols[r])
		}
		k := run(pairs...)
		return c.insert(c.hash(k), k, k, nil)
	}
	c := newLabelCache(100, 1<<20, seeded())
	power0, power1 := []uint32{7, 8, 1, 2, 4, 5}, []uint32{7, 8, 1, 2, 4, 6}
	temperature1 := []uint32{7, 8, 1, 3, 4, 6}
	temperature0 := []uint32{7, 8, 1, 3, 4, 5}
	e0, e1 := entry(c, power0...), entry(c, temperature1...)
	mixed := entry(c, temperature0...)

	var m refMemo
	m.reset()
	if m.is(e0, power0) {
		t.Error("known before it was learned")
	}
	m.learn(e0, power0, symbol)
	m.learn(e1, temperature1, symbol)
	// Both parts were seen, though never together.
	if !m.is(e0, power0) || !m.is(e1, temperature1) || !m.is(mixed, temperature0) {
		t.Error("what was learned is not known")
	}
	for _, refs := range [][]uint32{power1, temperature0, power0[:4], append(slices.Clone(power0), 4, 5), nil, {7, 8}, {1, 2, 7, 8, 4, 5}, {7, 8, 4, 5, 1, 2}} {
		if m.is(e0, refs) {
			t.Errorf("%v is taken for %s", refs, e0)
		}
	}

	// Two parts that meet in a slot: the later one is known.
	far := entry(c, 7, 6, 1, 2, 4, 5)
	far.rest.num = e0.rest.num + memoSlots
	m.learn(far, []uint32{7, 6, 1, 2, 4, 5}, symbol)
	if m.is(e0, power0) || !m.is(far, []uint32{7, 6, 1, 2, 4, 5}) {
		t.Error("parts in one slot are mistaken for one another")
	}

	// The next request has other symbols, also when the counter begins anew.
	for _, request := range []uint32{m.request, math.MaxUint32} {
		m.request = request
		m.learn(e0, power0, symbol)
		if !m.is(e0, power0) {
			t.Error("what was learned is not known")
		}
		m.reset()
		if m.is(e0, power0) || m.request == 0 {
			t.Error("another request's references are trusted")
		}
	}

	// What the cache has no room for has no number, and is not learned.
	c.close()
	lost := entry(c, power1...)
	m.learn(lost, power1, symbol)
	if m.is(lost, power1) {
		t.Error("parts without a number are taken for known")
	}
	// Nor is what has no name, nor more than has a place.
	m.learn(e0, []uint32{4, 5}, symbol)
	m.learn(e0, make([]uint32, keepElements+2), symbol)
	if len(m.refs) != 0 {
		t.Errorf("%d references are kept", len(m.refs))
	}
}
