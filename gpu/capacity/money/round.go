// Package money rounds, divides and formats amounts of money, so that every bill, total and export agrees to the cent.
package money

import (
	"cmp"
	"maps"
	"math"
	"slices"
)

// apportion rounds values to whole numbers that add up to total, which must be their sum, rounded either way. All are
// rounded down, and then those with the largest remainders up. Three thirds of 100 become 34, 33 and 33.
func apportion(values []float64, total float64) []float64 {
	rounded := make([]float64, len(values))
	order := make([]int, len(values))
	missing := total
	for i, v := range values {
		rounded[i] = math.Floor(v)
		order[i] = i
		missing -= rounded[i]
	}
	slices.SortStableFunc(order, func(a, b int) int { return cmp.Compare(values[b]-rounded[b], values[a]-rounded[a]) })
	for rank, i := range order {
		if float64(rank) < missing {
			rounded[i]++
		}
	}
	return rounded
}

// denoise removes the errors of floating point from some cents. Reports add up the same time in different orders, which
// must not decide how half a cent is rounded, nor which part of a bill gets the odd cent.
func denoise(cents float64) float64 { return math.Round(cents*1e4) / 1e4 }

// Round rounds an amount to cents, and half a cent away from zero. web/src/lib/format.ts does the same.
func Round(v float64) float64 { return wholeCents(100*v) / 100 }

func wholeCents(cents float64) float64 {
	return math.Round(denoise(cents)) + 0 // The addition turns -0 into 0.
}

// DivideBill rounds the sum of some cents as Round does, and apportions it among them. If any part is NaN, so are
// all.
func DivideBill(parts map[string]float64) map[string]float64 {
	keys := slices.Sorted(maps.Keys(parts))
	values := make([]float64, len(keys))
	bill := 0.0
	for i, key := range keys {
		values[i] = denoise(parts[key])
		bill += parts[key]
	}
	divided := map[string]float64{}
	for i, cents := range apportion(values, wholeCents(bill)) {
		if math.IsNaN(bill) {
			cents = bill
		}
		divided[keys[i]] = cents
	}
	return divided
}

// RoundParts rounds the costs of one bill to cents that add up to the rounded bill. If payers is not nil, it names who
// pays each cost, and the bill is first divided among those payers.
func RoundParts(costs []float64, payers []string) []float64 {
	sums, indexes := map[string]float64{}, map[string][]int{}
	for i, cost := range costs {
		payer := ""
		if payers != nil {
			payer = payers[i]
		}
		sums[payer] += 100 * cost
		indexes[payer] = append(indexes[payer], i)
	}
	rounded := make([]float64, len(costs))
	for payer, total := range DivideBill(sums) {
		var exact []float64
		for _, i := range indexes[payer] {
			exact = append(exact, 100*costs[i])
		}
		for k, cents := range apportion(exact, total) {
			rounded[indexes[payer][k]] = cents / 100
		}
	}
	return rounded
}

// RoundPrice rounds an amount to millionths, for a unit price or its product with a quantity.
func RoundPrice(v float64) float64 { return wholeCents(1e6*v) / 1e6 }
