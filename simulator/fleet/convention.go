package fleet

import (
	"fmt"
	"math"
	"strconv"
	"strings"
)

// Convention is a GPU exporter and the way in which it is deployed. It determines metric names and labels.
type Convention string

const (
	// Mixed is dcgm-exporter with many target labels, in a fleet that runs both pods and Slurm jobs. Each MIG instance
	// reports the memory and activity of a whole GPU, whereas the other conventions divide them.
	Mixed Convention = "mixed"
	// Operator is the GPU Operator. The label pod names the exporter, and exported_pod the workload.
	Operator Convention = "operator"
	// OperatorHonor is the GPU Operator with honorLabels. The label pod names the workload, or else the exporter.
	OperatorHonor Convention = "operator-honor"
	// Standalone is dcgm-exporter without node, rack or workload labels. Only Hostname identifies the node.
	Standalone Convention = "standalone"
	// Slurm is dcgm-exporter with hpc_job and no Kubernetes labels.
	Slurm Convention = "slurm"
	// AMD is AMD's device-metrics-exporter on Kubernetes. It ignores Config.Profile.
	AMD Convention = "amd"
	// NvidiaSMI is nvidia_gpu_exporter, which has no node or workload labels. It ignores Config.Profile.
	NvidiaSMI Convention = "nvidia-smi"
)

var conventions = []Convention{Mixed, Operator, OperatorHonor, Standalone, Slurm, AMD, NvidiaSMI}

func (c Convention) isDCGM() bool     { return c != AMD && c != NvidiaSMI }
func (c Convention) isOperator() bool { return c == Operator || c == OperatorHonor }

// targetLabels returns the labels of n's GPU exporter, without those of its pod. It does not apply to Mixed.
func (c Convention) targetLabels(n *gpuNode, podAddress string) []label {
	cluster := label{"cluster", n.cluster}
	node := label{"node", n.name}
	rack := label{"rack", n.rack.name}
	switch c {
	case Standalone:
		return []label{{"job", "dcgm"}, {"instance", n.address() + ":9400"}, cluster}
	case Slurm:
		return []label{{"job", "dcgm"}, {"instance", n.name + ":9400"}, cluster, node, rack}
	case AMD:
		return []label{{"job", "amd-metrics-exporter"}, {"instance", podAddress + ":5000"}, cluster, rack}
	case NvidiaSMI:
		return []label{{"job", "nvidia-gpu-exporter"}, {"instance", n.name + ":9835"}, cluster, rack}
	default:
		return []label{{"job", "nvidia-dcgm-exporter"}, {"instance", podAddress + ":9400"}, cluster, node, rack}
	}
}

// vendorMetrics collects the metrics of an exporter other than dcgm-exporter.
type vendorMetrics struct {
	prefix  string
	metrics []*metric
}

// add defines a metric whose value is scale times the reading.
func (v *vendorMetrics) add(kind, name string, scale float64, read func(g *gpuReading) float64) *metric {
	m := &metric{family: family{name: v.prefix + name, kind: kind, help: name}, read: read, mul: scale, div: 1}
	// As with dcgm-exporter, partitions divide amounts of memory, and a GPU that is off the bus reports neither memory
	// nor energy.
	m.memory = strings.HasSuffix(name, "_vram") || strings.HasSuffix(name, "_bytes")
	m.needsBus = m.memory || strings.Contains(name, "energy")
	v.metrics = append(v.metrics, m)
	return m
}

func throttledBy(reason uint64) func(*gpuReading) float64 {
	return func(g *gpuReading) float64 { return boolToFloat(g.throttleReasons&reason != 0) }
}

const (
	amdModelName = "AMD Instinct MI300X"
	amdMemory    = 196592 // MiB
	// amdHotSpot is how many °C the junction temperature, a hot spot, exceeds the GPU temperature.
	amdHotSpot = 10
)

