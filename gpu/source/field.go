package source

import (
	"cmp"
	"maps"
	"slices"

	"go.yaml.in/yaml/v3"
)

// Field is something that a source can report. Its name ends in its unit.
type Field string

// The fields that have a meaning to the model.
const (
	FieldPresence      Field = "presence" // It has a key of its own in a source file.
	FieldSighting      Field = "sighting" // See Scanner.ReadSightings.
	FieldFailedRead    Field = "failure"  // Marks the row that stands in for the results of a failed read.
	FieldXID           Field = "xid"
	FieldFailedCheck   Field = "failed_check"
	FieldHolder        Field = "holder"
	FieldUnhealthy     Field = "unhealthy"
	FieldPartitionInfo Field = "partition_info"
	FieldPartition     Field = "partition_utilization_ratio"
	FieldNodeInfo      Field = "node_info"
	fieldNodeAlias     Field = "node_alias"
	FieldWorkloadInfo  Field = "workload_info"
	FieldNamespaceInfo Field = "namespace_info"
	FieldTargetInfo    Field = "target_info"

	FieldNodeReady       Field = "node_ready"
	FieldNodeClosed      Field = "node_closed"
	FieldNodeEmpty       Field = "node_empty"
	FieldNodeCapacity    Field = "node_capacity_gpus"
	FieldNodeAllocatable Field = "node_allocatable_gpus"
	FieldRequest         Field = "workload_requested_gpus"
	fieldWorkloadRunning Field = "workload_running"
	fieldWorkloadEnded   Field = "workload_ended"
	fieldNeedsGPU        Field = "workload_needs_gpu"
	FieldNodeFault       Field = "node_fault"
	FieldNodeMaintenance Field = "node_maintenance"
	fieldListTime        Field = "list_timestamp_seconds"
	fieldScrapeTime      Field = "scrape_timestamp_seconds"
	fieldWorkloadPending Field = "workload_pending"
	FieldWorkloadGated   Field = "workload_gated"
	fieldClaimDevice     Field = "claim_device"
	fieldClaimConsumer   Field = "claim_consumer"

	FieldTotalCapacity  Field = "scheduler_capacity_gpus"
	FieldTotalAllocated Field = "scheduler_allocated_gpus"
	FieldTotalClaimed   Field = "scheduler_claimed_gpus"
	FieldTotalQueued    Field = "scheduler_queued_gpus"
	FieldQueuedJobs     Field = "scheduler_queued_jobs"
	FieldQuota          Field = "scheduler_quota_gpus"
	FieldQuotaSlices    Field = "scheduler_quota_slices"

	FieldCreateTime Field = "workload_create_timestamp_seconds"
	FieldSubmitTime Field = "workload_submit_timestamp_seconds"
	FieldStartTime  Field = "workload_start_timestamp_seconds"
	FieldEndTime    Field = "workload_end_timestamp_seconds"

	FieldHolderCores  Field = "holder_cores_ratio"
	FieldHolderMemory Field = "holder_memory_bytes"
	FieldSharedMemory Field = "shared_memory_bytes"

	FieldMediaActivity     Field = "media_activity_ratio"
	FieldUtilization       Field = "utilization_ratio"
	FieldMemoryActivity    Field = "memory_activity_ratio"
	FieldSMActivity        Field = "sm_activity_ratio"
	FieldTensorActivity    Field = "tensor_activity_ratio"
	FieldClock             Field = "clock_hertz"
	FieldPower             Field = "power_watts"
	FieldPowerLimit        Field = "power_limit_watts"
	FieldEnergy            Field = "energy_joules_total"
	FieldRemapFailed       Field = "row_remap_failed"
	FieldMemoryUsed        Field = "memory_used_bytes"
	FieldMemoryFree        Field = "memory_free_bytes"
	FieldMemoryReserved    Field = "memory_reserved_bytes"
	FieldMemoryTotal       Field = "memory_total_bytes"
	FieldTemperature       Field = "temperature_celsius"
	FieldTemperatureLimit  Field = "temperature_limit_celsius"
	FieldHeadroom          Field = "temperature_headroom_celsius"
	FieldMemoryTemperature Field = "memory_temperature_celsius"
	FieldMemoryLimit       Field = "memory_temperature_limit_celsius"
	FieldPCIeWidth         Field = "pcie_width"
	FieldPCIeMaxWidth      Field = "pcie_max_width"
)

// Readings that only the model computes.
const (
	FieldMemoryHeadroom Field = "memory_temperature_headroom_celsius"
	FieldPCIeWidthRatio Field = "pcie_width_ratio"
)

// Trait is a set of bits that say how a field is read and recorded.
type Trait int

