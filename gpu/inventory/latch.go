package inventory

import (
	"math"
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

// updateXID applies the XIDs of a new sample.
func (d *Device) updateXID() {
	newest := event{}
	for _, r := range d.xids {
		e := d.eventOf(r)
		if e.code <= 0 {
			continue
		}
		if e.follows(d.xid) && xidRank(e.code) > xidRank(d.fault.code) {
			d.fault = e
			d.changes = 0
		}
		if newest.state == noXID || e.follows(newest) {
			newest = e
		}
	}

	// A code is forgotten only after MinSilence, or else a code that a few scrapes lack would return as a new event. The
	// latched code need not wait, because it does not outrank itself.
	mayForget := d.xid.code == d.fault.code || d.PreviousTime-d.xidSeen >= source.MinSilence.Milliseconds()
	if newest.state != noXID {
		d.xid = newest
		d.xidSeen = d.SampleTime
	} else if mayForget {
		d.xid = event{}
	}
	if d.xid.code != d.fault.code {
		d.maybeReleaseLatch(codeGone)
	}
}

// eventOf returns the XID of a row.
func (d *Device) eventOf(r *source.Row) event {
	code, at, isRepeat := d.readXID(r)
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
		return event{state: dated, code: code, time: d.SampleTime}
	}
	return event{state: inherited, code: code}
}

// readXID returns the code of a row, its time, and whether it occurred before the previous sample.
func (d *Device) readXID(r *source.Row) (code int, at int64, isRepeat bool) {
	if labeled, err := strconv.Atoi(r.First(r.Labels.XID)); err == nil { // This exporter has the time in the value.
		at = source.Millis(r.Value)
		return labeled, at, at <= d.PreviousTime
	}
	if code = int(r.Value); code == d.xid.code {
		return code, d.xid.time, true
	}
	return code, d.SampleTime, false
}
