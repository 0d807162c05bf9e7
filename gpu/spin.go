package gpu

import (
	"cmp"
	"math"
	"slices"
	"time"
)

// A rank (one process of a distributed job) that waits in a collective operation, such as an NCCL all-reduce, keeps a
// kernel running, so its GPU is fully utilized. It is spinning if it also leaves its memory alone and draws little,
// constant power. The limits were chosen on data of A100s.
const (
	spinWindow       = 10 * time.Minute
	minSpinSamples   = 3
	minSpinUtilized  = 0.95
	maxSpinActivity  = 0.01 // Of the memory and of the tensor cores.
	maxSpinPowerSpan = 0.05 // Relative to the mean.
	// maxSpinPause allows for a watchdog that restarts a hung job, which then hangs again.
	maxSpinPause = 5 * time.Minute

	// maxSampleAge is how much older than its scrape a reading may be. It is dcgm-exporter's default collection interval.
	maxSampleAge = 30 * time.Second
	// maxEmptyBytes is the memory in use up to which a GPU that nobody holds has no process.
	maxEmptyBytes = 1 << 30
)

// usualSpinPower is in watts. Few models that draw less are doing any work.
const usualSpinPower = 160

// maxSpinPower returns the watts below which a GPU may be spinning, given those of an empty one of its model.
// Spinning takes A100s and H100s up to about twice their idle power, and more for a model that sleeps when it is empty.
// The result is usualSpinPower clamped to between 2.5 and 4 times idle: 120, 160 and 250 W for 30, 50 and 100 W.
func maxSpinPower(idle float64) float64 { return min(max(usualSpinPower, 2.5*idle), 4*idle) }

// assumedSpinPower stands in for maxSpinPower until an empty GPU of the model has been seen. An H100 spins at about a
// fifth of its rated 700 W, and a B200 at over a quarter of its 1,000 W. Small models need a larger part.
// The result is usualSpinPower clamped to between 35% and 60% of the rating: 42, 160 and 245 W for 70, 400 and 700 W.
func (d *device) assumedSpinPower() float64 {
	const ofUnknownModel = 700
	rated := cmp.Or(d.ratedPower, known(d.reading(fieldPowerLimit), ofUnknownModel))
	return max(0.35*rated, min(usualSpinPower, 0.6*rated))
}

// powerSample is in Unix milliseconds, watts and joules.
type powerSample struct {
	time          int64
	power, energy float64
}

// updateSuspicion extends or clears d.suspect, the run of samples in which the GPU looks hung. It keeps only enough to
// cover spinWindow. A missing reading is NaN, and so fails every comparison.
//
// A short idle pause does not end the suspicion. If a GPU hangs from 10:00 to 10:06 and again from 10:09, the earlier
// samples move to 10:03 through 10:09, and their energy likewise, as if it had never paused.
func (d *device) updateSuspicion() {
	s := powerSample{time: d.sampleTime, power: d.reading(fieldPower), energy: d.reading(fieldEnergy)}
	looksHung := d.reading(fieldUtilization) >= minSpinUtilized && d.reading(fieldMemoryActivity) <= maxSpinActivity &&
		known(d.reading(fieldTensorActivity), 0) <= maxSpinActivity
	var last powerSample
	if n := len(d.suspect); n > 0 {
		last = d.suspect[n-1]
	}
	switch {
	case d.reading(fieldUtilization) < busyThreshold && s.time-last.time <= maxSpinPause.Milliseconds():
		return
	case !looksHung || math.IsNaN(s.power+s.energy):
		d.suspect = nil
		return
	// If the sample before s (previousTime) is not the last suspect one, the first case has skipped a pause.
	case last.time != 0 && last.time < d.previousTime: // Cut the pause out, so that s takes the place of last.
		d.suspect = d.suspect[:len(d.suspect)-1]
		for i := range d.suspect {
			d.suspect[i].time += s.time - last.time
			d.suspect[i].energy += s.energy - last.energy
		}
	}
	d.suspect = append(d.suspect, s)
	for coversWindow(d.suspect[1:]) {
		d.suspect = d.suspect[1:]
	}
}

// looksHung reports whether the latest sample is suspect.
func (d *device) looksHung() bool {
	return len(d.suspect) > 0 && d.suspect[len(d.suspect)-1].time == d.sampleTime
}

func coversWindow(s []powerSample) bool {
	return len(s) >= minSpinSamples && s[len(s)-1].time-s[0].time >= spinWindow.Milliseconds()
}

// spinning reports whether the suspect samples cover the window with constant power. The power gauge of a working job
// also looks constant if each scrape hits the same phase of its loop, so the energy counter must agree with the gauge.
// Whether the power is low enough is for the classifier in activity.go to check.
func (d *device) spinning() bool {
	if !coversWindow(d.suspect) {
		return false
	}
	first, last := d.suspect[0], d.suspect[len(d.suspect)-1]
	mean := (last.energy - first.energy) / seconds(last.time-first.time)
	low, high := first.power, first.power
	for _, s := range d.suspect {
		low, high = min(low, s.power), max(high, s.power)
	}

	// The energy between two samples must imply a power that is within maxSpinPowerSpan of every gauge value, and so of
	// both high and low. The slack allows for readings that are older than their scrape.
	agrees := func(from, to powerSample) bool {
		span := seconds(to.time - from.time)
		energy := to.energy - from.energy
		slack := mean * maxSampleAge.Seconds()
		minEnergy := (high-mean*maxSpinPowerSpan)*span - slack
		maxEnergy := (low+mean*maxSpinPowerSpan)*span + slack
		return energy >= minEnergy && energy <= maxEnergy
	}
	// Adjacent samples reveal a short burst of work. The whole window, which gets the slack only once, reveals a small
	// but steady difference.
	for i, s := range d.suspect[1:] {
		if !agrees(d.suspect[i], s) {
			return false
		}
	}
	return high-low <= mean*maxSpinPowerSpan && agrees(first, last)
}

// isEmpty reports whether a GPU that has just been recorded shows the power that its model needs to do nothing.
func (d *device) isEmpty() bool {
	return len(d.holders) == 0 && d.reading(fieldUtilization) == 0 && d.reading(fieldPower) > 0 &&
		known(d.memory(fieldMemoryUsed), 0) <= maxEmptyBytes
}

// upperMedian sorts the values, and returns the middle one or the larger of the middle two, or NaN if there are none.
func upperMedian(values []float64) float64 {
	if len(values) == 0 {
		return math.NaN()
	}
	slices.Sort(values)
	return values[len(values)/2]
}
