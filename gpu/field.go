package gpu

import (
	"cmp"
	"maps"
	"math"
	"slices"

	"go.yaml.in/yaml/v3"
)

// field is something that a source can report. Its name ends in its unit.
type field string

// The fields that have a meaning to the tracker.
const (
	fieldPresence      field = "presence" // It has a key of its own in a source file.
	fieldFailure       field = "failure"  // Marks the row that stands in for the results of a failed read.
	fieldXID           field = "xid"
	fieldFailedCheck   field = "failed_check"
	fieldHolder        field = "holder"
	fieldUnhealthy     field = "unhealthy"
	fieldPartitionInfo field = "partition_info"
	fieldPartition     field = "partition_utilization_ratio"
	fieldNodeInfo      field = "node_info"
	fieldNodeAlias     field = "node_alias"
	fieldWorkloadInfo  field = "workload_info"
	fieldTargetInfo    field = "target_info"

	fieldNodeReady       field = "node_ready"
	fieldNodeClosed      field = "node_closed"
	fieldNodeEmpty       field = "node_empty"
	fieldNodeCapacity    field = "node_capacity_gpus"
	fieldNodeAllocatable field = "node_allocatable_gpus"
	fieldRequest         field = "workload_requested_gpus"
	fieldWorkloadRunning field = "workload_running"
	fieldWorkloadEnded   field = "workload_ended"
	fieldNeedsGPU        field = "workload_needs_gpu"
	fieldNodeFault       field = "node_fault"
	fieldNodeWarning     field = "node_warning"
	fieldNodeMaintenance field = "node_maintenance"

	fieldClusterAllocated field = "cluster_allocated_gpus"
	fieldClusterCapacity  field = "cluster_capacity_gpus"

	fieldHolderCores  field = "holder_cores_ratio"
	fieldHolderMemory field = "holder_memory_bytes"
	fieldSharedMemory field = "shared_memory_bytes"

	fieldMediaActivity     field = "media_activity_ratio"
	fieldUtilization       field = "utilization_ratio"
	fieldMemoryActivity    field = "memory_activity_ratio"
	fieldSMActivity        field = "sm_activity_ratio"
	fieldTensorActivity    field = "tensor_activity_ratio"
	fieldClock             field = "clock_hertz"
	fieldPower             field = "power_watts"
	fieldPowerLimit        field = "power_limit_watts"
	fieldEnergy            field = "energy_joules_total"
	fieldRemapFailed       field = "row_remap_failed"
	fieldMemoryUsed        field = "memory_used_bytes"
	fieldMemoryFree        field = "memory_free_bytes"
	fieldMemoryReserved    field = "memory_reserved_bytes"
	fieldMemoryTotal       field = "memory_total_bytes"
	fieldTemperature       field = "temperature_celsius"
	fieldTemperatureLimit  field = "temperature_limit_celsius"
	fieldHeadroom          field = "temperature_headroom_celsius"
	fieldMemoryTemperature field = "memory_temperature_celsius"
	fieldMemoryLimit       field = "memory_temperature_limit_celsius"
	fieldPCIeWidth         field = "pcie_width"
	fieldPCIeMaxWidth      field = "pcie_max_width"
)

// Readings that only the model computes.
const (
	fieldMemoryHeadroom field = "memory_temperature_headroom_celsius"
	fieldPCIeWidthRatio field = "pcie_width_ratio"
)

// trait is a set of bits that say how a field is read and recorded. In the comments below, "it" is the field.
type trait int

