package gpu

import (
	"slices"
	"strings"

	"github.com/varvedb/varve/gpu/inventory"
	"github.com/varvedb/varve/gpu/source"
	"github.com/varvedb/varve/pkg/rules"
)

// This is the part of Diagnose that tells which built-in alerts lack their inputs.

// AlertCoverage says how an alert is limited on some of the reporting GPUs.
type AlertCoverage struct {
	Alert  string `json:"alert"`
	Status string `json:"status"`
	GPUs   int    `json:"gpus"`
	// Lacks lists the metrics or labels that are missing. Any one of them would help.
	Lacks []string `json:"lacks"`
}

// Values of AlertCoverage.Status.
const (
	cannotFire       = "cannot fire"
	fallbackCoverage = "fallback"    // It uses a fixed limit or a less direct reading.
	unconfirmed      = "unconfirmed" // Exporters omit the field until the first error.
)

// Labels and properties that alerts need like fields.
const (
	needRack     source.Field = "rack label"
	needWorkload source.Field = "workload labels"
	needWhole    source.Field = "a GPU without MIG"
	// inMIGMode is the opposite of needWhole. A GPU in MIG mode cannot report some fields, such as its utilization.
	// Listing inMIGMode as their alternative keeps checkAlerts from advising to enable them.
	inMIGMode source.Field = "MIG"
)

type fields []source.Field

// alertNeeds lists the status of alerts on a GPU that has none of some fields. The first entry that applies counts.
var alertNeeds = []struct {
	alerts, status string
	oneOf          fields
}{
	{"GPURackCoolingFailure", cannotFire, fields{needRack}},
	{"GPURackCoolingFailure GPUTemperatureHigh GPUTemperatureCritical", cannotFire, fields{source.FieldTemperature}},
	{
		"GPUTemperatureHigh GPUTemperatureCritical", fallbackCoverage,
		fields{source.FieldTemperatureLimit, source.FieldHeadroom},
	},
	{"GPUMemoryTemperatureHigh GPUMemoryTemperatureCritical", cannotFire, fields{source.FieldMemoryTemperature}},
	{"GPUMemoryTemperatureHigh GPUMemoryTemperatureCritical", fallbackCoverage, fields{source.FieldMemoryLimit}},
	{
		"GPUNodeTemperatureHigh GPUNodeTemperatureCritical", cannotFire,
		fields{source.FieldTemperature, source.FieldMemoryTemperature},
	},
	{"GPUPowerBrake", cannotFire, fields{"power_brake"}},
	{"GPUHardwareSlowdown", cannotFire, fields{"hardware_slowdown"}},
	{"GPUThermalThrottling", cannotFire, fields{"thermal_throttling_ratio", source.FieldClock}},
	{"GPUThermalThrottling", fallbackCoverage, fields{"thermal_throttling_ratio"}},
	{"GPULost GPUNeedsReset GPUApplicationError GPUDegrading GPUUnclassifiedXID", unconfirmed, fields{source.FieldXID}},
	{"GPURowRemapFailed", cannotFire, fields{source.FieldRemapFailed}},
	{"GPURowRemapPending", cannotFire, fields{"row_remap_pending"}},
	{"GPUUncorrectableMemoryErrors", cannotFire, fields{"uncorrected_ecc_errors", "recent_uncorrectable_remapped_rows"}},
	{"GPUUncorrectableMemoryErrors", fallbackCoverage, fields{"uncorrected_ecc_errors"}},
	{"GPUCorrectedMemoryErrors", cannotFire, fields{"recent_corrected_ecc_errors"}},
	{"GPUUnhealthy", cannotFire, fields{source.FieldUnhealthy}},
	{"GPUHealthCheckFailing", cannotFire, fields{source.FieldFailedCheck}},
	{"GPULinkErrors", unconfirmed, fields{"recent_link_errors", source.FieldXID}},
	{"GPULinkErrors", fallbackCoverage, fields{"recent_link_errors"}},
	{"GPUPCIeReplays", cannotFire, fields{"recent_pcie_replays"}},
	{"GPUPCIeWidthDegraded", cannotFire, fields{source.FieldPCIeWidth}},
	{"GPUPCIeWidthDegraded", cannotFire, fields{source.FieldPCIeMaxWidth}},
	{"GPUStraggler GPUAllocatedButIdle GPUBusyWithoutOwner", cannotFire, fields{needWorkload}},
	{"GPUWorkloadStalled GPUWorkloadBlocked GPUNodeSlow", cannotFire, fields{needWorkload}},
	{"GPUWorkloadStalled", cannotFire, fields{needWhole}},
	{"GPUWorkloadStalled", cannotFire, fields{source.FieldUtilization, inMIGMode}},
	{"GPUWorkloadStalled", cannotFire, fields{source.FieldMemoryActivity, inMIGMode}},
	{"GPUWorkloadStalled", cannotFire, fields{source.FieldEnergy}},
	{"GPUNodeSlow GPUStraggler", cannotFire, fields{source.FieldClock}},
	{"GPUStraggler GPUAllocatedButIdle", cannotFire, fields{source.FieldUtilization, source.FieldPartition}},
	{"GPUTelemetryFrozen GPUNodeTelemetryFrozen", cannotFire, fields{source.FieldPower}},
}

