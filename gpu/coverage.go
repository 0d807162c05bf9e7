package gpu

import (
	"slices"
	"strings"

	"github.com/varvedb/varve/pkg/rules"
)

// This is the part of Diagnose that tells which built-in alerts lack their inputs. A field is a reading under a name
// that is independent of the exporter, and a source maps the metrics of one exporter or scheduler to fields.

// AlertCoverage says how an alert is limited on some of the reporting GPUs.
type AlertCoverage struct {
	Alert  string `json:"alert"`
	Status string `json:"status"`
	GPUs   int    `json:"gpus"`
	// Lacks lists the metrics or labels of which one would help.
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
	needRack     field = "rack label"
	needWorkload field = "workload labels"
	needWhole    field = "a GPU without MIG"
	// inMIGMode is the opposite of needWhole. A GPU in MIG mode cannot report some fields, such as its utilization.
	// Listing inMIGMode as their alternative keeps checkAlerts from advising to enable them.
	inMIGMode field = "MIG"
)

// alertNeeds lists the status of alerts on a GPU that has none of some fields. The first entry that applies counts.
var alertNeeds = []struct {
	alerts, status string
	oneOf          []field
}{
	{"GPURackCoolingFailure", cannotFire, []field{needRack}},
	{"GPURackCoolingFailure GPUTemperatureHigh GPUTemperatureCritical", cannotFire, []field{fieldTemperature}},
	{"GPUTemperatureHigh GPUTemperatureCritical", fallbackCoverage, []field{fieldTemperatureLimit, fieldHeadroom}},
	{"GPUMemoryTemperatureHigh GPUMemoryTemperatureCritical", cannotFire, []field{fieldMemoryTemperature}},
	{"GPUMemoryTemperatureHigh GPUMemoryTemperatureCritical", fallbackCoverage, []field{fieldMemoryLimit}},
	{"GPUNodeTemperatureHigh GPUNodeTemperatureCritical", cannotFire, []field{fieldTemperature, fieldMemoryTemperature}},
	{"GPUPowerBrake", cannotFire, []field{"power_brake"}},
	{"GPUHardwareSlowdown", cannotFire, []field{"hardware_slowdown"}},
	{"GPUThermalThrottling", cannotFire, []field{"thermal_throttling_ratio", fieldClock}},
	{"GPUThermalThrottling", fallbackCoverage, []field{"thermal_throttling_ratio"}},
	{"GPULost GPUNeedsReset GPUApplicationError GPUDegrading GPUUnclassifiedXID", unconfirmed, []field{fieldXID}},
	{"GPURowRemapFailed", cannotFire, []field{fieldRemapFailed}},
	{"GPURowRemapPending", cannotFire, []field{"row_remap_pending"}},
	{"GPUUncorrectableMemoryErrors", cannotFire, []field{"uncorrected_ecc_errors", "recent_uncorrectable_remapped_rows"}},
	{"GPUUncorrectableMemoryErrors", fallbackCoverage, []field{"uncorrected_ecc_errors"}},
	{"GPUCorrectedMemoryErrors", cannotFire, []field{"recent_corrected_ecc_errors"}},
	{"GPUUnhealthy", cannotFire, []field{fieldUnhealthy}},
	{"GPUHealthCheckFailing", cannotFire, []field{fieldFailedCheck}},
	{"GPULinkErrors", unconfirmed, []field{"recent_link_errors", fieldXID}},
	{"GPULinkErrors", fallbackCoverage, []field{"recent_link_errors"}},
	{"GPUPCIeReplays", cannotFire, []field{"recent_pcie_replays"}},
	{"GPUPCIeWidthDegraded", cannotFire, []field{fieldPCIeWidth}},
	{"GPUPCIeWidthDegraded", cannotFire, []field{fieldPCIeMaxWidth}},
	{"GPUStraggler GPUAllocatedButIdle GPUBusyWithoutOwner", cannotFire, []field{needWorkload}},
	{"GPUWorkloadStalled GPUWorkloadBlocked GPUNodeSlow", cannotFire, []field{needWorkload}},
	{"GPUWorkloadStalled", cannotFire, []field{needWhole}},
	{"GPUWorkloadStalled", cannotFire, []field{fieldUtilization, inMIGMode}},
	{"GPUWorkloadStalled", cannotFire, []field{fieldMemoryActivity, inMIGMode}},
	{"GPUWorkloadStalled", cannotFire, []field{fieldEnergy}},
	{"GPUNodeSlow GPUStraggler", cannotFire, []field{fieldClock}},
	{"GPUStraggler GPUAllocatedButIdle", cannotFire, []field{fieldUtilization, fieldPartition}},
	{"GPUTelemetryFrozen GPUNodeTelemetryFrozen", cannotFire, []field{fieldPower}},
}

