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

// DivideBill rounds a bill in cents, and apportions it among its parts. If the bill is NaN, so is every part.
func DivideBill(bill float64, parts map[string]float64) map[string]float64 {
	keys := slices.Sorted(maps.Keys(parts))
	values := make([]float64, len(keys))
	for i, key := range keys {
		// Tables add up a part in different orders. The resulting errors must not decide which part gets the odd cent.
		values[i] = math.Round(parts[key]*1e4) / 1e4
	}
	divided := map[string]float64{}
	for i, cents := range Apportion(values, math.Round(bill)) {
		if math.IsNaN(bill) {
			cents = bill
		}
		divided[keys[i]] = cents
	}
	return divided
}
