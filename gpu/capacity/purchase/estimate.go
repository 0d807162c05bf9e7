package purchase

import (
	"math"
	"slices"

	"github.com/varvedb/varve/gpu/capacity/trend"
)

// The peak of some days is the demand that the wanted share of their hours does not exceed. A method predicts the peak
// of a future week from the hours of the last four weeks: either as they were, or moved along the trend.
const (
	methodLastMonth = "last month"
	methodTrend     = "trend"

	weekDays  = 7
	monthDays = 28

	// The trend is used only if its error has been below this part of the error without it. Trials overlap, so a
	// narrow lead is mostly chance.
	maxErrorOfTrend = 0.5
)

// estimate is the predicted peak of a week, in GPUs.
type estimate struct {
	peak   float64
	margin float64 // The largest error in the trials. The range reaches this far to either side.
	method string
	// meanError is the mean absolute error that the method has made in some trials at the same horizon.
	meanError float64
	trials    int
}

// estimatePeak predicts the week that begins horizon days after the last day, as last month unless the trend has done
// far better on these days. The horizon must be from 1 to trend.MaxHorizon.
func estimatePeak(days []trend.Day, horizon int, share float64) estimate {
	// Only recent trials count, because a site changes, and its errors grow with its size.
	trials := max(horizon, trend.FitDays)
	firstKnown := len(days) - (horizon + weekDays - 1) - (trials - 1)
	var flatErrors, trendErrors []float64
	for known, week := range trend.Trials(days, horizon, weekDays) {
		if len(known) < firstKnown {
			continue
		}
		actual := peakOf(week, 0, 0, share)
		flat, sloped := predictions(known, week[0].Index, share)
		flatErrors = append(flatErrors, math.Abs(flat-actual))
		trendErrors = append(trendErrors, math.Abs(sloped-actual))
	}

	flat, sloped := predictions(days, days[len(days)-1].Index+horizon, share)
	if trend.Mean(trendErrors) < maxErrorOfTrend*trend.Mean(flatErrors) {
		return newEstimate(methodTrend, sloped, trendErrors)
	}
	return newEstimate(methodLastMonth, flat, flatErrors)
}

func newEstimate(method string, peak float64, errors []float64) estimate {
	return estimate{
		peak: peak, margin: slices.Max(errors), method: method, meanError: trend.Mean(errors), trials: len(errors),
	}
}

// predictions returns what each method predicts for the week that begins on the day with the given index.
func predictions(known []trend.Day, index int, share float64) (flat, sloped float64) {
	month := trend.Last(known, monthDays)
	midweek := index + weekDays/2
	return peakOf(month, 0, midweek, share), peakOf(month, trend.Fit(known).PerDay, midweek, share)
}

// peakOf returns the peak of some days, after it has moved their hours along a slope to the day with the given index.
func peakOf(days []trend.Day, perDay float64, index int, share float64) float64 {
	var hours []float64
	for _, d := range days {
		for _, demand := range d.Hours {
			hours = append(hours, demand+perDay*float64(index-d.Index))
		}
	}
	return max(0, quantile(hours, share))
}

// quantile returns the smallest of the values that a share of them does not exceed.
func quantile(values []float64, share float64) float64 {
	rank := int(roundUp(share * float64(len(values))))
	return slices.Sorted(slices.Values(values))[rank-1]
}

// roundUp is like math.Ceil, but ignores the error of floating point, so that 8.0000001 GPUs are not 9.
func roundUp(v float64) float64 { return math.Ceil(math.Round(v*1e6) / 1e6) }
