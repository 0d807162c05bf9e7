package demand

import (
	"math"
	"slices"

	"github.com/varvedb/varve/gpu/capacity/tally"
)

// The peak of some days is the demand that the wanted share of their hours does not exceed. To predict the peak of a
// week, the hours of the last four weeks are moved along the trend to the middle of that week.
const (
	weekDays  = 7
	monthDays = 28
	// fitDays is the most days to which a trend is fitted, and minFitDays the least.
	fitDays    = 91
	minFitDays = 14
	// minDays is the shortest history that leaves room for trials after the first fit.
	minDays = minFitDays + 14
	// horizonDays is how far ahead anything is predicted.
	horizonDays = 730
)

// load is the demand of a day, in GPUs. A history lists its days in order, and may lack some.
type load struct {
	index int       // See indexOf.
	hours []float64 // The mean of each hour.
}

// line gives the peak of the week that begins on a day.
type line struct{ intercept, perDay float64 }

func (l line) at(index int) float64 { return max(0, l.intercept+l.perDay*float64(index)) }

// fit needs at least minFitDays days. The slope is the median of the slopes between days a whole number of weeks apart
// (the seasonal Theil-Sen estimator), so neither weekends nor a few unusual days tilt it.
func fit(days []load, share float64) line {
	days = last(days, fitDays)
	means := make([]float64, len(days))
	var slopes []float64
	for i, b := range days {
		means[i] = tally.Mean(b.hours)
		for k, a := range days[:i] {
			if distance := b.index - a.index; distance%weekDays == 0 {
				slopes = append(slopes, (means[i]-means[k])/float64(distance))
			}
		}
	}
	perDay := median(slopes) // There is at least one slope: among eight days or more, two share a weekday.
	return line{intercept: peakOf(last(days, monthDays), perDay, weekDays/2, share), perDay: perDay}
}

// peakOf returns the peak of some days, after it has moved their hours along a slope to the day with the given index.
func peakOf(days []load, perDay float64, index int, share float64) float64 {
	var hours []float64
	for _, d := range days {
		for _, demand := range d.hours {
			hours = append(hours, demand+perDay*float64(index-d.index))
		}
	}
	slices.Sort(hours)
	return hours[int(roundUp(share*float64(len(hours))))-1]
}

// predictor predicts peaks, and knows how the same method has done on each earlier day.
type predictor struct {
	days  []load
	lines []line    // By the number of days that were known.
	peaks []float64 // Of the week that begins with each day.
}

// newPredictor needs at least minDays days.
func newPredictor(days []load, share float64) *predictor {
	p := &predictor{days: days, lines: make([]line, len(days)+1)}
	for known := minFitDays; known <= len(days); known++ {
		p.lines[known] = fit(days[:known], share)
	}
	for first := range len(days) - weekDays + 1 {
		p.peaks = append(p.peaks, peakOf(days[first:][:weekDays], 0, 0, share))
	}
	return p
}

func (p *predictor) line() line { return p.lines[len(p.days)] }

// estimate is the predicted peak of a week, in GPUs.
type estimate struct {
	peak Range // It reaches as far to either side as the largest miss in the trials.
	// meanError is the mean miss in the trials, which looked triedDays ahead.
	meanError         float64
	trials, triedDays int
}

// predict returns the peak of the week that begins on a day after the history.
func (p *predictor) predict(index int) estimate {
	ahead := index - p.days[len(p.days)-1].index
	// The trials look ahead by at most half of the days that remain after the first fit, which leaves them the other half.
	tried := min(ahead, (len(p.peaks)-minFitDays)/2)
	// Beyond that, the misses grow with the distance from the middle of the days that the line was placed on.
	const lever = (monthDays + weekDays) / 2
	growth := float64(ahead+lever) / float64(tried+lever)
	var misses []float64
	for known := minFitDays; known+tried <= len(p.peaks); known++ {
		first := known + tried - 1
		misses = append(misses, growth*math.Abs(p.lines[known].at(p.days[first].index)-p.peaks[first]))
	}
	misses = last(misses, fitDays) // A site changes, and its errors grow with its size.
	peak, margin := p.line().at(index), slices.Max(misses)
	return estimate{
		peak:      Range{peak, max(0, peak-margin), peak + margin},
		meanError: tally.Mean(misses), trials: len(misses), triedDays: tried,
	}
}

// roundUp is like math.Ceil, but ignores the error of floating point, so that 8.0000001 GPUs are not 9.
func roundUp(v float64) float64 { return math.Ceil(math.Round(v*1e6) / 1e6) }

// last returns the last n elements, or all if there are fewer.
func last[T any](all []T, n int) []T { return all[max(0, len(all)-n):] }

// median needs at least one value.
func median(values []float64) float64 {
	sorted := slices.Sorted(slices.Values(values))
	return (sorted[(len(sorted)-1)/2] + sorted[len(sorted)/2]) / 2
}
