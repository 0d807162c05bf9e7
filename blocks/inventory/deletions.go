package inventory

import (
	"context"
	"slices"
	"time"

	"github.com/varvedb/varve/blocks/days"
	tell "github.com/varvedb/varve/pkg/cliutil"
)

// DeletionHeads are those of a list of Deletion.
var DeletionHeads = []string{"MADE", "SERIES", "FROM", "TO", "STATE"}

// Deletion is one that compactors have not forgotten yet.
type Deletion struct {
	Made   time.Time `json:"made"`
	Series string    `json:"series"`
	From   time.Time `json:"from,omitzero"` // none: from the begin of time
	To     time.Time `json:"to"`
	// Needed and Replaced count the manifests in these states whose files still have something of it.
	Needed   int `json:"needed"`
	Replaced int `json:"replaced"`
}

// Cells returns the row for people.
func (d Deletion) Cells() []string {
	state := "no day in the bucket has them"
	if d.Needed > 0 {
		state = "hidden; " + tell.Many(d.Needed, "set") + " of files to be written anew"
	} else if d.Replaced > 0 {
		state = "written anew; old files go after --compactor.deletion-delay"
	}
	return []string{timeCell(d.Made), d.Series, timeCell(d.From), timeCell(d.To), state}
}

// Deletion tells how far a deletion is carried out. It reads metadata of files.
func (s *Stock) Deletion(
	ctx context.Context, r *days.Reader, d *days.Deletion, replicaLabels []string,
) (Deletion, error) {
	row := Deletion{Made: timeOf(int64(d.ID.Time())), Series: d.Series.String(), To: timeOf(max(0, d.To-1))}
	if d.From > 0 {
		row.From = timeOf(d.From)
	}
	having := map[string]bool{}
	for _, m := range s.marked {
		if having[m.Name()] || !slices.ContainsFunc(m.Erased(nil), func(o *days.Deletion) bool { return o.ID == d.ID }) {
			continue
		}
		has, err := r.Hides(ctx, s.Tenant, m, d)
		if err != nil {
			return row, err
		}
		if has {
			having[m.Name()] = true
		}
	}
	for m, state := range s.states(replicaLabels) {
		if having[m.Name()] && state == Replaced {
			row.Replaced++
		}
	}
	row.Needed = len(having) - row.Replaced
	return row, nil
}
