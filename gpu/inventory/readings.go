package inventory

import (
	"cmp"
	"math"
	"slices"

	"github.com/varvedb/varve/gpu/output"
	"github.com/varvedb/varve/gpu/source"
)

// Record adds the readings of all GPUs to out, and the stage's part of the model checkpoint.
func (t *Tracker) Record(out *output.Writer) {
	t.updateWidths()
	skipped := t.Skipped + t.refused
	for _, d := range t.Devices {
		skipped += d.ignoredClaims
		out.Begin(d.Location())
		out.Add(MetricEnergy, d.last.energy) // It stays constant while the GPU is down, so that a reset can be detected.
		if d.Reporting(t.step.Time) && !d.frozen() && d.latchState() != lost {
			d.Utilization = d.withVideo(t.recordReadings(out, d))
			d.Power = d.Reading(source.FieldPower)
			d.MeanPower = d.meanPower(t.step)
		} else if d.HasEvidence && !d.Reporting(t.step.Time) {
			t.recordEvidence(out, d)
		}
		d.save(out)
	}
	if skipped > 0 {
		out.AddTotal(metricSkipped, float64(skipped))
	}
}

// updateWidths notes how many PCIe lanes GPUs normally use. Many servers are wired with fewer than their GPUs support.
func (t *Tracker) updateWidths() {
	byModel := map[string][]float64{}
	for _, d := range t.Devices {
		if width := d.Reading(source.FieldPCIeWidth); width > 0 {
			d.widest = max(d.widest, width)
			byModel[d.Model] = append(byModel[d.Model], width)
		}
	}
	t.usualWidths = map[string]float64{}
	for name, widths := range byModel {
		t.usualWidths[name] = UpperMedian(widths)
	}
}

// UpperMedian sorts the values, and returns the middle one or the larger of the middle two, or NaN if there are none.
func UpperMedian(values []float64) float64 {
	if len(values) == 0 {
		return math.NaN()
	}
	slices.Sort(values)
	return values[len(values)/2]
}

// RecordHealth adds the health of all GPUs to out. It must be known which of them are omitted.
func (t *Tracker) RecordHealth(out *output.Writer) {
	for _, d := range t.Devices {
		out.Begin(d.Location())
		d.recordHealth(out)
	}
}

func (d *Device) recordHealth(out *output.Writer) {
	out.Add(MetricInfo, 1, "model", d.Model, "vendor", d.vendor, "pci_bus_id", d.slot, "scheduler", d.Scheduler,
		"driver", d.driver, "serial", d.serial)
	healthy := 1.0
	fault := func(reason string, since int64, more ...string) {
		healthy = 0
		out.Add(MetricFault, source.Seconds(since), append(more, "reason", reason)...)
	}
	switch {
	case d.IsMissing():
		fault(ReasonMissing, d.SampleTime)
	case d.frozen():
		fault(reasonFrozen, d.unchangedSince)
	}
	if d.fault.state != noXID {
		fault(reasonXID, d.fault.time, d.fault.labels()...)
	}
	if d.reportedSince != 0 {
		fault(reasonReported, d.reportedSince)
	}
	if d.xid.state != noXID {
		out.Add(metricXID, source.Seconds(d.xid.time), d.xid.labels()...)
	}
	out.Add(MetricHealthy, healthy)
}

// maxHeadroom is the distance from a temperature limit, in °C, up to which it is recorded.
const maxHeadroom = 10

// recordReadings records the readings of the GPU that is selected in the output, and the values derived from them. It
// returns the GPU's utilization, or NaN if that is unknown.
func (t *Tracker) recordReadings(out *output.Writer, d *Device) (utilization float64) {
	d.addRecentErrors()
	for _, r := range d.readings {
		switch {
		case r.Traits&source.IsRecent != 0:
			t.addReading(out, d, r.RecordedName, math.Round(r.Value))
		case r.Traits&source.IsRecorded != 0:
			t.addReading(out, d, r.RecordedName, r.Value)
		case r.Traits&source.SumsByNode != 0: // Rounding makes the sum independent of its order.
			out.AddTotal(r.RecordedName, math.Round(r.Value), "cluster", d.Cluster, "rack", d.Rack, "node", d.Node)
		}
	}

	if limit := source.Known(d.Reading(source.FieldPowerLimit), d.RatedPower); limit > 0 {
		out.MaxTotal(metricPowerLimit, limit, "model", d.Model)
	}
	t.recordChecks(out, d)
	out.Add(source.ModelPrefix+string(source.FieldMemoryUsed), d.Memory(source.FieldMemoryUsed))
	out.Add(source.ModelPrefix+string(source.FieldMemoryTotal), d.TotalMemory())

	// These series exist only while their value is alarming. An unknown value is NaN, and fails the comparison.
	toLimit := d.headroom(source.FieldTemperature, source.FieldTemperatureLimit)
	if h := source.Known(d.Reading(source.FieldHeadroom), toLimit); h <= maxHeadroom {
		t.addReading(out, d, source.FieldHeadroom.MetricName(), h)
	}
	if h := d.headroom(source.FieldMemoryTemperature, source.FieldMemoryLimit); h <= maxHeadroom {
		t.addReading(out, d, source.FieldMemoryHeadroom.MetricName(), h)
	}
	normalWidth := min(d.Reading(source.FieldPCIeMaxWidth), max(d.widest, t.usualWidths[d.Model]))
	if ratio := d.Reading(source.FieldPCIeWidth) / normalWidth; ratio < 1 {
		t.addReading(out, d, source.FieldPCIeWidthRatio.MetricName(), ratio)
	}

	utilization = d.Reading(source.FieldUtilization)
	if !math.IsNaN(utilization) || len(d.Partitions) == 0 {
		return utilization
	}
	// Only the partitions report a utilization, so weigh them by their size.
	utilization = 0
	for _, p := range d.Partitions {
		utilization += p.Value * d.ShareOf(p)
	}
	out.Add(MetricUtilization, min(1, utilization))
	return min(1, utilization)
}

