package fleet

import (
	"fmt"
	"math"
	"strings"
)

const nvlinkLanes = 18 // NVLinks (high-speed links between GPUs) on an H100

// h100Metrics returns the 108 metrics of an H100 beyond the Extended profile. They serve as load, so they need to
// change as often as real ones, but not to show failures: their error counters stay at zero.
func h100Metrics() (metrics []*metric) {
	add := func(kind string, read func(*gpuReading) float64, names ...string) {
		for _, name := range names {
			metrics = append(metrics, define(kind, name, "DCGM field "+name+".", read))
		}
	}
	add(gauge, func(g *gpuReading) float64 { return math.Floor(g.smClock * 0.89) }, "DEV_VIDEO_CLOCK")
	add(gauge, func(g *gpuReading) float64 { return float64(g.throttleReasons) }, "DEV_CLOCKS_EVENT_REASONS")
	add(gauge, func(g *gpuReading) float64 { return 87 - g.temp }, "DEV_GPU_TEMP_LIMIT")
	// Random stream 32 gives a factor with a mean of 1 and a standard deviation of 2%; see jittered.
	instant := func(g *gpuReading) float64 { return roundTo(g.watts*g.normal(32, 1, 0.02), 3) }
	add(gauge, instant, "DEV_POWER_USAGE_INSTANT")
	add(gauge, func(g *gpuReading) float64 { return g.cap.watts }, "DEV_POWER_MGMT_LIMIT")
	add(gauge, func(g *gpuReading) float64 { return ratio(g.fbUsed() / (fbTotal - fbReserved)) }, "DEV_FB_USED_PERCENT")
	add(gauge, func(g *gpuReading) float64 { return boolToFloat(g.node.role == roleMIG) }, "DEV_MIG_MODE")
	add(gauge, jittered(33, 1e6, (*gpuReading).nvlinkBandwidth, floorNonNeg), "PROF_NVLINK_TX_BYTES")
	add(gauge, jittered(34, 1e6, (*gpuReading).nvlinkBandwidth, floorNonNeg), "PROF_NVLINK_RX_BYTES")
	add(gauge, jittered(120, 0.9, (*gpuReading).engineActive, ratio), "PROF_SM_ACTIVE")
	add(gauge, jittered(121, 0.25, (*gpuReading).engineActive, ratio), "PROF_SM_OCCUPANCY")
	add(gauge, jittered(122, 0.1, (*gpuReading).engineActive, ratio), "PROF_PIPE_FP32_ACTIVE")
	add(gauge, jittered(123, 0.05, (*gpuReading).engineActive, ratio), "PROF_PIPE_FP16_ACTIVE")
	add(gauge, jittered(124, 0.1, (*gpuReading).engineActive, ratio), "PROF_PIPE_INT_ACTIVE")
	add(gauge, jittered(125, 0.95, (*gpuReading).tensorActive, ratio), "PROF_PIPE_TENSOR_HMMA_ACTIVE")
	for lane := range uint64(nvlinkLanes) {
		bandwidth := jittered(100+lane, 1.0/nvlinkLanes, (*gpuReading).nvlinkBandwidth, floorNonNeg)
		add(counter, bandwidth, fmt.Sprint("DEV_NVLINK_BANDWIDTH_L", lane))
		add(counter, zero, fmt.Sprint("DEV_NVLINK_REPLAY_ERROR_COUNT_L", lane))
	}

	add(gauge, fixed(smClockMax), "DEV_APP_SM_CLOCK", "DEV_MAX_SM_CLOCK")
	add(gauge, fixed(memClock), "DEV_APP_MEM_CLOCK", "DEV_MAX_MEM_CLOCK")
	add(gauge, fixed(89), "DEV_SLOWDOWN_TEMP")
	add(gauge, fixed(94), "DEV_SHUTDOWN_TEMP")
	add(gauge, fixed(200), "DEV_POWER_MGMT_LIMIT_MIN")
	add(gauge, fixed(powerLimit), "DEV_POWER_MGMT_LIMIT_MAX", "DEV_POWER_MGMT_LIMIT_DEF")
	add(gauge, fixed(fbTotal), "DEV_FB_TOTAL")
	add(gauge, fixed(131072), "DEV_BAR1_TOTAL")
	add(gauge, fixed(131071), "DEV_BAR1_FREE")
	add(gauge, fixed(2560), "DEV_BANKS_REMAP_ROWS_AVAIL_MAX")
	add(gauge, fixed(5), "DEV_PCIE_LINK_GEN", "DEV_PCIE_MAX_LINK_GEN")
	add(gauge, fixed(3), "DEV_FABRIC_MANAGER_STATUS")
	add(gauge, fixed(1), "DEV_BAR1_USED", "DEV_ECC_CURRENT", "DEV_PERSISTENCE_MODE")
	add(gauge, zero, "DEV_PSTATE", "DEV_COMPUTE_MODE", "DEV_CC_MODE", "DEV_VIRTUAL_MODE")
	add(gauge, zero, formatEach("PROF_PIPE_%s_ACTIVE", "FP64 TENSOR_IMMA TENSOR_DFMA")...)
	add(gauge, zero, formatEach("DEV_BANKS_REMAP_ROWS_AVAIL_%s", "HIGH PARTIAL LOW NONE")...)
	add(counter, zero, formatEach("DEV_%s_VIOLATION", "SYNC_BOOST BOARD_LIMIT LOW_UTIL RELIABILITY")...)
	add(counter, zero, formatEach("DEV_TOTAL_%s_CLOCKS_VIOLATION", "APP BASE")...)
	add(counter, zero, formatEach("DEV_RETIRED_%s", "SBE DBE PENDING")...)
	for _, bits := range []string{"SBE", "DBE"} {
		add(counter, zero, formatEach("DEV_ECC_"+bits+"_VOL_%s", "DEV L2 REG SRM")...)
		add(counter, zero, formatEach("DEV_ECC_"+bits+"_AGG_%s", "TOTAL DEV L2 REG SRM")...)
	}
	return metrics
}

// formatEach formats each of the space-separated words.
func formatEach(format, words string) (names []string) {
	for word := range strings.FieldsSeq(words) {
		names = append(names, fmt.Sprintf(format, word))
	}
	return names
}

// jittered scales a reading and gives it noise of its own, because a store might compress exact copies better.
// stream is an arbitrary number that selects the random sequence, and must differ between metrics.
func jittered(stream uint64, scale float64, read func(*gpuReading) float64, round func(float64) float64,
) func(*gpuReading) float64 {
	return func(g *gpuReading) float64 { return round(scale * read(g) * g.normal(stream, 1, 0.05)) }
}