// checkAlerts lists the alerts that are limited on some GPUs of a source, and the configuration that would help.
func (d *doctor) checkAlerts(s *source.Source, devices []*inventory.Device) {
	var lines []string
	// A GPU counts once for each alert, under the first need that it lacks.
	type alertOnGPU struct{ alert, id string }
	limited := map[alertOnGPU]bool{}
	for _, need := range alertNeeds {
		lacking, onWholeNode := d.lacking(devices, need.oneOf)
		if len(lacking) == 0 {
			continue
		}
		status := need.status
		lacks, enable := advise(s, need.oneOf, lacking, status)
		if f := need.oneOf[0]; f == needRack || f == needWorkload || f == needWhole {
			lacks = []string{string(f)}
		}
		if onWholeNode { // Otherwise the exporters have the field enabled, and a GPU does not deliver it.
			lines = append(lines, enable...)
		}
		if len(lacks) == 0 { // The source has no such metric, so none will appear with the first error either.
			lacks = []string{"support by the exporter"}
			if status == unconfirmed {
				status = cannotFire
			}
		}
		for alert := range strings.FieldsSeq(need.alerts) {
			before := len(limited)
			for _, g := range lacking {
				limited[alertOnGPU{alert: alert, id: g.ID}] = true
			}
			if n := len(limited) - before; n > 0 {
				d.Alerts = append(d.Alerts, AlertCoverage{Alert: alert, Status: status, GPUs: n, Lacks: lacks})
			}
		}
	}
	slices.Sort(lines)
	if len(lines) > 0 && s.Enable.Line != "" {
		d.report(strings.Join(slices.Compact(lines), "\n"), "%s:", s.Enable.Where)
	}
}

// advise returns the metrics that would give some GPUs one of the fields, and the lines that enable them. Pasting the
// lines must be safe, but dcgm-exporter 4.10 does not start if two different lines name one field. So a line that the
// configuration has by default is only a comment, and is left out if its metric is normally absent.
func advise(s *source.Source, oneOf fields, devices []*inventory.Device, status string) (names, lines []string) {
	var models []string
	for _, g := range devices {
		models = append(models, g.Model)
	}
	for _, m := range s.Supply(oneOf, sortedSet(models)) {
		names = append(names, m.Name)
		switch {
		case !m.IsDefault:
			lines = append(lines, m.Line)
		case status != unconfirmed:
			lines = append(lines, "# Only if you have removed this default: "+m.Line)
		}
	}
	return slices.Compact(names), lines
}

