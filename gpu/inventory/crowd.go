package inventory

import (
	"cmp"
	"slices"

	"github.com/varvedb/varve/gpu/source"
)

// MaxClaims is how many series that can name a workload a GPU may have at one step. Each workload costs dozens of
// results, and the stages compare these series in pairs, so a runaway label would stall the model of the whole tenant.
// The bound leaves room for 110 pods, a kubelet's default limit, on one GPU that is scraped twice.
const MaxClaims = 256

// IsCrowded reports whether the GPU has more than MaxClaims such series. Their labels then name no workload.
func (o *observation) IsCrowded() bool { return o.claims > MaxClaims }

// addClaim adds r to the presence rows or to the rows of holders. A crowded GPU keeps only the row with the largest
// value, which for presence is the newest scrape, so that its health and its readings are still known. InsertRow
// decides a tie, so the order of the scan does not matter.
func (o *observation) addClaim(rows []*source.Row, r *source.Row) []*source.Row {
	o.claims++
	rows = source.InsertRow(rows, r)
	if !o.IsCrowded() {
		return rows
	}
	rows[0] = slices.MaxFunc(rows, func(a, b *source.Row) int { return cmp.Compare(a.Value, b.Value) })
	return slices.Delete(rows, 1, len(rows))
}
