package fleet

import (
	"math"
	"slices"
	"strings"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/metadata"

	"github.com/varvedb/varve/pkg/series"
)

// The constants that are passed to randKey.child, and as a stream, are arbitrary: they only keep random values
// independent. eventCount(age, interval) counts one event per interval, at a random offset, both in seconds here.

// replayErrors is the index of REPLAY among the kinds of NVLink error in extendedMetrics.
const replayErrors = 2

// metric defines how a GPU metric is computed and exposed.
type metric struct {
	family
	read func(g *gpuReading) float64
	// mul and div convert the reading to the exposed unit.
	mul, div float64
	noMIG    bool // not exposed for Multi-Instance GPU (MIG) partitions
	memory   bool // an amount of memory, which partitions divide among them
	needsBus bool // not exposed for a GPU that is off the bus
	isXID    bool // reports the last driver error (XID), with err_code and err_msg labels
}

// family is the metadata of a metric family. kind is its type, such as "gauge".
type family struct {
	name, kind, help string
}

// value returns the metric's value in the exposed unit.
func (m *metric) value(g *gpuReading) float64 { return m.read(g) * m.mul / m.div }

// metricSet holds what the fleet's exporter reports for each GPU.
type metricSet struct {
	all []*metric
	// whole and mig describe the series of any GPU and any MIG instance, except for the XID series, which has extra
	// labels. All groups share them, because a large fleet could not afford a label set for each series.
	whole, mig []seriesDesc
}

func newMetricSet(cfg Config) (s metricSet, err error) {
	switch cfg.Convention {
	case AMD:
		s.all = amdMetrics()
	case NvidiaSMI:
		s.all = smiMetrics()
	default:
		s.all, err = dcgmMetrics(cfg)
		if err != nil {
			return metricSet{}, err
		}
	}
	for _, m := range s.all {
		if m.isXID {
			continue
		}
		desc := seriesDesc{family: &m.family, encodedName: series.AppendLabel(nil, "__name__", m.name)}
		s.whole = append(s.whole, desc)
		if !m.noMIG {
			s.mig = append(s.mig, desc)
		}
	}
	return s, nil
}

// dcgmMetrics returns the metrics that cfg selects, with the names and units of its version of dcgm-exporter.
func dcgmMetrics(cfg Config) ([]*metric, error) {
	metrics := defaultMetrics()
	switch cfg.Profile {
	case Extended:
		metrics = append(metrics, extendedMetrics()...)
	case H100Full:
		metrics = slices.Concat(metrics, extendedMetrics(), h100Metrics())
	}
	if n := len(cfg.Metrics); n > 0 {
		metrics = slices.DeleteFunc(metrics, func(m *metric) bool { return !slices.Contains(cfg.Metrics, m.name) })
		if len(metrics) != n {
			return nil, invalid("profile %s has only %d of the %d metrics %q", cfg.Profile, len(metrics), n, cfg.Metrics)
		}
	}
	for _, m := range metrics {
		m.memory = strings.Contains(m.name, "_FB_") && !strings.HasSuffix(m.name, "_PERCENT")
		m.needsBus = strings.Contains(m.name, "_FB_") || strings.Contains(m.name, "_ENERGY_")
		if to, ok := renamedIn49[strings.TrimPrefix(m.name, "DCGM_FI_")]; ok && cfg.Exporter == v490 {
			m.name = "DCGM_FI_" + to.name
			m.mul = to.mul
			m.div = to.div
		}
	}
	if cfg.Exporter == v17 {
		return legacyMetrics(metrics), nil
	}
	return metrics, nil
}

func (f *family) metadata() series.Metadata {
	return series.Metadata{Family: f.name, Metadata: metadata.Metadata{Type: model.MetricType(f.kind), Help: f.help}}
}

// Families returns the metadata that Prometheus would send for the fleet's targets.
func (f *Fleet) Families() []series.Metadata {
	const maxTargets = 60 // per kind; enough to encounter every family
	seen := map[string]bool{}
	visited := map[TargetKind]int{}
	var families []series.Metadata
	for i := range f.targets {
		tg := &f.targets[i]
		visited[tg.Kind]++
		if visited[tg.Kind] > maxTargets {
			continue
		}
		src := tg.newSource(0)
		if !src.refresh(epoch + 400*day) { // An arbitrary time.
			continue
		}
		for _, g := range src.groups() {
			for i := range g.len() {
				if fam := g.series(i).family; !seen[fam.name] {
					seen[fam.name] = true
					families = append(families, fam.metadata())
				}
			}
		}
	}
	return families
}

