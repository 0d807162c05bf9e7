package inventory

import (
	"slices"

	"github.com/varvedb/varve/gpu/source"
)

// presence says whether a GPU has a current sample, and what the lack of a sample means.
//
// One look does not show that a GPU is gone. When its pod changes, so do its series, and behind an HA pair the old
// series can end with one server's scrape while the new series begin with the other server's scrape, up to a scrape
// interval later.
type presence int

const (
	present presence = iota
	absent           // Its series have ended, but others may be about to begin.
	missing          // A further scrape has not brought it back.
)

func (d *Device) updatePresence(step *source.Step) {
	if d.Reporting(step.Time) {
		d.presence = present
		return
	}
	d.lastAbsent = step.Time
	switch {
	case len(d.Info) > 0: // Without stale markers, the GPU has been overdue for minutes.
		d.presence = missing
	case d.presence == present:
		// The second look is two intervals after the last sample. The estimated interval is far too long for a GPU
		// that is new or has just rebooted, so it is capped at the time since that sample.
		d.presence = absent
		interval := min(d.interval, step.Time-d.SampleTime)
		d.secondLook = d.SampleTime + min(2*interval, source.Lookback.Milliseconds())
	case d.sighted == step.Time: // The GPU has reported since the last look, so this is another gap.
		if d.presence == missing {
			d.presence = absent
			d.secondLook = step.Time
		}
	case step.Time >= d.secondLook:
		d.presence = missing
	}
}

// LacksGPUs reports whether any GPU is absent or missing, so that the next step needs the rows of source.FieldSighting.
func (t *Tracker) LacksGPUs() bool {
	return slices.ContainsFunc(t.Devices, func(d *Device) bool { return d.presence != present })
}

// IsMissing reports whether a second look has confirmed that the GPU does not report, although it should.
func (d *Device) IsMissing() bool { return d.presence == missing && !d.Omitted }

// AwaitsSecondLook reports whether the GPU has stopped reporting, but may be about to go on.
func (d *Device) AwaitsSecondLook() bool { return d.presence == absent && !d.Omitted }

// Outlasts reports whether the GPU has had two samples in a row since the last sample of another GPU. A single sample
// would not show that only the other GPU has vanished: behind an HA pair, the GPUs of a node can fall silent, or
// return, a scrape apart.
func (d *Device) Outlasts(other *Device) bool {
	return d.PreviousTime > max(d.lastAbsent, other.SampleTime)
}

// Reporting reports whether the GPU has a current sample at time t.
func (d *Device) Reporting(t int64) bool { return len(d.Info) > 0 && !d.Overdue(t) }

// Overdue reports whether the GPU has had no sample for too long at time t.
func (d *Device) Overdue(t int64) bool {
	return d.Late(t) && t-d.SampleTime > source.MinSilence.Milliseconds()
}

// Late reports whether the GPU has missed a scrape at time t.
func (d *Device) Late(t int64) bool { return t-d.SampleTime > d.interval*3/2 }
