package tally

import (
	"cmp"
	"maps"
	"math"
	"slices"
)

// Apportion rounds values to whole numbers that add up to total, which must be their sum, rounded either way. All are
// rounded down, and then those with the largest remainders up. Three thirds of 100 become 34, 33 and 33.
func Apportion(values []float64, total float64) []float64 {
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

// RoundMoney rounds an amount to cents, and half a cent away from zero. web/src/lib/format.ts does the same.
func RoundMoney(v float64) float64 { return wholeCents(100*v) / 100 }

func wholeCents(cents float64) float64 {
	return math.Round(denoise(cents)) + 0 // The addition turns -0 into 0.
}

// DivideBill rounds the sum of some cents as RoundMoney does, and apportions it among them. If any part is NaN, so are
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
	for i, cents := range Apportion(values, wholeCents(bill)) {
		if math.IsNaN(bill) {
			cents = bill
		}
		divided[keys[i]] = cents
	}
	return divided
}