func define(kind, name, help string, read func(g *gpuReading) float64) *metric {
	fam := family{name: "DCGM_FI_" + name, kind: kind, help: help}
	return &metric{family: fam, read: read, mul: 1, div: 1}
}

func (m *metric) withXID() *metric {
	m.isXID = true
	return m
}

func (m *metric) withoutMIG() *metric {
	m.noMIG = true
	return m
}

func zero(*gpuReading) float64 { return 0 }

func fixed(v float64) func(*gpuReading) float64 { return func(*gpuReading) float64 { return v } }

const (
	gauge   = "gauge"
	counter = "counter"
)

// defaultMetrics returns the 25 default metrics of dcgm-exporter 4.8.
func defaultMetrics() []*metric {
	return []*metric{
		define(gauge, "DEV_SM_CLOCK", "SM clock (MHz).",
			func(g *gpuReading) float64 { return g.smClock }),
		define(gauge, "DEV_MEM_CLOCK", "Memory clock (MHz).", fixed(memClock)),
		define(gauge, "DEV_MEMORY_TEMP", "Memory temperature (C).",
			func(g *gpuReading) float64 { return g.memTemp }),
		define(gauge, "DEV_GPU_TEMP", "Die temperature (C).",
			func(g *gpuReading) float64 { return g.temp }),
		define(gauge, "DEV_POWER_USAGE", "Power drawn by the board (W).",
			func(g *gpuReading) float64 { return roundTo(g.watts, 3) }),
		define(counter, "DEV_TOTAL_ENERGY_CONSUMPTION", "Energy since the driver was loaded (mJ).",
			func(g *gpuReading) float64 { return floorNonNeg(g.joules * 1000) }),
		define(counter, "DEV_PCIE_REPLAY_COUNTER", "PCIe retries.", (*gpuReading).pcieReplays),
		define(gauge, "DEV_GPU_UTIL", "GPU utilization (%).",
			(*gpuReading).reportedUtil).withoutMIG(),
		define(gauge, "DEV_MEM_COPY_UTIL", "Memory utilization (%).",
			(*gpuReading).memCopyUtil).withoutMIG(),
		define(gauge, "DEV_ENC_UTIL", "Encoder utilization (%).",
			func(g *gpuReading) float64 { return g.videoUtil(1) }).withoutMIG(),
		define(gauge, "DEV_DEC_UTIL", "Decoder utilization (%).",
			func(g *gpuReading) float64 { return g.videoUtil(2) }).withoutMIG(),
		define(gauge, "DEV_XID_ERRORS", "Last XID error.",
			func(g *gpuReading) float64 { return float64(g.xid.code) }).withXID(),
		define(gauge, "DEV_FB_FREE", "Frame buffer free (MiB).",
			func(g *gpuReading) float64 { return fbTotal - fbReserved - g.fbUsed() }),
		define(gauge, "DEV_FB_USED", "Frame buffer used (MiB).", (*gpuReading).fbUsed),
		define(gauge, "DEV_FB_RESERVED", "Frame buffer reserved (MiB).", fixed(fbReserved)),
		define(counter, "DEV_UNCORRECTABLE_REMAPPED_ROWS", "Rows remapped for uncorrectable errors.",
			func(g *gpuReading) float64 { return g.remappedRows }),
		define(counter, "DEV_CORRECTABLE_REMAPPED_ROWS", "Rows remapped for correctable errors.",
			(*gpuReading).correctableRows),
		define(gauge, "DEV_ROW_REMAP_FAILURE", "Whether remapping a row failed.", (*gpuReading).remapFailed),
		define(counter, "DEV_NVLINK_BANDWIDTH_TOTAL", "NVLink bandwidth, all lanes (MB/s).",
			(*gpuReading).nvlinkBandwidth),
		define(gauge, "DEV_VGPU_LICENSE_STATUS", "vGPU license status.", zero),
		define(gauge, "PROF_GR_ENGINE_ACTIVE", "Fraction of time the graphics engine was active.",
			(*gpuReading).engineActive),
		define(gauge, "PROF_PIPE_TENSOR_ACTIVE", "Fraction of cycles the tensor pipe was active.",
			(*gpuReading).tensorActive),
		define(gauge, "PROF_DRAM_ACTIVE", "Fraction of cycles the memory interface was active.",
			(*gpuReading).dramActive),
		define(gauge, "PROF_PCIE_TX_BYTES", "PCIe bytes sent (B/s).",
			func(g *gpuReading) float64 { return g.pcieBytes(31) }),
		define(gauge, "PROF_PCIE_RX_BYTES", "PCIe bytes received (B/s).",
			func(g *gpuReading) float64 { return g.pcieBytes(32) }),
	}
}

