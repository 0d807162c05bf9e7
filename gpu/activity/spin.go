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
// steady power. The limits were chosen on data of A100s and H100s.
const (
	// spinWindow is the span of ten samples a minute apart, less some jitter. So a hang is certain just before PyTorch's
	// timeout of ten minutes ends it.
	spinWindow = 9*time.Minute - 10*time.Second
	// minTimeout is the span that suffices if the process then ends. Its first sample may still show some work.
	minTimeout = spinWindow - 2*time.Minute
	// minRepeatedTimeout takes the place of that for a process that hangs without any work, as under a watchdog.
	minRepeatedTimeout = spinWindow - 5*time.Minute
	minSpinSamples     = 3
	minSpinUtilized    = 0.95
	maxSpinSMActivity  = 1.0 / 3 // A collective occupies up to 32 of an A100's 108 multiprocessors.
	maxSpinPowerSpan   = 0.15    // Relative to the mean. The power falls by a tenth as a GPU cools.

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

// suspicion is the run of samples in which a GPU has looked hung without a break.
type suspicion struct {
	since  int64         // The time of the first sample.
	recent []powerSample // Only enough to cover spinWindow.
}

func (run suspicion) last() powerSample {
	if len(run.recent) == 0 {
		return powerSample{}
	}
	return run.recent[len(run.recent)-1]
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
		if len(run.recent) > 0 {
			t.suspects[d.ID] = run
		}
	}
}

// readingsLookHung reports whether all that a GPU says about its activity fits a hang. A missing reading is NaN, and so
// fails every comparison, unless it is optional.
func readingsLookHung(d *inventory.Device) bool {
	optional := func(f source.Field) float64 { return source.Known(d.Reading(f), 0) }
	return d.Reading(source.FieldUtilization) >= minSpinUtilized &&
		d.Reading(source.FieldMemoryActivity) <= inventory.MaxSpinActivity &&
		optional(source.FieldTensorActivity) <= inventory.MaxSpinActivity &&
		optional(source.FieldSMActivity) <= maxSpinSMActivity
}

// extend returns the run with the latest sample of a GPU, or an empty one if that sample does not look hung.
func (run suspicion) extend(d *inventory.Device) suspicion {
	s := powerSample{time: d.SampleTime, power: d.Reading(source.FieldPower), energy: d.Reading(source.FieldEnergy)}
	if !readingsLookHung(d) || math.IsNaN(s.power+s.energy) {
		return suspicion{}
	}
	return suspicion{since: cmp.Or(run.since, s.time), recent: tail(append(run.recent, s), spinWindow)}
}

// tail returns the fewest last samples that cover a window, or else all of them.
func tail(s []powerSample, window time.Duration) []powerSample {
	for len(s) > 0 && covers(s[1:], window) {
		s = s[1:]
	}
	return s
}

func covers(s []powerSample, window time.Duration) bool {
	return len(s) >= minSpinSamples && s[len(s)-1].time-s[0].time >= window.Milliseconds()
}

// hasUsedMore reports whether the energy counter shows more than some watts between the last two samples.
func (run suspicion) hasUsedMore(watts float64) bool {
	if len(run.recent) < 2 {
		return false
	}
	from, to := run.recent[len(run.recent)-2], run.last()
	return to.energy-from.energy > watts*(source.Seconds(to.time-from.time)+maxSampleAge.Seconds())
}

// isSteadyFor reports whether the last samples cover a window with steady power. The power gauge of a working job also
// looks steady if each scrape hits the same phase of its loop, so the energy counter must agree with the gauge.
// Whether the power is low enough is for busyState to check.
func (run suspicion) isSteadyFor(window time.Duration) bool {
	samples := tail(run.recent, window)
	if !covers(samples, window) {
		return false
	}
	first, last := samples[0], run.last()
	mean := (last.energy - first.energy) / source.Seconds(last.time-first.time)
	low, high := first.power, first.power
	for _, s := range samples {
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
	for i, s := range samples[1:] {
		if !agrees(samples[i], s) {
			return false
		}
	}
	return high-low <= mean*maxSpinPowerSpan && agrees(first, last)
}
