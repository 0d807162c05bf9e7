package inventory

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/blocks/scan"
	"github.com/varvedb/varve/pkg/cliutil"
)

// Tombstone is a report row that shows a delete request and how far the removal of its samples has progressed.
type Tombstone struct {
	ID      string           `json:"id"`
	State   string           `json:"state"` // See block.Tombstone.Status.
	Created time.Time        `json:"created"`
	Series  []block.Selector `json:"series"`
	From    time.Time        `json:"from,omitzero"` // Zero if unbounded.
	To      time.Time        `json:"to"`
	// Live and Superseded count the blocks, in use and awaiting deletion respectively, that still have matching data.
	Live       int `json:"live_blocks"`
	Superseded int `json:"superseded_blocks"`
}

// Cells implements cliutil.Row.
func (t Tombstone) Cells() [][2]string {
	state := t.State
	if t.Live > 0 {
		state += "; " + cliutil.Plural(t.Live, "block") + " to rewrite"
	} else if t.Superseded > 0 {
		state += "; superseded blocks remain until --compactor.deletion-delay elapses"
	}
	var selectors []string
	for _, s := range t.Series {
		selectors = append(selectors, s.String())
	}
	return [][2]string{
		{"ID", t.ID},
		{"CREATED", timeCell(t.Created)},
		{"SELECTOR", strings.Join(selectors, " or ")},
		{"FROM", timeCell(t.From)},
		{"TO", timeCell(t.To)},
		{"STATE", state},
	}
}

// Tombstone returns the report row for t. It reads block metadata from the bucket.
func (inv *Inventory) Tombstone(
	ctx context.Context, r *scan.Reader, t *block.Tombstone, replicaLabels []string, now time.Time,
) (Tombstone, error) {
	row := Tombstone{
		ID: t.ID.String(), State: t.Status(now), Created: utcTime(int64(t.ID.Time())),
		Series: t.Series, To: utcTime(max(0, t.To-1)),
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
	return row, nil
}
