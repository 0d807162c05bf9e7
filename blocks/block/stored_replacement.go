package block

import (
	"errors"
	"fmt"

	"github.com/oklog/ulid/v2"
)

// StoredReplacement is a Replacement as a StoredManifest holds it. A day can have hundreds of corrections of the GPU
// model with the same 5 kB of selectors, so only the first has them.
type StoredReplacement struct {
	Replacement
	// SeriesOf, if set, is the ID of an earlier replacement in the manifest, whose Series this one has too.
	SeriesOf ulid.ULID `json:"series_of,omitzero"`
}

func encodeReplacements(replacements []*Replacement) (list []*StoredReplacement) {
	firstWith := map[string]ulid.ULID{} // By the text of the selectors.
	for _, r := range replacements {
		stored := &StoredReplacement{Replacement: *r}
		text := fmt.Sprintf("%q", r.Series)
		if first := firstWith[text]; !first.IsZero() {
			stored.Series = nil
			stored.SeriesOf = first
		} else {
			firstWith[text] = r.ID
		}
		list = append(list, stored)
	}
	return list
}

// decodeReplacements sets Manifest.Replacements.
func (m StoredManifest) decodeReplacements() error {
	earlier := map[ulid.ULID]*Replacement{}
	for _, stored := range m.Replacements {
		if stored == nil {
			return errors.New("a replacement is null")
		}
		r := new(stored.Replacement)
		if !stored.SeriesOf.IsZero() {
			original := earlier[stored.SeriesOf]
			if original == nil {
				return fmt.Errorf("replacement %s has the series of %s, which does not precede it", r.ID, stored.SeriesOf)
			}
			r.Series = original.Series
		}
		earlier[r.ID] = r
		m.Manifest.Replacements = append(m.Manifest.Replacements, r)
	}
	return nil
}
