package block

import (
	"encoding/json"
	"slices"

	"github.com/oklog/ulid/v2"
)

// Replacement says that a raw block holds recomputed results of rules, in place of all other samples of those series
// in a time range. It acts as a final Tombstone, which takes effect together with the results because it is part
// of their manifest. See docs/design/ruler.md.
//
// The selectors match the results too. Those stay visible because ID is among the Sources of their block, and of every
// block built from it, and a tombstone does not mask a block that lists its ID; see Tombstone.Masks.
type Replacement struct {
	ID     ulid.ULID    `json:"id"`
	From   int64        `json:"from"` // Unix milliseconds, inclusive.
	To     int64        `json:"to"`   // Unix milliseconds, exclusive.
	Series SelectorList `json:"series,omitzero"`

	tombstone *Tombstone // Made on decoding, because each listing needs the tombstones of all replacements.
}

// SelectorList is a list of selectors that is shared by all replacements that have it. Each correction of the GPU model
// has the same few dozen.
type SelectorList []Selector

// UnmarshalJSON implements json.Unmarshaler. The caller must not modify the result.
func (l *SelectorList) UnmarshalJSON(data []byte) error {
	key := string(data)
	if shared := sharedSelectorLists.get(key); shared != nil {
		*l = shared
		return nil
	}
	var selectors []Selector
	if err := json.Unmarshal(data, &selectors); err != nil {
		return err
	}
	*l = sharedSelectorLists.put(key, selectors)
	return nil
}

// Replacements returns the distinct replacements of the blocks, sorted by ID.
func Replacements(blocks ...*Manifest) (all []*Replacement) {
	for _, m := range blocks {
		all = append(all, m.Replacements...)
	}
	slices.SortFunc(all, func(a, b *Replacement) int { return a.ID.Compare(b.ID) })
	return slices.CompactFunc(all, func(a, b *Replacement) bool { return a.ID == b.ID })
}

// Tombstone returns the tombstone that masks the replaced samples. The caller must not modify it.
func (r *Replacement) Tombstone() *Tombstone {
	if r.tombstone != nil && r.tombstone.Replacement == r { // A copy of a replacement may have been changed.
		return r.tombstone
	}
	return &Tombstone{ID: r.ID, From: r.From, To: r.To, Series: r.Series, State: TombstoneFinal, Replacement: r}
}

// MayHaveSamples reports whether m, which overlaps tr, may have samples in it. A block that holds only recomputed
// results spans a whole base range or day, which often includes the present, but has samples only within its
// Replacements. Without this check, live rules would need the bucket at each step.
func (m *Manifest) MayHaveSamples(tr TimeRange) bool {
	overlaps := func(r *Replacement) bool { return tr.Overlaps(TimeRange{r.From, r.To}) }
	return !m.OnlyReplacements || slices.ContainsFunc(m.Replacements, overlaps)
}