// extendedMetrics returns the metrics that dcgm-exporter disables by default, and that are of use to Varve.
func extendedMetrics() []*metric {
	metrics := []*metric{
		define(gauge, "DEV_MEM_MAX_OP_TEMP", "Maximum operating memory temperature (C).", fixed(hbmMaxTemp)),
		define(gauge, "DEV_GPU_MAX_OP_TEMP", "Maximum operating die temperature (C).", fixed(87)),
		define(gauge, "DEV_ENFORCED_POWER_LIMIT", "Enforced power limit (W).",
			func(g *gpuReading) float64 { return g.cap.watts }),
		define(counter, "DEV_POWER_VIOLATION", "Time throttled by the power limit (ns).",
			func(g *gpuReading) float64 { return g.powerThrottleNanos }),
		define(counter, "DEV_THERMAL_VIOLATION", "Time throttled by temperature (ns).",
			func(g *gpuReading) float64 { return g.thermalThrottleNanos }),
		define(counter, "DEV_ECC_SBE_VOL_TOTAL", "Single-bit ECC errors.", (*gpuReading).singleBitErrors),
		define(counter, "DEV_ECC_DBE_VOL_TOTAL", "Double-bit ECC errors.", (*gpuReading).doubleBitErrors),
		define(gauge, "DEV_ROW_REMAP_PENDING", "Whether a row remapping is pending.", (*gpuReading).remapPending),
		define(gauge, "DEV_PCIE_LINK_WIDTH", "PCIe lanes in use.", (*gpuReading).pcieWidth),
		define(gauge, "DEV_PCIE_MAX_LINK_WIDTH", "Maximum PCIe link width.", fixed(16)),
	}
	for i, kind := range []string{"CRC_FLIT", "CRC_DATA", "REPLAY", "RECOVERY"} {
		metrics = append(metrics, define(counter, "DEV_NVLINK_"+kind+"_ERROR_COUNT_TOTAL", "NVLink errors, all lanes.",
			func(g *gpuReading) float64 { return g.linkErrors(i) }))
	}
	return metrics
}

func boolToFloat(b bool) float64 {
	if b {
		return 1
	}
	return 0
}

func (g *gpuReading) remapFailed() float64 {
	return boolToFloat(g.remappedRows >= maxRemappedRows || g.failure.is(remapFailure, g.t))
}

func (g *gpuReading) remapPending() float64 { return boolToFloat(g.failure.is(memoryError, g.t)) }

func (g *gpuReading) pcieWidth() float64 {
	if g.failure.is(narrowLink, g.t) {
		return 8
	}
	return 16
}

// pcieReplays counts PCIe retransmissions. They occur on 0.5% of boards, at widely varying rates.
func (g *gpuReading) pcieReplays() float64 {
	n := 0.0
	if g.failure.is(pcieErrors, g.t) {
		n = g.failure.key.eventCount(seconds(g.t-g.failure.At), 6)
	}
	k := g.board.key.child(10)
	if k.uniform() >= 0.005 || g.fleet.cfg.Failures == 0 {
		return n
	}
	rate := math.Pow(10, k.child(1).between(-1, 2)) // per hour
	return n + k.child(2).eventCount(seconds(g.t-g.driver.loadedAt), 3600/rate)
}

// correctableRows counts up to 16 remapped rows. They occur on 2% of boards, at a median of one in 90 days.
func (g *gpuReading) correctableRows() float64 {
	k := g.board.key.child(11)
	if k.uniform() >= 0.02 {
		return 0
	}
	return min(16, k.child(2).eventCount(seconds(g.t-g.board.installedAt), k.child(1).logNormal(90, 1)*86400))
}