const (
	isRecorded  trait = 1 << iota // The model records it as it is, under its own name.
	isFault                       // It matters only if it is above 0, which need not mean a fault.
	isCounter                     // Its metric is a counter.
	isRecent                      // Its value is the recent increase of that counter.
	isMemory                      // It adds up over partitions.
	isProfiled                    // Under MIG, each instance has its own.
	ofOwner                       // Its series are told apart by the labels of their workload.
	ofScheduler                   // It belongs to no GPU.
	isFact                        // It is the current state of a scheduler; see factSet.
	listsNodes                    // Every node has it.
	ofHistory                     // A restore reads its recent samples, for the history of GPUs and schedulers.
	ofPort                        // It belongs to a network port.
	ofLoop                        // It belongs to a coolant loop.
	ofWorkload                    // It belongs to a workload.
	ofHost                        // It describes the host that other signals come from.
	isEvent                       // Its histogram has few observations, whose times matter.
	hasReason                     // It is a statement about a node; see host.applyStatements.
	ofSharing                     // It says how a GPU that another source reports is shared.
	sumsByNode                    // Only its sum for each node is recorded.

	anyTrait      trait = 0
	isSignal            = ofPort | ofLoop | ofWorkload | ofHost
	schedulerFact       = ofScheduler | isFact | ofHistory
	recentErrors        = isRecorded | isFault | isCounter | isRecent
)

// fields has the traits of every field that a source file may name under its key "fields".
var fields = map[field]trait{
	fieldXID:           isFault | ofHistory,
	fieldUnhealthy:     isFault | ofHistory,
	fieldFailedCheck:   isRecorded | isFault,
	fieldHolder:        ofOwner | ofSharing,
	fieldHolderCores:   ofSharing,
	fieldHolderMemory:  ofSharing,
	fieldSharedMemory:  ofSharing,
	fieldPartitionInfo: ofOwner,
	fieldPartition:     ofOwner,
	fieldNodeInfo:      schedulerFact | listsNodes,
	fieldNodeAlias:     schedulerFact,
	fieldWorkloadInfo:  ofScheduler,
	fieldTargetInfo:    ofScheduler,

	fieldNodeReady:       schedulerFact | listsNodes,
	fieldNodeClosed:      schedulerFact | isFault | hasReason,
	fieldNodeFault:       schedulerFact | isFault | hasReason,
	fieldNodeWarning:     schedulerFact | isFault | hasReason,
	fieldNodeMaintenance: schedulerFact | isFault | hasReason,
	fieldNodeEmpty:       schedulerFact | isFault,
	fieldNodeCapacity:    schedulerFact | listsNodes,
	fieldNodeAllocatable: schedulerFact | listsNodes,
	fieldRequest:         schedulerFact | isFault,
	fieldWorkloadEnded:   schedulerFact | isFault,
	fieldWorkloadRunning: schedulerFact | isFault,
	fieldNeedsGPU:        schedulerFact | isFault,

	fieldClusterAllocated: schedulerFact,
	fieldClusterCapacity:  schedulerFact,

	fieldMediaActivity:     isFault | ofOwner,
	fieldUtilization:       isRecorded | ofOwner | ofHistory,
	fieldMemoryActivity:    ofHistory,
	fieldSMActivity:        isRecorded | isProfiled | ofOwner,
	fieldTensorActivity:    isRecorded | isProfiled | ofOwner | ofHistory,
	fieldClock:             isRecorded,
	fieldPower:             isRecorded | ofOwner | ofHistory,
	fieldEnergy:            isCounter | ofHistory,
	fieldMemoryUsed:        isMemory | ofOwner,
	fieldMemoryFree:        isMemory | ofOwner,
	fieldMemoryReserved:    isMemory | ofOwner,
	fieldMemoryTotal:       isMemory | ofOwner,
	fieldTemperature:       isRecorded | ofOwner | ofHistory,
	fieldTemperatureLimit:  0,
	fieldHeadroom:          0,
	fieldMemoryTemperature: isRecorded,
	fieldMemoryLimit:       0,
	fieldPCIeWidth:         0,
	fieldPCIeMaxWidth:      0,

	fieldPowerLimit:                    sumsByNode,
	"nvlink_transmit_bytes_per_second": sumsByNode,
	"nvlink_receive_bytes_per_second":  sumsByNode,
	"pcie_transmit_bytes_per_second":   sumsByNode,
	"pcie_receive_bytes_per_second":    sumsByNode,

	"power_brake":                        isRecorded | isFault,
	"hardware_slowdown":                  isRecorded | isFault,
	"thermal_throttling_ratio":           isRecorded | isFault,
	"uncorrected_ecc_errors":             isRecorded | isFault | isCounter,
	"row_remap_pending":                  isRecorded | isFault,
	fieldRemapFailed:                     isRecorded | isFault | ofHistory,
	"recent_corrected_ecc_errors":        recentErrors,
	"recent_uncorrectable_remapped_rows": recentErrors,
	"recent_pcie_replays":                recentErrors,
	"recent_link_errors":                 recentErrors,

	fieldHostInfo:                ofHost,
	fieldHostBoot:                ofHost,
	fieldPortActive:              ofPort | isRecorded,
	"port_rate_bytes_per_second": ofPort | isRecorded,
	fieldPortLinkDowns:           ofPort | isRecorded | isFault | isCounter,
	"port_errors":                ofPort | isRecorded | isFault | isCounter,

	"coolant_flow_liters_per_minute":        ofLoop | isRecorded,
	"coolant_supply_temperature_celsius":    ofLoop | isRecorded,
	"coolant_return_temperature_celsius":    ofLoop | isRecorded,
	"coolant_supply_pressure_pascals":       ofLoop | isRecorded,
	"coolant_return_pressure_pascals":       ofLoop | isRecorded,
	"coolant_differential_pressure_pascals": ofLoop | isRecorded,
	"coolant_leak":                          ofLoop | isRecorded | isFault,

	fieldLoss:                          ofWorkload | isRecorded,
	"workload_step_seconds":            ofWorkload | isRecorded,
	"workload_gradient_norm":           ofWorkload | isRecorded,
	fieldPromptTokens:                  ofWorkload | isRecorded,
	fieldTokens:                        ofWorkload | isRecorded,
	"workload_checkpoint_seconds":      ofWorkload | isRecorded | isEvent,
	"workload_first_token_seconds":     ofWorkload | isRecorded,
	"workload_request_seconds":         ofWorkload | isRecorded,
	"workload_first_token_p95_seconds": ofWorkload | isRecorded,
	"workload_first_token_p99_seconds": ofWorkload | isRecorded,
	"workload_request_p95_seconds":     ofWorkload | isRecorded,
	"workload_request_p99_seconds":     ofWorkload | isRecorded,
	fieldRunningRequests:               ofWorkload | isRecorded,
	fieldWaitingRequests:               ofWorkload | isRecorded,
	"workload_kv_cache_ratio":          ofWorkload | isRecorded,
}

