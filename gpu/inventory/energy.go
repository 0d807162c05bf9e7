package inventory

import (
	"math"

	"github.com/varvedb/varve/gpu/source"
)

// The power gauge shows one instant, which is misleading if a job's loop runs in step with the scrapes. So the energy
// of a GPU with a counter is the counter's increase, at the step that sees it.

// maxEnergyRatio is the factor by which the counter and the gauge can differ. No GPU swings that far between idle and
// full load, and a counter in the wrong unit is off by at least 1,000.
const maxEnergyRatio = 100

// meter notes the energy that a new sample shows. The vitals must include that sample.
func (d *Device) meter() {
	previous := d.counter
	d.counter = source.Known(d.Reading(source.FieldEnergy), 0)
	elapsed := source.Seconds(d.SampleTime - d.PreviousTime)
	// After a long gap, nothing says who has used the energy.
	if previous == 0 || d.counter == 0 || elapsed > source.Lookback.Seconds() {
		d.joules = math.NaN()
		return
	}

	d.joules = max(0, d.counter-previous)
	if d.counter < previous*resetRatio {
		d.joules = d.counter
	}
	byGauge := d.Reading(source.FieldPower) * elapsed
	isRepeated := d.repeats > 0 // The exporter has yet to collect new values, which will include this time.
	isStuck := d.joules < byGauge/maxEnergyRatio && !isRepeated
	hasJumped := d.joules > byGauge*maxEnergyRatio || d.joules > source.MaxWatts*elapsed
	if isStuck || hasJumped {
		d.joules = byGauge
	}
}

// meanPower returns the energy of the current step divided by its length, or NaN.
func (d *Device) meanPower(step *source.Step) float64 {
	if d.counter == 0 || math.IsNaN(d.joules) {
		return d.Reading(source.FieldPower)
	}
	return d.joules / source.Seconds(step.Length())
}
