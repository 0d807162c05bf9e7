package inventory

import (
	"cmp"
	"slices"
	"time"

	"github.com/varvedb/varve/gpu/source"
)

// A low utilization books a team's time as waste, and exporters get it wrong: a relabeling scales it, or a driver
// leaves it at 0. So it counts only if the GPU's other readings agree. One that is stuck at 100% would pass for a hang.

// workingPower returns the watts that the GPU does not reach without work. With a context and locked clocks, an idle
// GPU can exceed half of its rating.
func (d *Device) workingPower() float64 {
	const ratingOfUnknownModel = 750
	return cmp.Or(d.RatedPower, ratingOfUnknownModel) * 2 / 3
}

// A metric that samples an instant is contradicted at each pause of a job that works in bursts. To replace only its low
// samples would inflate the mean, so all are replaced while burstWindow holds two such pauses.
const burstWindow = 15 * time.Minute

// checkUtilization replaces a contradicted utilization with that of the next metric, or with none.
func (d *Device) checkUtilization() {
	i := slices.IndexFunc(d.readings, func(r *source.Row) bool { return r.Field == source.FieldUtilization })
	if i < 0 {
		return
	}
	first := d.readings[i]
	next := d.nextUtilization(first)
	isLow := first.Value < BusyThreshold
	isReplaced := isLow && next != nil && contradicts(next, first)
	if isReplaced && d.SampleTime > d.replaced[0] {
		d.replaced = [2]int64{d.SampleTime, d.replaced[0]}
	}

	worksInBursts := d.SampleTime-d.replaced[1] < burstWindow.Milliseconds()
	switch {
	case first.Value >= 1 && next != nil && next.Value == 0 && d.showsRest():
		d.readings[i] = next
	case isReplaced, worksInBursts && next != nil && next.Value >= BusyThreshold:
		d.readings[i] = next
	case isLow && d.showsWork(first, next != nil):
		d.Contradicted = first
		d.readings = slices.Delete(d.readings, i, i+1)
		return
	}
	d.Utilizations = slices.DeleteFunc(d.Utilizations, func(r *source.Row) bool { return r.Read != d.readings[i].Read })
}

// maxSamplingNoise is by how much two readings of a lightly used GPU can differ, because they cover different times.
const maxSamplingNoise = 0.1

// contradicts reports whether an activity is too high for a low utilization.
func contradicts(activity, utilization *source.Row) bool {
	return activity.Value >= utilization.Value+maxSamplingNoise
}

// nextUtilization returns the highest utilization that another metric shows beside a row, or nil.
func (d *Device) nextUtilization(first *source.Row) (next *source.Row) {
	for _, r := range d.Utilizations {
		if r.Read != first.Read && (next == nil || r.Value > next.Value) && !d.predates(r, first) {
			next = r
		}
	}
	return next
}

// showsWork reports whether other readings contradict a low utilization. isConfirmed says that a second one is low too.
func (d *Device) showsWork(utilization *source.Row, isConfirmed bool) bool {
	var isActive, drawsPower, measuresSMs bool
	for _, r := range d.readings {
		switch r.Field {
		case source.FieldSMActivity, source.FieldTensorActivity, source.FieldMemoryActivity:
			isActive = isActive || (contradicts(r, utilization) && !d.predates(r, utilization))
			measuresSMs = measuresSMs || r.Field == source.FieldSMActivity
		case source.FieldPower:
			drawsPower = r.Value > d.workingPower() && !d.predates(r, utilization)
		}
	}
	if isConfirmed { // It takes two signs of work to outweigh two utilizations.
		return isActive && drawsPower
	}
	return isActive || (drawsPower && !measuresSMs) // Idle SMs confirm the utilization against power.
}

// showsRest reports whether the GPU's other readings all say that no kernel runs. A hung GPU has some SM activity.
func (d *Device) showsRest() bool {
	isActive := func(f source.Field) bool { return d.Reading(f) > 0 }
	activities := []source.Field{source.FieldSMActivity, source.FieldTensorActivity, source.FieldMemoryActivity}
	return d.Reading(source.FieldPower) < d.workingPower()/2 && !slices.ContainsFunc(activities, isActive)
}

// predates reports whether a row is known to be from an earlier scrape than another. Without stale markers, the
// readings of a workload that has ended remain for the whole lookback.
func (d *Device) predates(r, other *source.Row) bool {
	if r.LabelSet == other.LabelSet {
		return false
	}
	at := d.scrapeTime(r)
	return at != 0 && at < d.scrapeTime(other)
}
