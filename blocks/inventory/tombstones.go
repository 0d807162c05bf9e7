package inventory

import (
	"context"
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/cliutil"
)

// Tombstone is a report row that shows a delete request and how far the removal of its samples has progressed.
type Tombstone struct {
	Created time.Time `json:"created"`
	Series  string    `json:"series"`
	From    time.Time `json:"from,omitzero"` // Zero if unbounded.
	To      time.Time `json:"to"`
	// Live and Superseded count the blocks, in use and awaiting deletion respectively, that still have matching data.
	Live       int `json:"live_blocks"`
	Superseded int `json:"superseded_blocks"`
}

// Cells implements cliutil.Row.
func (t Tombstone) Cells() [][2]string {
	state := "purged"
	if t.Live > 0 {
		state = "hidden from queries; " + cliutil.Plural(t.Live, "block") + " to rewrite"
	} else if t.Superseded > 0 {
		state = "rewritten; superseded blocks remain until --compactor.deletion-delay elapses"
	}
	return [][2]string{
		{"CREATED", timeCell(t.Created)},
		{"SELECTOR", t.Series},
		{"FROM", timeCell(t.From)},
		{"TO", timeCell(t.To)},
		{"STATE", state},
	}
}

// Tombstone returns the report row for t. It reads block metadata from the bucket.
func (inv *Inventory) Tombstone(
	ctx context.Context, r *scan.Reader, t *block.Tombstone, replicaLabels []string,
) (Tombstone, error) {
	row := Tombstone{Created: utcTime(int64(t.ID.Time())), Series: t.Series.String(), To: utcTime(max(0, t.To-1))}
	if t.From > 0 {
		row.From = utcTime(t.From)
	}
	affected := map[string]bool{}
	sameID := func(o *block.Tombstone) bool { return o.ID == t.ID }
	for _, m := range inv.allBlocks {
		if affected[m.Name()] || !slices.ContainsFunc(m.MaskingTombstones(nil), sameID) {
			continue
		}
		matches, err := r.MatchesTombstone(ctx, inv.tenant, m, t)
		if err != nil {
			return row, err
		}
		if matches {
			affected[m.Name()] = true
		}
	}
	for m, state := range inv.states(replicaLabels) {
		if affected[m.Name()] && state == stateSuperseded {
			row.Superseded++
		}
	}
	row.Live = len(affected) - row.Superseded
	return row, nil
}