func amdMetrics() []*metric {
	v := vendorMetrics{prefix: "gpu_"}
	v.add(gauge, "gfx_activity", 1, (*gpuReading).util)
	v.add(gauge, "used_vram", 1, (*gpuReading).fbUsed)
	v.add(gauge, "total_vram", 1, fixed(amdMemory))
	v.add(gauge, "power_usage", 1, func(g *gpuReading) float64 { return math.Round(g.watts) })
	v.add(gauge, "package_power", 1, func(g *gpuReading) float64 { return math.Round(g.watts) })
	v.add(counter, "energy_consumed", 1, func(g *gpuReading) float64 { return floorNonNeg(g.joules * 1e6) })
	v.add(gauge, "junction_temperature", 1, func(g *gpuReading) float64 { return g.temp + amdHotSpot })
	v.add(gauge, "memory_temperature", 1, func(g *gpuReading) float64 { return g.memTemp })
	// These two report 70% while the GPU is throttled, and 0 otherwise.
	v.add(gauge, "violation_socket_thermal_residency_percentage", 70, throttledBy(reasonSoftThermal))
	v.add(gauge, "violation_hbm_thermal_residency_percentage", 70, func(g *gpuReading) float64 {
		return boolToFloat(g.throttleReasons&reasonSoftThermal != 0 && g.memTemp >= hbmMaxTemp)
	})
	v.add(counter, "ecc_correct_total", 1, (*gpuReading).singleBitErrors)
	v.add(counter, "ecc_uncorrect_total", 1, (*gpuReading).doubleBitErrors)
	v.add(gauge, "health", 1, func(g *gpuReading) float64 { return boolToFloat(g.recoveryAction() == needsNoRecovery) })
	return v.metrics
}

// amdValue returns a board-wide value as the given partition reports it.
func amdValue(m *metric, g *gpuReading, partition int) float64 {
	switch {
	case partition == 0 || m.name == "gpu_health":
		return m.value(g)
	case strings.Contains(m.name, "power"):
		return 0
	default:
		return absent
	}
}

// amdGroups returns one group per compute partition.
// A group is a set of series with common labels; see group.go.
func (s *dcgmSource) amdGroups(gpu *gpuReading, collectedAt int64) (groups []*group) {
	partitions := gpu.partitions
	// An unpartitioned GPU reports itself as a single partition, in the mode spx.
	if partitions == nil {
		partitions = []migInstance{{profile: migProfile{name: "spx"}}}
		if gpu.job.holdsGPUs(collectedAt) {
			partitions[0].pod = gpu.job.workload(s.node, noTimeSlice)
		}
	}
	for _, p := range partitions {
		var w workload
		if p.pod != nil {
			w = *p.pod
		}
		groups = append(groups, s.metricsGroup(gpu, []label{
			{"gpu_id", strconv.Itoa(gpu.index)}, {"serial_number", gpu.id()}, {"card_model", amdModelName},
			{"hostname", s.node.name}, {"gpu_partition_id", strconv.Itoa(p.id)},
			{"gpu_compute_partition_type", p.profile.name}, {"gpu_memory_partition_type", "nps1"},
			{"container", w.container}, {"namespace", w.namespace}, {"pod", w.pod},
		}))
	}
	return groups
}

