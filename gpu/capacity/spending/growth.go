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

// growthWindow is the length of the two times that ReadGrowth compares. Whole weeks cancel out weekly patterns.
const growthWindow = 2 * daysPerWeek * 24 * time.Hour

const maxGrowths = 3

// Growth is the change in what a workload is charged.
type Growth struct {
	Workload      tally.Amount // Any amount with its labels.
	Before, After float64      // In GPU-hours.
	// Cost is that of the change, at the current prices, or NaN.
	Cost float64
}

// GrowthSpan returns the two windows up to a time.
func GrowthSpan(end time.Time) tally.Span {
	return tally.Span{Start: end.Add(-2 * growthWindow), End: end}
}

// ReadGrowth returns the workloads that grew most from the first half of GrowthSpan(book.End) to the second. They are
// ranked by cost, or by GPU-hours if a price is missing. It also returns warnings.
func ReadGrowth(ctx context.Context, query rules.QueryFunc, book *billing.Book) ([]Growth, []string, error) {
	var before, after tally.Amounts
	rd := tally.NewReader(ctx, query)
	read := func(dst *tally.Amounts, end time.Time) {
		for _, part := range book.Parts(tally.Span{Start: end.Add(-growthWindow), End: end}) {
			by := append(slices.Clip(tally.ByWorkload), "model")
			rd.StartInstant(dst, part.Total(ledger.WorkloadSeconds, by, tally.InState(tally.ChargedStates...)), part.End)
		}
	}
	read(&before, book.End.Add(-growthWindow))
	read(&after, book.End)
	warnings, err := rd.Wait()
	if err != nil {
		return nil, nil, err
	}
	// The length of the recorded steps belongs to no team, so a team's credential could not read it.
	var recorded tally.Amounts
	rd = tally.NewReader(tenant.Unrestrict(ctx), query)
	if err := rd.Instant(&recorded, book.SumOver(ledger.RecordedSeconds, 2*growthWindow, nil), book.End); err != nil {
		return nil, nil, err
	}
	if !isWhole(GrowthSpan(book.End), recorded) {
		warnings = append(warnings, "The ledger lacks part of these four weeks, so the growth may be wrong.")
	}

	book.SetPrices(before, book.End.Add(-time.Nanosecond))
	book.SetPrices(after, book.End.Add(-time.Nanosecond))
	if !book.IsPriced() {
		warnings = append(warnings, billing.NoPriceNote)
	}
	return rankGrowth(before, after), warnings, nil
}

func rankGrowth(before, after tally.Amounts) (all []Growth) {
	earlier, later := before.Groups(tally.ByWorkload...), after.Groups(tally.ByWorkload...)
	for _, key := range slices.Sorted(maps.Keys(later)) {
		all = append(all, Growth{
			Workload: later[key][0],
			Before:   earlier[key].Sum() / 3600, After: later[key].Sum() / 3600, Cost: later[key].Cost() - earlier[key].Cost(),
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
