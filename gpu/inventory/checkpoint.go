package inventory

import (
	"cmp"
	"math"
	"strconv"

	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/source"
)

// Kinds of records in the model checkpoint, all of a GPU. Unless noted, their value is the time since which they hold.
const (
	recordMissing  = "missing"
	recordAbsent   = "absent"     // The GPU has a recordMissing, but counts as missing only from this time.
	recordFrozen   = "frozen"     // Its readings have stopped changing.
	recordReported = "reported"   // Its exporter says that it is unhealthy.
	recordFault    = "fault"      // The XID that makes it unhealthy.
	recordXID      = "xid"        // Its last XID. As in metricXID, an inherited one is stored without a time.
	recordEnergy   = "energy"     // The last known reading, while the exporter reports none, or 0.
	recordPower    = "power"      // The same, so that a GPU whose power has dropped to 0 stays frozen.
	recordPercent  = "percent"    // An entry of Device.inPercent. The value is 1.
	recordWidest   = "pcie_width" // The most PCIe lanes that it has used, while it uses fewer.
)

func (d *Device) save(out *output.Writer) {
	// The inventory is stored as MetricInfo, and only hashed here. Each cluster with a GPU thus has a digest.
	out.Digest(d.Cluster, d.ID, "rack", d.Rack, "node", d.Node, "gpu", d.Index, "model", d.Model, "scheduler", d.Scheduler)
	if d.presence == absent {
		out.Save(recordAbsent, source.Seconds(d.secondLook))
	}
	if d.presence != present {
		out.Save(recordMissing, source.Seconds(d.SampleTime), "scrape_job", d.ScrapeJob, "listed_in", d.listedIn)
	}
	if d.frozen() {
		out.Save(recordFrozen, source.Seconds(d.unchangedSince))
	}
	if d.reportedSince != 0 {
		out.Save(recordReported, source.Seconds(d.reportedSince))
	}
	if d.fault.state != noXID {
		out.Save(recordFault, source.Seconds(d.fault.time), "xid", strconv.Itoa(d.fault.code))
	}
	if d.xid.state != noXID {
		out.Save(recordXID, source.Seconds(d.xid.time), "xid", strconv.Itoa(d.xid.code))
	}
	if source.Known(d.Reading(source.FieldEnergy), 0) == 0 && !math.IsNaN(d.last.energy) {
		out.Save(recordEnergy, d.last.energy)
	}
	if d.presence == present && math.IsNaN(d.Reading(source.FieldPower)) && !math.IsNaN(d.last.power) {
		out.Save(recordPower, d.last.power)
	}
	for _, name := range d.inPercent {
		out.Save(recordPercent, 1, "field", name)
	}
	if d.widest > source.Known(d.Reading(source.FieldPCIeWidth), 0) {
		out.Save(recordWidest, d.widest)
	}
}

// Load fills an empty inventory from the series of MetricInfo and the model checkpoint of the current step.
func (t *Tracker) Load(info []output.Record, records output.Records) {
	for _, r := range info {
		if id := r.Get("uuid"); id != "" && t.devices[id] == nil {
			t.add(id).loadIdentity(r, t.step.Time)
		}
	}
	for _, ofKind := range records {
		for _, r := range ofKind {
			if d := t.devices[r.Get("uuid")]; d != nil {
				d.loadHealth(r, t.step.Time)
			}
		}
	}
}

func (d *Device) loadIdentity(r output.Record, step int64) {
	d.identity = identity{
		Cluster: r.Get("cluster"), Rack: r.Get("rack"), Node: r.Get("node"), Index: r.Get("gpu"),
		Model: r.Get("model"), vendor: r.Get("vendor"), slot: r.Get("pci_bus_id"), Scheduler: r.Get("scheduler"),
		driver: r.Get("driver"), serial: r.Get("serial"),
	}
	d.SampleTime = step // It was reporting, unless a recordMissing says otherwise.
	d.added = 0         // Unknown, unless LoadHistory finds that the GPU is new.
	if d.Scheduler != "" {
		d.listedIn = d.Cluster
	}
}

func (d *Device) loadHealth(r output.Record, step int64) {
	code := int(r.Int("xid"))
	since := r.Time()
	switch r.Get("record") {
	case recordAbsent:
		d.presence = absent
		d.secondLook = since
	case recordMissing:
		d.presence = cmp.Or(d.presence, missing) // The records come in any order.
		d.SampleTime = since
		d.lastAbsent = step
		d.ScrapeJob = r.Get("scrape_job")
		d.listedIn = r.Get("listed_in")
	case recordFrozen:
		d.unchangedSince = since
		d.repeats = minFrozenRepeats
	case recordReported:
		d.reportedSince = since
	case recordFault:
		d.fault = event{state: dated, code: code, time: since}
	case recordXID:
		d.xid = event{state: dated, code: code, time: since}
		if since == 0 {
			d.xid.state = inherited
		}
	case recordEnergy:
		d.last.energy = r.Value
	case recordPower:
		d.last.power = r.Value
	case recordPercent:
		d.inPercent = append(d.inPercent, r.Get("field"))
	case recordWidest:
		d.widest = r.Value
	}
}

// LoadHistory takes the history of the GPUs from a tracker that has seen only the steps since a time.
func (t *Tracker) LoadHistory(past *Tracker, since int64) {
	for id, p := range past.devices {
		d := t.devices[id]
		if d == nil {
			continue
		}
		p.last.energy = source.Known(p.last.energy, d.last.energy)
		p.last.power = source.Known(p.last.power, d.last.power)
		frozeBeforeWindow := d.unchangedSince != 0 && d.unchangedSince < p.unchangedSince
		unchangedInWindow := p.unchangedSince <= p.added
		// p knows only the window, and would date the freeze to its first sample. The model checkpoint has the real start.
		if frozeBeforeWindow && unchangedInWindow {
			p.unchangedSince = d.unchangedSince
			p.repeats = d.repeats
		}
		d.history = p.history
		d.arrivals = p.arrivals
		// past began empty, so it has added every older GPU at its first step. Only a later time is a real arrival, by
		// which Device.replaces recognizes a replacement.
		if p.added > since {
			d.added = p.added
		}
	}
}

// Reobserve is like Observe and Update for the step of the model checkpoint, whose samples have already been applied.
func (t *Tracker) Reobserve(in *source.Input) {
	t.Observe(t.step.Time, in)
	for _, d := range t.Devices {
		if d.SampleTime == 0 { // The GPU's samples have arrived since the step was recorded, so the next step adds the GPU.
			d.Removed = true
		}
	}
	t.sweep()
	t.interpret()
}