func (f *field) UnmarshalYAML(n *yaml.Node) error {
	*f = field(n.Value)
	if _, ok := fields[*f]; !ok {
		return errorAt(n, "unknown field %q, want one of %v", n.Value, slices.Sorted(maps.Keys(fields)))
	}
	return nil
}

// metricName returns the name under which a reading or a signal is recorded.
func (f field) metricName() string {
	if fields[f]&isSignal != 0 {
		// The state and the rate of a port are recorded only once they have fallen, under other names; see levels.
		return cmp.Or(levels[f], reservedPrefix+string(f))
	}
	if fields[f]&sumsByNode != 0 {
		return reservedPrefix + "node_" + string(f)
	}
	return modelPrefix + string(f)
}

// maxHeadroom is the distance from a temperature limit, in °C, up to which it is recorded.
const maxHeadroom = 10

// recordReadings records the readings of the GPU that is selected in the output, and the values derived from them. It
// returns the GPU's utilization, or NaN if that is unknown.
func (t *tracker) recordReadings(out *output, d *device) (utilization float64) {
	d.addRecentErrors()
	for _, r := range d.readings {
		switch {
		case r.traits&isRecent != 0:
			t.addReading(out, r.name, math.Round(r.value))
		case r.traits&isRecorded != 0:
			t.addReading(out, r.name, r.value)
		case r.traits&sumsByNode != 0: // Rounding makes the sum independent of its order.
			out.addTotal(r.name, math.Round(r.value),
				"cluster", d.cluster, "rack", d.rack, "node", d.node, "lanes", t.lanesLabel)
		}
	}

	if limit := known(d.reading(fieldPowerLimit), d.ratedPower); limit > 0 {
		out.maxTotal(metricPowerLimit, limit, "model", d.model, "lane", d.section().lane)
	}
	for _, r := range d.checks {
		t.addReading(out, r.name, 1, "check", r.first(r.Labels.Check))
	}
	out.add(modelPrefix+string(fieldMemoryUsed), d.memory(fieldMemoryUsed))
	out.add(modelPrefix+string(fieldMemoryTotal), d.totalMemory())

	// These series exist only while their value is alarming. An unknown value is NaN, and fails the comparison.
	if h := known(d.reading(fieldHeadroom), d.headroom(fieldTemperature, fieldTemperatureLimit)); h <= maxHeadroom {
		t.addReading(out, fieldHeadroom.metricName(), h)
	}
	if h := d.headroom(fieldMemoryTemperature, fieldMemoryLimit); h <= maxHeadroom {
		t.addReading(out, fieldMemoryHeadroom.metricName(), h)
	}
	if ratio := d.reading(fieldPCIeWidth) / d.reading(fieldPCIeMaxWidth); ratio < 1 {
		t.addReading(out, fieldPCIeWidthRatio.metricName(), ratio)
	}

	utilization = d.reading(fieldUtilization)
	if !math.IsNaN(utilization) || len(d.partitions) == 0 {
		return utilization
	}
	// Only the partitions report a utilization, so weigh them by their size.
	utilization = 0
	for _, p := range d.partitions {
		utilization += p.value * d.shareOf(p)
	}
	out.add(metricUtilization, min(1, utilization))
	return min(1, utilization)
}

