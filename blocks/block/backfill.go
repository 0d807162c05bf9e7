package block

import "github.com/oklog/ulid/v2"

// Backfill records what a backfill of recording rules has computed for a day, so that resuming needs no other state.
type Backfill struct {
	// Source is the source that the backfill has added. Its time orders it among the day's backfills and deletions.
	Source ulid.ULID `json:"source"`
	// Model is set if the rules include the GPU model.
	Model bool `json:"model,omitempty"`
	// Rules is a hash of the rules.
	Rules string `json:"rules"`
	// Inputs is a hash of the sources from which the rules' series were replaced. It is empty if the backfill has only
	// added missing results.
	Inputs string `json:"inputs,omitempty"`
}
