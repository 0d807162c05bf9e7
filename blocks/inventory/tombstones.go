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
	ID       string           `json:"id" column:"ID"`
	State    string           `json:"state"` // See block.TombstoneState.Status.
	Created  time.Time        `json:"created" column:"CREATED"`
	Series   []block.Selector `json:"series"`
	Selector string           `json:"-" column:"SELECTOR"`         // Series as text.
	From     time.Time        `json:"from,omitzero" column:"FROM"` // Zero if unbounded.
	To       time.Time        `json:"to" column:"TO"`
	// Live and Superseded count the blocks, in use and awaiting deletion respectively, that still have matching data.
	Live       int    `json:"live_blocks"`
	Superseded int    `json:"superseded_blocks"`
	Progress   string `json:"-" column:"STATE"` // State, and the work that remains.
}

// Tombstone returns the report row for t. It reads block metadata from the bucket.
func (inv *Inventory) Tombstone(
	ctx context.Context, r *scan.Reader, t *block.Tombstone, replicaLabels []string,
) (Tombstone, error) {
	row := Tombstone{
		ID: t.ID.String(), State: t.State.Status(), Created: utcTime(int64(t.ID.Time())),
		Series: t.Series, Selector: t.Selector(), To: utcTime(max(0, t.To-1)),
	}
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
	if row.Progress = row.State; row.Live > 0 {
		row.Progress += "; " + cliutil.Plural(row.Live, "block") + " to rewrite"
	} else if row.Superseded > 0 {
		row.Progress += "; superseded blocks remain until --compactor.deletion-delay elapses"
	}
	return row, nil
}