// The traits. In their comments, "it" is the field.
const (
	IsRecorded     Trait = 1 << iota // The model records it as it is, under its own name.
	IsFault                          // It matters only if it is above 0, which need not mean a fault.
	isCounter                        // Its metric is a counter.
	IsRecent                         // Its value is the recent increase of that counter.
	IsMemory                         // It adds up over partitions.
	IsProfiled                       // Under MIG, each instance has its own.
	OfOwner                          // Its series are told apart by the labels of their workload.
	ofScheduler                      // It belongs to no GPU.
	isFact                           // It is the current state of a scheduler; see feed.
	ListsNodes                       // Every node has it.
	OfHistory                        // A restore reads its recent samples, for the history of GPUs and schedulers.
	ofPort                           // It belongs to a network port.
	OfLoop                           // It belongs to a coolant loop.
	OfWorkload                       // It belongs to a workload.
	OfHost                           // It describes the host that other signals come from.
	isEvent                          // Its histogram has few observations, whose times matter.
	HasReason                        // It is a statement about a node.
	ofSharing                        // It says how a GPU that another source reports is shared.
	SumsByNode                       // Only its sum for each node is recorded.
	isTime                           // It is a time in the life of a pod or job.
	CountsProgress                   // It is a workload's count of its steps or training checkpoints.
	CountsServing                    // It is an inference engine's count of its tokens or requests.
	isDescription                    // Its labels describe a workload or a namespace.
	ofNoNode                         // It is a fact about no node, whatever labels its scrape has added.
	isTotal                          // It serves only a scheduler's own totals.

	AnyTrait      Trait = 0
	isSignal            = ofPort | OfLoop | OfWorkload | OfHost
	schedulerFact       = ofScheduler | isFact | OfHistory
	recentErrors        = IsRecorded | IsFault | isCounter | IsRecent
)