// addRecentErrors adds the recent increase of each counter to the readings. It compares all series of the GPU, because
// an error often ends the job whose labels the counter had.
func (d *device) addRecentErrors() {
	for _, r := range d.counters {
		// d.counters holds both the current values and, from their follow-up reads, the recent minimums.
		if r.then == nil || !d.isLatest(r) { // Only a current value has a follow-up read, r.then.
			continue
		}
		lowest := r.value
		for _, o := range d.counters {
			if o.read == r.then && o.partition == r.partition {
				lowest = min(lowest, o.value)
			}
		}
		r.value -= lowest
		if r.value > 0 {
			d.readings = d.choose(d.readings, r, func(o *row) bool { return o.field == r.field })
		}
	}
}

// mediaActivity returns the activity of the GPU's video engines, which utilization leaves out.
func (d *device) mediaActivity() float64 {
	for _, r := range d.readings {
		if r.field == fieldMediaActivity && d.isLatest(r) {
			return r.value
		}
	}
	return 0
}

// isLatest reports whether a row is from the GPU's latest scrape, and so newer than d.previousTime, the scrape before.
// A row whose scrape time is unknown (0) counts as latest.
func (d *device) isLatest(r *row) bool {
	at := millis(d.scrapeTime(r))
	return at == 0 || at > d.previousTime
}

// known returns v, or defaultValue if that is NaN.
func known(v, defaultValue float64) float64 {
	if math.IsNaN(v) {
		return defaultValue
	}
	return v
}

// memory returns the sum of a field over the partitions, or NaN. It takes them all from the same metric.
func (d *device) memory(f field) float64 {
	var first *read
	sum := math.NaN()
	for _, r := range d.partReadings {
		isFirstMetric := first == nil || first == r.read
		if r.field == f && isFirstMetric {
			first = r.read
			sum = known(sum, 0) + r.value
		}
	}
	return sum
}

func (d *device) totalMemory() float64 {
	sum := d.memory(fieldMemoryUsed) + d.memory(fieldMemoryFree) + known(d.memory(fieldMemoryReserved), 0)
	return known(d.memory(fieldMemoryTotal), sum)
}

// headroom returns the distance of a temperature from its limit, or NaN.
func (d *device) headroom(temperature, limit field) float64 {
	for _, r := range d.readings {
		if r.field == temperature {
			defaultLimit := cmp.Or(r.Limit, math.NaN()) // From the source file.
			return known(d.reading(limit), defaultLimit) - r.value
		}
	}
	return math.NaN()
}
