package inventory

import (
	"math"
	"slices"
	"strconv"

	"github.com/varvedb/varve/gpu/source"
)

// An exporter keeps reporting a GPU's last XID, and a harmless code often overwrites a fatal one. So a GPU has two
// state machines: Device.xid tells new errors from old ones, and the latch Device.fault holds the worst error until a
// repair.

// event is an XID. The zero value means none.
type event struct {
	state xidState
	code  int
	time  int64 // When a dated XID occurred.
}

func (e event) labels() []string {
	return []string{"xid", strconv.Itoa(e.code), "class", xidClass(e.code)}
}

func (e event) reason() string { return reasonXID + " " + strconv.Itoa(e.code) }

// follows reports whether an XID is known to be newer than another.
func (e event) follows(other event) bool {
	return e.state == dated && (other.state != dated || e.time > other.time)
}

type xidState int

const (
	noXID     xidState = iota
	inherited          // The GPU had the XID when it was first seen, so the XID may be months old.
	dated              // The time of the XID is known.
)

// xidTransitions gives the state of a reported XID, by the state of the GPU's last XID and by what the sample shows.
var xidTransitions = [...]struct{ firstSample, repeat, change xidState }{
	noXID:     {firstSample: inherited, repeat: dated, change: dated},
	inherited: {firstSample: inherited, repeat: inherited, change: dated},
	dated:     {firstSample: inherited, repeat: dated, change: dated},
}

type latchState int

const (
	unlatched latchState = iota
	latched              // The GPU needs a reset or a reboot.
	lost                 // It has lost its bus or its power, and its exporter only repeats the last readings.
	backOnBus            // It had fallen off the bus, but its readings change again.
)

// repairSign is something that may show that a GPU has been repaired.
type repairSign int

const (
	driverReload repairSign = iota // The energy counter has been reset.
	cleared                        // An operator says that the GPU is healthy.
	codeGone                       // The exporter no longer reports the latched code.
)

// releasesLatch says which signs release the latch in each state. In any state, a worse XID sets the latch. A GPU that
// is back on the bus without its code has been rebooted, even if its energy counter is absent or has already passed
// its old value.
var releasesLatch = [...][3]bool{
	unlatched: {},
	latched:   {driverReload: true, cleared: true, codeGone: false},
	lost:      {driverReload: true, cleared: true, codeGone: false},
	backOnBus: {driverReload: true, cleared: true, codeGone: true},
}

func (d *Device) latchState() latchState {
	switch {
	case d.fault.state == noXID:
		return unlatched
	case xidClass(d.fault.code) == classNode && d.changes < minLiveChanges:
		return lost
	case d.fault.code == xidOffTheBus:
		return backOnBus
	}
	return latched
}

func (d *Device) maybeReleaseLatch(sign repairSign) {
	if releasesLatch[d.latchState()][sign] {
		d.fault = event{}
	}
}

// reportedXIDs returns the rows that have the GPU's XIDs since the previous step, in any order. Of the current rows,
// only the largest value of each XID label counts. Otherwise two exporters with different codes would seem to take
// turns with new errors.
func (d *Device) reportedXIDs() (rows []*source.Row) {
	var current []*source.Row
	for _, r := range d.xids {
		sameSeries := func(o *source.Row) bool { return o.LabelSet == r.LabelSet && o.IsEvidence() != r.IsEvidence() }
		sameSample := func(o *source.Row) bool { return sameSeries(o) && o.Value == r.Value }
		isBoth := slices.ContainsFunc(d.xids, sameSample) // It is current, and was scraped since the previous step.
		switch {
		case r.IsEvidence() && !isBoth:
			rows = append(rows, r)
		case r.IsEvidence(): // Its current row stands for it.
		case isBoth || !slices.ContainsFunc(d.xids, sameSeries): // Otherwise, newer samples have replaced it.
			current = d.choose(current, r, func(o *source.Row) bool { return o.First(o.Labels.XID) == r.First(r.Labels.XID) })
		}
	}
	return append(rows, current...)
}

// supersedes reports whether an XID rather than another becomes the GPU's last one, after last. Of several new errors
// that is the gravest, so that it shows for a step. The one that has overwritten it follows at the next step.
func (e event) supersedes(other, last event) bool {
	isNew, isOtherNew := e.follows(last), other.follows(last)
	switch {
	case other.state == noXID:
		return true
	case isNew != isOtherNew:
		return isNew
	case !isNew && e.time != other.time:
		return e.follows(other)
	}
	return compareXIDs(e.code, other.code) > 0
}

// updateXID applies the XIDs of new samples. Those without a time of their own count from seenAt.
func (d *Device) updateXID(seenAt int64) {
	newest := event{}
	for _, r := range d.reportedXIDs() {
		e := d.eventOf(r, seenAt)
		if e.code <= 0 {
			continue
		}
		if e.supersedes(newest, d.xid) {
			newest = e
		}
		if !r.IsEvidence() { // Evidence can be from before a reset.
			d.xidSeen = d.SampleTime
		}
	}
	if newest.follows(d.xid) && xidRank(newest.code) > xidRank(d.fault.code) {
		d.fault = newest
		d.changes = 0
	}

	// A code is forgotten only after MinSilence, or else a code that a few scrapes lack would return as a new event. The
	// latched code need not wait, because it does not outrank itself.
	mayForget := d.xid.code == d.fault.code || d.PreviousTime-d.xidSeen >= source.MinSilence.Milliseconds()
	if newest.state != noXID {
		d.xid = newest
	} else if mayForget {
		d.xid = event{}
	}
	if d.xid.code != d.fault.code {
		d.maybeReleaseLatch(codeGone)
	}
}

// eventOf returns the XID of a row.
func (d *Device) eventOf(r *source.Row, seenAt int64) event {
	code, at, isRepeat := d.readXID(r, seenAt)
	next := xidTransitions[d.xid.state]
	state := next.change
	if d.PreviousTime == 0 {
		state = next.firstSample
	} else if isRepeat {
		state = next.repeat
	}
	if state == dated {
		return event{state: dated, code: code, time: at}
	}

	// However old a fatal XID is, it counts from now on if the GPU has not recovered.
	isUnreadable := math.IsNaN(d.Reading(source.FieldPower)) && math.IsNaN(d.Reading(source.FieldTemperature))
	if xidRank(code) > 0 && (d.frozen() || isUnreadable) {
		return event{state: dated, code: code, time: seenAt}
	}
	return event{state: inherited, code: code}
}

// readXID returns the code of a row, its time, and whether it occurred before the previous sample.
func (d *Device) readXID(r *source.Row, seenAt int64) (code int, at int64, isRepeat bool) {
	if labeled, err := strconv.Atoi(r.First(r.Labels.XID)); err == nil { // This exporter has the time in the value.
		at = source.Millis(r.Value)
		return labeled, at, at <= d.PreviousTime
	}
	if code = int(r.Value); code == d.xid.code {
		return code, d.xid.time, true
	}
	return code, seenAt, false
}