// lacking returns the GPUs that have none of the fields, and whether some node does not even export one.
func (d *doctor) lacking(devices []*inventory.Device, oneOf fields) (lacking []*inventory.Device, onWholeNode bool) {
	supplied := map[source.NodeKey]bool{}
	for _, g := range devices {
		has := func(f source.Field) bool { return d.has[gpuField{g.ID, f}] }
		// A field can be exported without a usable value, such as a memory temperature of 0.
		isExported := func(f source.Field) bool { return has(f) || d.exported[gpuField{g.ID, f}] }
		if slices.ContainsFunc(oneOf, isExported) {
			supplied[source.NodeKey{Cluster: g.Cluster, Node: g.Node}] = true
		}
		if !slices.ContainsFunc(oneOf, has) {
			lacking = append(lacking, g)
		}
	}
	for _, g := range lacking {
		if !supplied[source.NodeKey{Cluster: g.Cluster, Node: g.Node}] {
			return lacking, true
		}
	}
	return lacking, false
}

type fleetNeed struct {
	alerts string
	field  source.Field
}

// fleetNeeds lists the alerts that need a field of another source than the GPU's exporter.
var fleetNeeds = []fleetNeed{
	{"GPUExporterDown", source.FieldNodeReady},
	{"GPUWithdrawn", source.FieldNodeAllocatable},
	{"PortDown", source.FieldPortActive},
	{"PortLinkDowned PortFlapping", source.FieldPortLinkDowns},
	{"PortRateDegraded", "port_rate_bytes_per_second"},
	{"PortFailing PortErrors", "port_errors"},
	{"CoolantFlowLow", "coolant_flow_liters_per_minute"},
	{"CoolantSupplyTemperatureHigh", "coolant_supply_temperature_celsius"},
	{"CoolantLeak", "coolant_leak"},
}

// optionalNeeds is like fleetNeeds, for fields that many sites lack by design. The doctor does not ask for them.
var optionalNeeds = []fleetNeed{
	{"GPUFailure", source.FieldNodeFault},
	{"GPUFailure", source.FieldNodeClosed},
	{"GPULedgerMismatch", source.FieldRequest},
	{"GPULedgerMismatch GPUWithdrawn", source.FieldNodeCapacity},
	{"HAServerSilent", source.FieldTargetInfo},
	{"WorkloadSlowedDown", source.FieldGlobalStep},
	{"WorkloadSlowedDown", source.FieldSteps},
	{"WorkloadLossNotFinite", source.FieldLoss},
	{"WorkloadServingStopped", source.FieldTokens},
	{"WorkloadServingStopped", source.FieldRunningRequests},
	{"WorkloadServingStopped", source.FieldWaitingRequests},
}

// alertsThatNeed returns the built-in alerts that a field can make fire, possibly with duplicates.
func alertsThatNeed(f source.Field) (alerts []string) {
	for _, need := range alertNeeds {
		if need.status != fallbackCoverage && slices.Contains(need.oneOf, f) {
			alerts = append(alerts, strings.Fields(need.alerts)...)
		}
	}
	for _, need := range slices.Concat(fleetNeeds, optionalNeeds) {
		if need.field == f {
			alerts = append(alerts, strings.Fields(need.alerts)...)
		}
	}
	return alerts
}

// checkFleetAlerts lists the alerts that cannot fire because the tenant has none of the metrics of a field.
func (d *doctor) checkFleetAlerts(readers []source.Reader) {
	for _, need := range fleetNeeds {
		var names []string
		for _, r := range source.AllReads(readers) {
			if r.Field == need.field {
				// The first matcher of the first selector holds the metric name.
				names = append(names, r.Scan.Inputs[0][0].Value)
			}
		}
		names = slices.Compact(names)
		if len(names) == 0 || len(d.instant("count(%s)", rules.Named(names...))) > 0 {
			continue
		}
		for alert := range strings.FieldsSeq(need.alerts) {
			d.Alerts = append(d.Alerts, AlertCoverage{
				Alert: alert, Status: cannotFire, GPUs: d.GPUs.Reporting, Lacks: names[:min(2, len(names))],
			})
		}
	}
}
