package spending

import (
	"cmp"
	"context"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/varvedb/varve/gpu/capacity/billing"
	"github.com/varvedb/varve/gpu/capacity/tally"
	"github.com/varvedb/varve/gpu/ledger"
	"github.com/varvedb/varve/pkg/rules"
	"github.com/varvedb/varve/pkg/tenant"
)

// GrowthWindow is the length of the two times that ReadGrowth compares. Whole weeks cancel out weekly patterns.
const GrowthWindow = 2 * daysPerWeek * 24 * time.Hour

const maxGrowths = 3

// Growth is the change in what a workload is charged.
type Growth struct {
	Cluster, Team, Workload string
	Before, After           float64 // In GPU-hours.
	// Cost is that of the change, at the current prices, or NaN.
	Cost float64
}

// ReadGrowth returns the workloads of some teams that grew most, from one GrowthWindow to the next, which ends at
// book.End. They are ranked by cost, or by GPU-hours if a price is missing. It also returns warnings.
func ReadGrowth(
	ctx context.Context, query rules.QueryFunc, book billing.Book, teams []string,
) ([]Growth, []string, error) {
	if len(teams) == 0 { // The matcher would select the time without a team.
		return nil, nil, nil
	}
	book.Restrict(tenant.RestrictionFromContext(ctx))
	expr := book.SumOver(ledger.WorkloadSeconds, GrowthWindow, []string{"cluster", "team", "workload", "model"},
		tally.IsOneOf("team", teams), tally.InState(tally.ChargedStates...))
	var before, after tally.Amounts
	rd := tally.NewReader(ctx, query)
	rd.StartInstant(&before, expr, book.End.Add(-GrowthWindow))
	rd.StartInstant(&after, expr, book.End)
	warnings, err := rd.Wait()
	if err != nil {
		return nil, nil, err
	}
	// The length of the recorded steps belongs to no team, so a team's credential could not read it.
	var recorded tally.Amounts
	rd = tally.NewReader(tenant.Unrestrict(ctx), query)
	if err := rd.Instant(&recorded, book.SumOver(ledger.RecordedSeconds, 2*GrowthWindow, nil), book.End); err != nil {
		return nil, nil, err
	}
	if !isWhole(tally.Span{Start: book.End.Add(-2 * GrowthWindow), End: book.End}, recorded) {
		warnings = append(warnings, "The ledger lacks part of these four weeks, so the growth may be wrong.")
	}

	book.SetPrices(before, book.End.Add(-time.Nanosecond))
	book.SetPrices(after, book.End.Add(-time.Nanosecond))
	if !book.IsPriced() {
		warnings = append(warnings, book.PriceNotes(nil)...)
	}
	return rankGrowth(before, after), warnings, nil
}

func rankGrowth(before, after tally.Amounts) (all []Growth) {
	by := []string{"cluster", "team", "workload"}
	earlier, later := before.Groups(by...), after.Groups(by...)
	for _, key := range slices.Sorted(maps.Keys(later)) {
		x := later[key][0]
		all = append(all, Growth{
			Cluster: x.Get("cluster"), Team: x.Get("team"), Workload: x.Get("workload"),
			Before: earlier[key].Sum() / 3600, After: later[key].Sum() / 3600, Cost: later[key].Cost() - earlier[key].Cost(),
		})
	}

	size := func(g Growth) float64 { return g.Cost }
	if cost := before.Cost() + after.Cost(); math.IsNaN(cost) || cost == 0 {
		size = func(g Growth) float64 { return g.After - g.Before }
	}
	all = slices.DeleteFunc(all, func(g Growth) bool { return size(g) < halfCent })
	slices.SortStableFunc(all, func(a, b Growth) int { return cmp.Compare(size(b), size(a)) })
	return all[:min(len(all), maxGrowths)]
}
