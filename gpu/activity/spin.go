package activity

import (
	"cmp"
	"math"
	"time"

	"github.com/varvedb/varve/gpu/allocation"
	"github.com/varvedb/varve/gpu/inventory"
	"github.com/varvedb/varve/gpu/source"
)

// A rank (one process of a distributed job) that waits in a collective operation, such as an NCCL all-reduce, keeps a
// kernel running, so its GPU is fully utilized. It is spinning if it also leaves its memory alone and draws little,
// constant power. The limits were chosen on data of A100s.
const (
	spinWindow       = 10 * time.Minute
	minSpinSamples   = 3
	minSpinUtilized  = 0.95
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

// maxSpinPower returns the watts below which a GPU may be spinning, given the watts that an empty GPU of its model
// draws. Spinning takes A100s and H100s up to about twice their idle power, and more for a model that sleeps when it is
// empty. The result is usualSpinPower clamped to between 2.5 and 4 times idle: 120, 160 and 250 W for 30, 50 and 100 W.
func maxSpinPower(idle float64) float64 { return min(max(usualSpinPower, 2.5*idle), 4*idle) }

// assumedSpinPower stands in for maxSpinPower until an empty GPU of the model has been seen. An H100 spins at about a
// fifth of its rated 700 W, and a B200 at over a quarter of its 1,000 W. Small models need a larger part of their
// rating. The result is usualSpinPower clamped to between 35% and 60% of the rating: 42, 160 and 245 W for 70, 400 and
// 700 W.
func assumedSpinPower(d *allocation.GPU) float64 {
	const ofUnknownModel = 700
	rated := cmp.Or(d.RatedPower, source.Known(d.Reading(source.FieldPowerLimit), ofUnknownModel))
	return max(0.35*rated, min(usualSpinPower, 0.6*rated))
}

// spinPower returns the watts below which a GPU may be spinning.
func (t *Tracker) spinPower(d *allocation.GPU) float64 {
	if idle := t.idlePower[d.Model]; idle > 0 {
		return maxSpinPower(idle)
	}
	return assumedSpinPower(d)
}

// powerSample is in Unix milliseconds, watts and joules.
type powerSample struct {
	time          int64
	power, energy float64
}

// suspicion is the run of samples in which a GPU has looked hung since it last worked.
type suspicion []powerSample

func (run suspicion) last() powerSample {
	if len(run) == 0 {
		return powerSample{}
	}
	return run[len(run)-1]
}

// Observe notes the samples of a step that look hung. Model checkpoints do not hold these samples.
func (t *Tracker) Observe(devices []*inventory.Device) {
	previous := t.suspects
	t.suspects = map[string]suspicion{}
	for _, d := range devices {
		run := previous[d.ID]
		if len(d.Info) > 0 && d.SampleTime > run.last().time {
			run = run.extend(d)
		}
		if len(run) > 0 {
			t.suspects[d.ID] = run
		}
	}
}

// extend returns the run with the latest sample of a GPU, or nil if that sample does not look hung. It keeps only
// enough to cover spinWindow. A missing reading is NaN, and so fails every comparison.
//
// A short idle pause does not end the suspicion. If a GPU hangs from 10:00 to 10:06 and again from 10:09, the earlier
// samples move to 10:03 through 10:09, and their energy likewise, as if it had never paused.
func (run suspicion) extend(d *inventory.Device) suspicion {
	s := powerSample{time: d.SampleTime, power: d.Reading(source.FieldPower), energy: d.Reading(source.FieldEnergy)}
	looksHung := d.Reading(source.FieldUtilization) >= minSpinUtilized &&
		d.Reading(source.FieldMemoryActivity) <= inventory.MaxSpinActivity &&
		source.Known(d.Reading(source.FieldTensorActivity), 0) <= inventory.MaxSpinActivity
	last := run.last()
	switch {
	case d.Reading(source.FieldUtilization) < inventory.BusyThreshold && s.time-last.time <= maxSpinPause.Milliseconds():
		return run
	case !looksHung || math.IsNaN(s.power+s.energy):
		return nil
	// If the sample before s (PreviousTime) is not the last suspect one, the first case has skipped a pause.
	case last.time != 0 && last.time < d.PreviousTime: // Cut the pause out, so that s takes the place of last.
		run = run[:len(run)-1]
		for i := range run {
			run[i].time += s.time - last.time
			run[i].energy += s.energy - last.energy
		}
	}
	run = append(run, s)
	for coversWindow(run[1:]) {
		run = run[1:]
	}
	return run
}

func coversWindow(s []powerSample) bool {
	return len(s) >= minSpinSamples && s[len(s)-1].time-s[0].time >= spinWindow.Milliseconds()
}

// spinning reports whether the suspect samples cover the window with constant power. The power gauge of a working job
// also looks constant if each scrape hits the same phase of its loop, so the energy counter must agree with the gauge.
// Whether the power is low enough is for busyState to check.
func (run suspicion) spinning() bool {
	if !coversWindow(run) {
		return false
	}
	first, last := run[0], run[len(run)-1]
	mean := (last.energy - first.energy) / source.Seconds(last.time-first.time)
	low, high := first.power, first.power
	for _, s := range run {
		low, high = min(low, s.power), max(high, s.power)
	}

	// The energy between two samples must imply a power that is within maxSpinPowerSpan of every gauge value, and so of
	// both high and low. The slack allows for readings that are older than their scrape.
	agrees := func(from, to powerSample) bool {
		span := source.Seconds(to.time - from.time)
		energy := to.energy - from.energy
		slack := mean * maxSampleAge.Seconds()
		minEnergy := (high-mean*maxSpinPowerSpan)*span - slack
		maxEnergy := (low+mean*maxSpinPowerSpan)*span + slack
		return energy >= minEnergy && energy <= maxEnergy
	}
	// Adjacent samples reveal a short burst of work. The whole window, which gets the slack only once, reveals a small
	// but steady difference.
	for i, s := range run[1:] {
		if !agrees(run[i], s) {
			return false
		}
	}
	return high-low <= mean*maxSpinPowerSpan && agrees(first, last)
}
