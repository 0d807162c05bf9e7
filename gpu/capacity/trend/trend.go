// Package trend has what the forecast and the purchase plan share: which days of the ledger count as history, the line
// through their demand, and the trials with which a method is checked against that history. It does no I/O.
package trend

import (
	"iter"
	"slices"
)

const (
	// FitDays is the most days to which a line is fitted, and minFitDays the least.
	FitDays    = 91
	minFitDays = 14
	// MinDays is the shortest history that leaves room for trials after the first fit.
	MinDays = minFitDays + 14
	// MaxAgeDays is how long ago the last day of a history may be.
	MaxAgeDays = 7
	// A day needs minRecorded of its hours, and minObserved of the GPUs that were observed in the week up to it.
	minRecorded = 0.5
	minObserved = 0.9
)

// Day is the demand of a day, in GPUs. A history lists its days in order, and may lack some.
type Day struct {
	Index  int       // Days since any fixed date.
	Demand float64   // The day's mean.
	Hours  []float64 // The mean of each hour, if the caller needs them.
}

// Filter leaves out the days with a gap in the ledger or in the telemetry, which would look like a drop in both demand
// and capacity. Give it each day, in order.
type Filter struct{ observed []float64 }

// Accepts reports whether a day belongs in the history. observed is its mean number of GPUs in a known state.
func (f *Filter) Accepts(recordedSeconds, observed float64) bool {
	if recordedSeconds < minRecorded*24*3600 || observed == 0 {
		return false
	}
	// Days that are left out below still enter the median, so a lasting drop is accepted from its fourth day on.
	f.observed = append(f.observed, observed)
	return observed >= minObserved*Median(Last(f.observed, 7))
}

// Last returns the last n elements, or all if there are fewer.
func Last[T any](all []T, n int) []T { return all[max(0, len(all)-n):] }

// Mean returns NaN for no values.
func Mean(values []float64) float64 {
	sum := 0.0
	for _, v := range values {
		sum += v
	}
	return sum / float64(len(values))
}

// Median needs at least one value.
func Median(values []float64) float64 {
	sorted := slices.Sorted(slices.Values(values))
	return (sorted[(len(sorted)-1)/2] + sorted[len(sorted)/2]) / 2
}

// Line is the demand as a function of a day's index.
type Line struct{ Intercept, PerDay float64 }

// At returns the demand of a day.
func (l Line) At(index int) float64 { return l.Intercept + l.PerDay*float64(index) }

// Fit returns a line through the recent demand. Its slope is the median of the slopes between days a whole number of
// weeks apart (the seasonal Theil-Sen estimator), so neither weekends nor a few unusual days tilt it.
// It needs at least minFitDays days.
func Fit(days []Day) Line {
	days = Last(days, FitDays)
	var slopes []float64
	for i, a := range days {
		for _, b := range days[i+1:] {
			if distance := b.Index - a.Index; distance%7 == 0 {
				slopes = append(slopes, (b.Demand-a.Demand)/float64(distance))
			}
		}
	}
	line := Line{PerDay: Median(slopes)} // There is at least one slope: among eight days or more, two share a weekday.

	// The line passes through the mean of the last two weeks, so that its level follows the current demand.
	for _, d := range Last(days, minFitDays) {
		line.Intercept += (d.Demand - line.PerDay*float64(d.Index)) / minFitDays
	}
	return line
}

// MaxHorizon returns how many days ahead a history can check a method that predicts width days at once. The horizon
// takes at most half of the days that remain after the first fit, which leaves the other half for trials.
func MaxHorizon(days []Day, width int) int { return (len(days) - minFitDays - (width - 1)) / 2 }

// Trials yields, oldest first, what was known on each past day, and the width days that began horizon days later.
func Trials(days []Day, horizon, width int) iter.Seq2[[]Day, []Day] {
	return func(yield func(known, actual []Day) bool) {
		for known := minFitDays; known+horizon-1+width <= len(days); known++ {
			if !yield(days[:known], days[known+horizon-1:][:width]) {
				return
			}
		}
	}
}