func (g *gpuReading) memCopyUtil() float64 {
	switch g.phase {
	case phaseBusy:
		return percent(g.normal(11, 45, 4))
	case phaseServe:
		return percent(100 * g.withinUtil(g.normal(11, 25, 10)/100))
	case phaseIdle, phaseSpin:
		return 0
	default:
		return percent(100 * g.withinUtil(g.normal(11, 4, 2)/100))
	}
}

func (g *gpuReading) videoUtil(stream uint64) float64 {
	if g.phase != phaseVideo {
		return 0
	}
	return percent(min(60, max(10, g.normal(20+stream, 35, 8))))
}

// fbUsed returns the frame buffer usage in MiB, which rises shortly after the job starts and then stays constant.
func (g *gpuReading) fbUsed() float64 {
	if g.job.kind == jobNone || g.t < g.job.allocatedAt {
		return 0
	}
	if g.t < g.job.allocatedAt+g.job.loadTime/3 {
		return math.Floor(g.job.memoryMiB * 0.07)
	}
	return g.job.memoryMiB
}

// linkFactor returns the fraction of NVLink bandwidth available.
func (g *gpuReading) linkFactor() float64 {
	if g.failure.is(linkError, g.t) {
		return 0.5
	}
	return 1
}

func (g *gpuReading) nvlinkBandwidth() float64 {
	switch {
	case g.phase == phaseBusy && g.job.numGPUs > 1:
		return floorNonNeg(g.normal(12, 150000, 40000) * g.linkFactor())
	case g.phase == phaseServe && g.job.numGPUs > 1:
		return floorNonNeg(20000 * g.load * g.sampleKey.child(12).uniform() * g.linkFactor())
	default:
		return 0
	}
}

func (g *gpuReading) pcieBytes(stream uint64) float64 {
	k := g.sampleKey.child(stream)
	switch g.phase {
	case phaseBusy:
		return floorNonNeg(k.logNormal(2e9, 0.6))
	case phaseServe:
		return floorNonNeg(k.logNormal(2e8, 0.7))
	case phaseLoad, phaseCheckpoint:
		return floorNonNeg(k.logNormal(8e9, 0.3))
	default:
		return floorNonNeg(k.logNormal(7e5, 0.6))
	}
}

// withinUtil limits an activity of a whole GPU, whose engines work only while a kernel runs. The readings cover
// slightly different times, hence the margin.
func (g *gpuReading) withinUtil(activity float64) float64 {
	const margin = 0.05
	if g.partitions != nil {
		return activity
	}
	return min(activity, g.util()/100+margin)
}

func (g *gpuReading) engineActive() float64 {
	switch g.phase {
	case phaseBusy:
		return ratio(g.pace() * g.normal(13, 0.97, 0.01))
	case phaseServe:
		return ratio(g.withinUtil(0.15 + g.load*g.normal(13, 0.75, 0.08)))
	case phaseVideo:
		return ratio(g.normal(13, 0.3, 0.05))
	case phaseSpin:
		return 1
	case phaseIdle:
		return 0
	default:
		return ratio(g.withinUtil(g.normal(13, 0.05, 0.02)))
	}
}

// tensorActive is bimodal, because a training job is either computing or communicating when sampled.
func (g *gpuReading) tensorActive() float64 {
	switch {
	case g.phase == phaseBusy && g.communicating:
		return ratio(0.2 * g.sampleKey.child(14).uniform())
	case g.phase == phaseBusy:
		return ratio(g.pace() * g.normal(14, 0.62, 0.04))
	case g.phase == phaseServe:
		return ratio(g.withinUtil(0.05 + g.load*g.normal(14, 0.3, 0.05)))
	case g.phase == phaseVideo:
		return ratio(g.normal(14, 0.03, 0.005))
	default:
		return 0
	}
}

func (g *gpuReading) dramActive() float64 {
	switch g.phase {
	case phaseBusy:
		return ratio(g.normal(15, 0.45, 0.05))
	case phaseServe:
		return ratio(0.3 + g.load*g.normal(15, 0.45, 0.05))
	case phaseIdle, phaseSpin:
		return ratio(0.0002 * g.sampleKey.child(15).uniform())
	default:
		return ratio(g.normal(15, 0.06, 0.02))
	}
}

