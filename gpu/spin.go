package gpu

import (
	"math"
	"slices"
	"time"
)

// A rank that waits in a collective keeps a kernel running, so its GPU is fully utilized. It is spinning if it also
// leaves its memory alone and draws little, constant power. The limits were chosen on data of A100s.
const (
	spinWindow        = 10 * time.Minute
	minSpinSamples    = 3
	minSpinUtilized   = 0.95
	maxSpinActivity   = 0.01 // Of the memory and of the tensor cores.
	maxSpinPowerSpan  = 0.05 // Relative to the mean.
	maxSpinPowerRatio = 2.5  // To the power of an empty GPU.

	// maxSampleAge is how much older than its scrape a reading may be. It is dcgm-exporter's default collection interval.
	maxSampleAge = 30 * time.Second
	// maxEmptyBytes is the memory in use up to which a GPU that nobody holds has no process.
	maxEmptyBytes = 1 << 30
)

// powerSample is in Unix milliseconds, watts and joules.
type powerSample struct {
	time          int64
	power, energy float64
}

// updateSuspicion adds a new sample to the suspect ones, or forgets them. It keeps only enough to cover the window.
func (d *device) updateSuspicion() {
	s := powerSample{d.sampleTime, d.reading(fieldPower), d.reading(fieldEnergy)}
	looksHung := d.reading(fieldUtilization) >= minSpinUtilized && d.reading(fieldMemoryActivity) <= maxSpinActivity &&
		known(d.reading(fieldTensorActivity), 0) <= maxSpinActivity
	if !looksHung || math.IsNaN(s.power+s.energy) {
		d.suspect = nil
		return
	}
	d.suspect = append(d.suspect, s)
	for coversWindow(d.suspect[1:]) {
		d.suspect = d.suspect[1:]
	}
}

func coversWindow(s []powerSample) bool {
	return len(s) >= minSpinSamples && s[len(s)-1].time-s[0].time >= spinWindow.Milliseconds()
}

// spinning reports whether the suspect samples cover the window with constant power. A gauge can hit the same pause of
// a job several times, so the energy counter must agree with it.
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
	agrees := func(from, to powerSample) bool {
		span, energy := seconds(to.time-from.time), to.energy-from.energy
		slack := mean * maxSampleAge.Seconds()
		return energy >= (high-mean*maxSpinPowerSpan)*span-slack && energy <= (low+mean*maxSpinPowerSpan)*span+slack
	}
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

// median returns NaN if there are no values. It sorts them.
func median(values []float64) float64 {
	if len(values) == 0 {
		return math.NaN()
	}
	slices.Sort(values)
	return values[len(values)/2]
}