// Traits has the traits of every field that a source file may name under its key "fields".
var Traits = map[Field]Trait{
	FieldXID:           IsFault | OfHistory,
	FieldUnhealthy:     IsFault | OfHistory,
	FieldFailedCheck:   IsRecorded | IsFault,
	FieldHolder:        OfOwner | ofSharing | OfHistory,
	FieldHolderCores:   ofSharing | OfHistory,
	FieldHolderMemory:  ofSharing | OfHistory,
	FieldSharedMemory:  ofSharing | OfHistory,
	FieldPartitionInfo: OfOwner,
	FieldPartition:     OfOwner,
	FieldNodeInfo:      schedulerFact | ListsNodes,
	fieldNodeAlias:     schedulerFact,
	FieldWorkloadInfo:  ofScheduler | isDescription,
	FieldNamespaceInfo: ofScheduler | isDescription,
	FieldTargetInfo:    ofScheduler,
	FieldCreateTime:    ofScheduler | isTime,
	FieldSubmitTime:    ofScheduler | isTime,
	FieldStartTime:     ofScheduler | isTime,
	FieldEndTime:       ofScheduler | isTime,

	FieldNodeReady:       schedulerFact | ListsNodes,
	FieldNodeClosed:      schedulerFact | IsFault | HasReason,
	FieldNodeFault:       schedulerFact | IsFault | HasReason,
	FieldNodeMaintenance: schedulerFact | IsFault | HasReason,
	FieldNodeEmpty:       schedulerFact | IsFault,
	FieldNodeCapacity:    schedulerFact | ListsNodes,
	FieldNodeAllocatable: schedulerFact | ListsNodes,
	FieldRequest:         schedulerFact | IsFault,
	fieldWorkloadEnded:   schedulerFact | IsFault | ofNoNode,
	fieldWorkloadRunning: schedulerFact | IsFault | ofNoNode,
	fieldNeedsGPU:        schedulerFact | IsFault,
	fieldClaimDevice:     schedulerFact | IsFault,
	fieldClaimConsumer:   schedulerFact | IsFault | ofNoNode,
	fieldListTime:        schedulerFact | ListsNodes | ofNoNode,
	fieldScrapeTime:      schedulerFact | ofNoNode,
	fieldWorkloadPending: ofScheduler | IsFault | isTotal,
	FieldWorkloadGated:   ofScheduler | IsFault | isTotal,

	FieldTotalCapacity:  ofScheduler | isTotal,
	FieldTotalAllocated: ofScheduler | isTotal,
	FieldTotalClaimed:   ofScheduler | isTotal,
	FieldTotalQueued:    ofScheduler | isTotal,
	FieldQueuedJobs:     ofScheduler | isTotal,
	FieldQuota:          ofScheduler | isTotal,
	FieldQuotaSlices:    ofScheduler | isTotal,

	FieldMediaActivity:     IsFault | OfOwner,
	FieldUtilization:       IsRecorded | OfOwner | OfHistory,
	FieldMemoryActivity:    OfHistory,
	FieldSMActivity:        IsRecorded | IsProfiled | OfOwner | OfHistory,
	FieldTensorActivity:    IsRecorded | IsProfiled | OfOwner | OfHistory,
	FieldClock:             IsRecorded,
	FieldPower:             IsRecorded | OfOwner | OfHistory,
	FieldEnergy:            isCounter | OfHistory,
	FieldMemoryUsed:        IsMemory | OfOwner,
	FieldMemoryFree:        IsMemory | OfOwner,
	FieldMemoryReserved:    IsMemory | OfOwner,
	FieldMemoryTotal:       IsMemory | OfOwner,
	FieldTemperature:       IsRecorded | OfOwner | OfHistory,
	FieldTemperatureLimit:  0,
	FieldHeadroom:          0,
	FieldMemoryTemperature: IsRecorded,
	FieldMemoryLimit:       0,
	FieldPCIeWidth:         0,
	FieldPCIeMaxWidth:      0,

	FieldPowerLimit:                    SumsByNode,
	"nvlink_transmit_bytes_per_second": SumsByNode,
	"nvlink_receive_bytes_per_second":  SumsByNode,
	"pcie_transmit_bytes_per_second":   SumsByNode,
	"pcie_receive_bytes_per_second":    SumsByNode,

	"power_brake":                        IsRecorded | IsFault,
	"hardware_slowdown":                  IsRecorded | IsFault,
	"thermal_throttling_ratio":           IsRecorded | IsFault,
	"uncorrected_ecc_errors":             IsRecorded | IsFault | isCounter,
	"row_remap_pending":                  IsRecorded | IsFault,
	FieldRemapFailed:                     IsRecorded | IsFault | OfHistory,
	"recent_corrected_ecc_errors":        recentErrors,
	"recent_uncorrectable_remapped_rows": recentErrors,
	"recent_pcie_replays":                recentErrors,
	"recent_link_errors":                 recentErrors,

	fieldHostInfo:                OfHost,
	FieldHostBoot:                OfHost,
	FieldPortActive:              ofPort | IsRecorded,
	"port_rate_bytes_per_second": ofPort | IsRecorded,
	FieldPortLinkDowns:           ofPort | IsRecorded | IsFault | isCounter,
	"port_errors":                ofPort | IsRecorded | IsFault | isCounter,

	"coolant_flow_liters_per_minute":        OfLoop | IsRecorded,
	"coolant_supply_temperature_celsius":    OfLoop | IsRecorded,
	"coolant_return_temperature_celsius":    OfLoop | IsRecorded,
	"coolant_supply_pressure_pascals":       OfLoop | IsRecorded,
	"coolant_return_pressure_pascals":       OfLoop | IsRecorded,
	"coolant_differential_pressure_pascals": OfLoop | IsRecorded,
	"coolant_leak":                          OfLoop | IsRecorded | IsFault,

	FieldLoss:                          OfWorkload | IsRecorded,
	"workload_step_seconds":            OfWorkload | IsRecorded,
	"workload_gradient_norm":           OfWorkload | IsRecorded,
	FieldPromptTokens:                  OfWorkload | IsRecorded,
	FieldTokens:                        OfWorkload | IsRecorded,
	"workload_checkpoint_seconds":      OfWorkload | IsRecorded | isEvent,
	"workload_first_token_seconds":     OfWorkload | IsRecorded,
	"workload_request_seconds":         OfWorkload | IsRecorded,
	"workload_first_token_p95_seconds": OfWorkload | IsRecorded,
	"workload_first_token_p99_seconds": OfWorkload | IsRecorded,
	"workload_request_p95_seconds":     OfWorkload | IsRecorded,
	"workload_request_p99_seconds":     OfWorkload | IsRecorded,
	FieldRunningRequests:               OfWorkload | IsRecorded,
	FieldWaitingRequests:               OfWorkload | IsRecorded,
	"workload_kv_cache_ratio":          OfWorkload | IsRecorded,

	FieldGlobalStep:                     OfWorkload | CountsProgress,
	FieldSteps:                          OfWorkload | CountsProgress,
	FieldCheckpoints:                    OfWorkload | CountsProgress,
	"workload_checkpoint_seconds_total": OfWorkload | CountsProgress,

	FieldGeneratedTotal: OfWorkload | CountsServing,
	FieldPromptTotal:    OfWorkload | CountsServing,
	FieldRequestsTotal:  OfWorkload | CountsServing,
}

// UnmarshalYAML implements yaml.Unmarshaler.
func (f *Field) UnmarshalYAML(n *yaml.Node) error {
	*f = Field(n.Value)
	if _, ok := Traits[*f]; !ok {
		return errorAt(n, "unknown field %q, want one of %v", n.Value, slices.Sorted(maps.Keys(Traits)))
	}
	return nil
}

// MetricName returns the name under which a reading or a signal is recorded.
func (f Field) MetricName() string {
	if Traits[f]&isSignal != 0 {
		// The state and the rate of a port are recorded only once they have fallen, under other names; see Levels.
		return cmp.Or(Levels[f], ReservedPrefix+string(f))
	}
	if Traits[f]&SumsByNode != 0 {
		return ReservedPrefix + "node_" + string(f)
	}
	return ModelPrefix + string(f)
}

// RecordedMetrics returns the names of the fields that are recorded as they are, or as sums for each node.
func RecordedMetrics() (names []string) {
	for f, traits := range Traits {
		if traits&(IsRecorded|SumsByNode) != 0 {
			names = append(names, f.MetricName())
		}
	}
	return names
}