// singleBitErrors counts corrected memory errors since the driver was loaded. They occur on 1.5% of boards.
func (g *gpuReading) singleBitErrors() float64 {
	k := g.board.key.child(12).child(71)
	if k.uniform() >= 0.015 {
		return 0
	}
	interval := 3600 / math.Pow(10, k.child(1).between(-1.5, 0.5))
	return k.child(2).eventCount(seconds(g.t-max(g.driver.loadedAt, g.board.installedAt)), interval)
}

func (g *gpuReading) doubleBitErrors() float64 { return boolToFloat(g.failure.is(memoryError, g.t)) }

// linkErrors counts NVLink errors of one kind since the driver was loaded. They occur on a few faulty boards and during
// link failures.
func (g *gpuReading) linkErrors(kind int) float64 {
	k := g.board.key.child(13)
	faultyBoard := k.uniform() < 0.004 && g.fleet.cfg.Failures != 0
	failing := g.failure.is(linkError, g.t)
	if !faultyBoard && !failing {
		return 0
	}
	if kind != replayErrors && !failing {
		return 0
	}
	n := 0.0
	if faultyBoard {
		rate := math.Pow(10, k.child(2).between(0, 3)) // per hour
		n = k.child(3).eventCount(seconds(g.t-g.driver.loadedAt), 3600/rate)
	}
	if failing {
		n += g.failure.key.child(uint64(50+kind)).eventCount(seconds(g.t-g.failure.At), 3600/400.0)
	}
	return n
}

// renamedIn49 maps DCGM fields to their name and unit conversion in dcgm-exporter 4.9.
var renamedIn49 = map[string]struct {
	name     string
	mul, div float64
}{
	"DEV_SM_CLOCK":                    {"DEV_SM_CLOCK_HERTZ", 1e6, 1},
	"DEV_MEM_CLOCK":                   {"DEV_MEMORY_CLOCK_HERTZ", 1e6, 1},
	"DEV_MEMORY_TEMP":                 {"DEV_MEMORY_TEMP_CELSIUS", 1, 1},
	"DEV_GPU_TEMP":                    {"DEV_GPU_TEMP_CELSIUS", 1, 1},
	"DEV_POWER_USAGE":                 {"DEV_BOARD_POWER_WATTS", 1, 1},
	"DEV_TOTAL_ENERGY_CONSUMPTION":    {"DEV_GPU_ENERGY_JOULES_TOTAL", 1, 1000},
	"DEV_PCIE_REPLAY_COUNTER":         {"DEV_PCIE_REPLAY_TOTAL", 1, 1},
	"DEV_GPU_UTIL":                    {"DEV_GPU_UTIL_RATIO", 1, 100},
	"DEV_MEM_COPY_UTIL":               {"DEV_MEMORY_UTIL_RATIO", 1, 100},
	"DEV_ENC_UTIL":                    {"DEV_ENC_UTIL_RATIO", 1, 100},
	"DEV_DEC_UTIL":                    {"DEV_DEC_UTIL_RATIO", 1, 100},
	"DEV_XID_ERRORS":                  {"DEV_XID_ERROR", 1, 1},
	"DEV_FB_USED":                     {"DEV_FB_USED_BYTES", 1048576, 1},
	"DEV_FB_FREE":                     {"DEV_FB_FREE_BYTES", 1048576, 1},
	"DEV_FB_RESERVED":                 {"DEV_FB_RESERVED_BYTES", 1048576, 1},
	"DEV_NVLINK_BANDWIDTH_TOTAL":      {"DEV_NVLINK_THROUGHPUT_TOTAL", 1, 1},
	"DEV_UNCORRECTABLE_REMAPPED_ROWS": {"DEV_ROW_REMAP_UNCORRECTABLE_TOTAL", 1, 1},
	"DEV_CORRECTABLE_REMAPPED_ROWS":   {"DEV_ROW_REMAP_CORRECTABLE_TOTAL", 1, 1},
	"DEV_ROW_REMAP_FAILURE":           {"DEV_ROW_REMAP_FAILED", 1, 1},
	"PROF_GR_ENGINE_ACTIVE":           {"PROF_GR_ENGINE_UTIL_RATIO", 1, 1},
	"PROF_PIPE_TENSOR_ACTIVE":         {"PROF_TENSOR_UTIL_RATIO", 1, 1},
	"PROF_DRAM_ACTIVE":                {"PROF_DRAM_UTIL_RATIO", 1, 1},
}

// Reasons for throttling.
const (
	reasonSoftThermal uint64 = 1 << iota
	reasonHardThermal
)
