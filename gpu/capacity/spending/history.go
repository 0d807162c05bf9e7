package spending

import (
	"math"
	"slices"

	"github.com/varvedb/varve/gpu/capacity/tally"
)

// Method describes the projection for the readers of a report.
const Method = "The projection expects each remaining day to be like the same weekday in the last eight weeks, of " +
	"which the recent ones count most, at that day's prices. It expects nothing of a team that has held no GPU for two " +
	"weeks. The error is the mean by which this method has missed in the last 13 weeks, as many days ahead. Beyond " +
	"four weeks, or as far as a short history reaches, the error is scaled up in proportion, and the real uncertainty " +
	"is larger."

const (
	daysPerWeek = 7
	// A projection averages projectedWeeks weeks, each of which counts weekDecay times as much as the next. Both were
	// chosen by backtests; see benchmarks/results/operations.md.
	projectedWeeks = 8
	weekDecay      = 0.7
	// recentWeeks is the number of weeks in which each weekday must be known at least once.
	recentWeeks = 2
	// maxTestedDays is the furthest that pastError looks ahead, and minTests the least number of its tests.
	maxTestedDays = 4 * daysPerWeek
	minTests      = 7
	// usualWeeks is the number of weeks from which usualDay is taken, of which it needs minUsualWeeks.
	usualWeeks    = 4
	minUsualWeeks = 2
)

// history has an account's amount on each of some consecutive whole days, up to yesterday. It is NaN on the days that
// say nothing about the account.
type history []float64

// weeksBefore returns the amount of the day that is some weeks before a day of the next week, or NaN.
func (h history) weeksBefore(daysAhead, weeks int) float64 {
	if i := len(h) + daysAhead - weeks*daysPerWeek; i >= 0 {
		return h[i]
	}
	return math.NaN()
}

// nextWeek returns the expected amounts of today and the next six days, which all later weeks repeat. An amount is NaN
// if its weekday is unknown in all recent weeks.
func (h history) nextWeek() (week [daysPerWeek]float64) {
	for day := range week {
		var sum, weights float64
		weight := 1.0
		for weeks := 1; weeks <= projectedWeeks; weeks++ {
			if weeks > recentWeeks && weights == 0 {
				break
			}
			if amount := h.weeksBefore(day, weeks); !math.IsNaN(amount) {
				sum += weight * amount
				weights += weight
			}
			weight *= weekDecay
		}
		week[day] = sum / weights
	}
	return week
}

// pastError returns the mean absolute error of the total that nextWeek would have given for a number of days, as of
// each earlier day. It tests as far ahead as the history allows, and scales the result to all days. It is NaN if too
// few days allow any test.
func (h history) pastError(days float64) float64 {
	if days == 0 {
		return 0
	}
	var weeks [][daysPerWeek]float64 // As of each day.
	for today := range h {
		weeks = append(weeks, h[:today].nextWeek())
	}
	for ahead := min(int(math.Ceil(days)), maxTestedDays); ahead > 0; ahead-- {
		if misses := h.dailyErrors(weeks, ahead); len(misses) >= minTests {
			return days * tally.Mean(misses)
		}
	}
	return math.NaN()
}

// dailyErrors returns, for each day that allows the test, by how much its expected week missed the mean of some days.
func (h history) dailyErrors(weeks [][daysPerWeek]float64, ahead int) (all []float64) {
	differences := make([]float64, 0, ahead)
	for today := daysPerWeek; today+ahead <= len(h); today++ {
		differences = differences[:0]
		for i, actual := range h[today : today+ahead] {
			if !math.IsNaN(actual) {
				differences = append(differences, weeks[today][i%daysPerWeek]-actual)
			}
		}
		if daily := tally.Mean(differences); !math.IsNaN(daily) {
			all = append(all, math.Abs(daily))
		}
	}
	return all
}

// usualDay returns the highest of the weekdays' medians, so that no weekly pattern makes a day unusual. It is NaN for
// an account that is new, or that usually spends nothing.
func (h history) usualDay() float64 {
	before := h[:len(h)-1] // Yesterday overlaps the 24 hours that are compared with the result.
	usual := 0.0
	for day := range daysPerWeek {
		var amounts []float64
		for weeks := 1; weeks <= usualWeeks; weeks++ {
			if amount := before.weeksBefore(day, weeks); !math.IsNaN(amount) {
				amounts = append(amounts, amount)
			}
		}
		if len(amounts) < minUsualWeeks {
			return math.NaN()
		}
		slices.Sort(amounts)
		usual = max(usual, amounts[len(amounts)/2])
	}
	if usual == 0 {
		return math.NaN()
	}
	return usual
}