// recordEvidence records the errors in the last samples of a GPU that has fallen silent since the previous step.
func (t *Tracker) recordEvidence(out *output.Writer, d *Device) {
	for _, r := range d.readings {
		if r.IsEvidence() {
			t.addReading(out, d, r.RecordedName, r.Value)
		}
	}
	t.recordChecks(out, d)
}

func (t *Tracker) recordChecks(out *output.Writer, d *Device) {
	for _, r := range d.checks {
		t.addReading(out, d, r.RecordedName, 1, "check", r.First(r.Labels.Check))
	}
}

// addReading records a reading of a GPU, and notes the thresholds that it exceeds.
func (t *Tracker) addReading(out *output.Writer, d *Device, metric string, v float64, pairs ...string) {
	out.Add(metric, v, pairs...)
	if len(t.step.Thresholds[metric]) == 0 {
		return
	}
	place := []string{"cluster", d.Cluster, "rack", d.Rack, "node", d.Node, "gpu", d.Index, "uuid", d.ID}
	d.warnings = append(d.warnings, t.step.Thresholds.Exceeded(metric, v, append(place, pairs...))...)
}

// addRecentErrors adds the recent increase of each counter to the readings. It compares all series of the GPU, because
// an error often ends the job whose labels the counter had.
func (d *Device) addRecentErrors() {
	for _, r := range d.counters {
		// d.counters holds both the current values and, from their follow-up reads, the recent minimums.
		if r.Then == nil || !d.isLatest(r) { // Only a current value has a follow-up read.
			continue
		}
		lowest := r.Value
		for _, o := range d.counters {
			if o.Read == r.Then && o.Partition == r.Partition {
				lowest = min(lowest, o.Value)
			}
		}
		r.Value -= lowest
		if r.Value > 0 {
			d.readings = d.choose(d.readings, r, func(o *source.Row) bool { return o.Field == r.Field })
		}
	}
}

// withVideo raises a low or unknown utilization, because a GPU that only encodes or decodes video is at work too.
func (d *Device) withVideo(utilization float64) float64 {
	if utilization >= BusyThreshold {
		return utilization
	}
	video := d.MediaActivity()
	if video >= BusyThreshold {
		return video
	}
	return max(utilization, video) // NaN stays.
}

// MediaActivity returns the activity of the GPU's video engines, which utilization leaves out.
func (d *Device) MediaActivity() float64 {
	for _, r := range d.readings {
		if r.Field == source.FieldMediaActivity && d.isLatest(r) {
			return r.Value
		}
	}
	return 0
}

// isLatest reports whether a row is from the GPU's latest scrape, or has no known scrape time.
func (d *Device) isLatest(r *source.Row) bool {
	at := source.Millis(d.scrapeTime(r))
	return at == 0 || at > d.PreviousTime
}

// Memory returns the sum of a field over the partitions, or NaN. It takes all values from the same metric.
func (d *Device) Memory(f source.Field) float64 {
	var first *source.Read
	sum := math.NaN()
	for _, r := range d.PartReadings {
		isFirstMetric := first == nil || first == r.Read
		if r.Field == f && isFirstMetric {
			first = r.Read
			sum = source.Known(sum, 0) + r.Value
		}
	}
	return sum
}

// TotalMemory returns the size of the GPU's memory in bytes, or NaN.
func (d *Device) TotalMemory() float64 {
	reserved := source.Known(d.Memory(source.FieldMemoryReserved), 0)
	sum := d.Memory(source.FieldMemoryUsed) + d.Memory(source.FieldMemoryFree) + reserved
	return source.Known(d.Memory(source.FieldMemoryTotal), sum)
}

// headroom returns the distance of a temperature from its limit, or NaN.
func (d *Device) headroom(temperature, limit source.Field) float64 {
	for _, r := range d.readings {
		if r.Field == temperature {
			defaultLimit := cmp.Or(r.Limit, math.NaN()) // From the source file.
			return source.Known(d.Reading(limit), defaultLimit) - r.Value
		}
	}
	return math.NaN()
}