// checkAlerts lists the alerts that are limited on some GPUs of a source, and the configuration that would help.
func (d *doctor) checkAlerts(s *source, devices []*device) {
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
		lacks, enable := s.supply(need.oneOf)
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
				limited[alertOnGPU{alert: alert, id: g.id}] = true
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

// lacking returns the GPUs that have none of the fields, and whether some node does not even export one.
func (d *doctor) lacking(devices []*device, oneOf []field) (lacking []*device, onWholeNode bool) {
	supplied := map[nodeKey]bool{}
	for _, g := range devices {
		has := func(f field) bool { return d.has[gpuField{g.id, f}] }
		// A field can be exported without a usable value, such as a memory temperature of 0.
		isExported := func(f field) bool { return has(f) || d.exported[gpuField{g.id, f}] }
		if slices.ContainsFunc(oneOf, isExported) {
			supplied[nodeKey{g.cluster, g.node}] = true
		}
		if !slices.ContainsFunc(oneOf, has) {
			lacking = append(lacking, g)
		}
	}
	for _, g := range lacking {
		if !supplied[nodeKey{g.cluster, g.node}] {
			return lacking, true
		}
	}
	return lacking, false
}

// supply returns the metrics or labels that would supply some fields, and the lines that enable the metrics.
func (s *source) supply(wanted []field) (names, lines []string) {
	for _, f := range wanted {
		if f == needRack || f == needWorkload || f == needWhole {
			names = append(names, string(f))
		}
		// The first matcher of a source's selector is always that of the metric name.
		for _, m := range s.Fields[f] {
			name := m.Selector[0].Value
			kind := "gauge"
			if m.isCounter(f) {
				kind = "counter"
			}
			fill := strings.NewReplacer("$metric", name, "$METRIC", strings.ToUpper(name), "$type", kind)
			names = append(names, name)
			lines = append(lines, fill.Replace(s.Enable.Line))
		}
	}
	return names, lines
}

// fleetNeeds lists the alerts that need a field of another source than the GPU's exporter.
var fleetNeeds = []struct {
	alerts string
	field  field
}{
	{"GPUExporterDown", fieldNodeReady},
	{"GPUWithdrawn", fieldNodeAllocatable},
	{"PortDown", fieldPortActive},
	{"PortLinkDowned PortFlapping", fieldPortLinkDowns},
	{"PortRateDegraded", "port_rate_bytes_per_second"},
	{"PortFailing PortErrors", "port_errors"},
	{"CoolantFlowLow", "coolant_flow_liters_per_minute"},
	{"CoolantSupplyTemperatureHigh", "coolant_supply_temperature_celsius"},
	{"CoolantLeak", "coolant_leak"},
}

// checkFleetAlerts lists the alerts that cannot fire because the tenant has none of the metrics of a field.
func (d *doctor) checkFleetAlerts(readers []reader) {
	for _, need := range fleetNeeds {
		var names []string
		for _, r := range allReads(readers) {
			if r.field == need.field {
				// The first matcher of the first selector holds the metric name.
				names = append(names, r.scan.inputs[0][0].Value)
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