func smiMetrics() []*metric {
	const mib = 1 << 20
	v := vendorMetrics{prefix: "nvidia_smi_"}
	v.add(gauge, "utilization_gpu_ratio", 1, func(g *gpuReading) float64 { return g.util() / 100 }).withoutMIG()
	v.add(gauge, "memory_used_bytes", mib, (*gpuReading).fbUsed)
	v.add(gauge, "memory_total_bytes", mib, fixed(fbTotal))
	v.add(gauge, "power_draw_watts", 1, func(g *gpuReading) float64 { return roundTo(g.watts, 2) })
	v.add(counter, "energy_joules_total", 1, func(g *gpuReading) float64 { return roundTo(max(g.joules, 0), 3) })
	v.add(gauge, "temperature_gpu", 1, func(g *gpuReading) float64 { return g.temp })
	v.add(gauge, "temperature_memory", 1, func(g *gpuReading) float64 { return g.memTemp })
	v.add(gauge, "clocks_current_sm_clock_hz", 1e6, func(g *gpuReading) float64 { return g.smClock })
	v.add(gauge, "clocks_event_reasons_hw_thermal_slowdown", 1, throttledBy(reasonHardThermal))
	v.add(gauge, "clocks_event_reasons_sw_thermal_slowdown", 1, throttledBy(reasonSoftThermal))
	v.add(gauge, "ecc_errors_corrected_volatile_total", 1, (*gpuReading).singleBitErrors)
	v.add(gauge, "ecc_errors_uncorrected_volatile_total", 1, (*gpuReading).doubleBitErrors)
	v.add(gauge, "remapped_rows_uncorrectable", 1, func(g *gpuReading) float64 { return g.remappedRows })
	v.add(gauge, "remapped_rows_failure", 1, (*gpuReading).remapFailed)
	v.add(gauge, "remapped_rows_pending", 1, (*gpuReading).remapPending)
	v.add(gauge, "pcie_link_width_current", 1, (*gpuReading).pcieWidth)
	v.add(gauge, "pcie_link_width_max", 1, fixed(16))
	v.add(gauge, "gpu_recovery_action", 1, (*gpuReading).recoveryAction)
	return v.metrics
}

var (
	smiInfo     = family{name: "nvidia_smi_gpu_info", kind: gauge, help: "Identity of the GPU."}
	smiXIDCount = family{name: "nvidia_smi_xid_errors_total", kind: counter, help: "XID errors."}
	smiXIDTime  = family{name: "nvidia_smi_xid_last_timestamp_seconds", kind: gauge, help: "Time of the last XID error."}
)

// smiGroup returns a GPU's only group. It ends with the info series and, after an XID, its count and time.
func (s *dcgmSource) smiGroup(gpu *gpuReading) *group {
	extra := []extraSeries{{family: &smiInfo, name: smiInfo.name, labels: []label{
		{"index", strconv.Itoa(gpu.index)}, {"name", modelName}, {"driver_version", s.driver.version},
		{"pci_bus_id", "00000000:" + busIDs[gpu.index] + ":00.0"},
	}}}
	if gpu.xid.code != 0 {
		for _, f := range []*family{&smiXIDCount, &smiXIDTime} {
			extra = append(extra, extraSeries{family: f, name: f.name, labels: []label{{"xid", strconv.Itoa(gpu.xid.code)}}})
		}
	}
	return s.metricsGroup(gpu, []label{{"uuid", gpu.id()}}, extra...)
}

// id returns the board's identifier as the exporter spells it.
func (g *gpuReading) id() string {
	switch g.fleet.cfg.Convention {
	case AMD:
		return fmt.Sprintf("69%010d", uint64(g.board.key)%1e10)
	case NvidiaSMI:
		return strings.TrimPrefix(g.board.uuid, "GPU-")
	default:
		return g.board.uuid
	}
}

// The values of nvidia_smi_gpu_recovery_action.
const (
	needsNoRecovery = 0
	needsGPUReset   = 1
	needsNodeReboot = 2
)

// recoveryAction returns what the GPU needs in order to work again. A GPU that is off the bus is checked separately:
// its g.t is the last collection before the failure, when that was not yet active.
func (g *gpuReading) recoveryAction() float64 {
	if !g.failure.active(g.t) && !g.offBus() {
		return needsNoRecovery
	}
	// An XID is an error code of NVIDIA's driver. For example, 79 means that the GPU has fallen off the bus.
	switch g.failure.XID {
	case 54, 79:
		return needsNodeReboot
	case 46, 48, 62, 64, 95, 109, 110, 119, 120, 136, 140, 143, 155, 156, 158, 171, 172:
		return needsGPUReset
	default:
		return needsNoRecovery
	}
}
