package outofrange

import (
	"fmt"
	"maps"
	"math"
	"strings"
)

// A blank value is a sentinel that DCGM reports in place of a reading; see isBlank. The int32 blanks are just below
// 2^31. reaches2G marks the metrics whose true value can be that large, so that those are not taken for blanks.

// ranges maps metric names to their ranges. It is never modified.
var ranges = dcgmRanges()

// dcgmRanges covers the names of all dcgm-exporter versions. The bounds are far beyond current hardware. Where an
// exporter converts units, they are also below the converted blank values. Some DCGM versions report the old unit under
// the new name, so the bounds of a new name allow for both.
func dcgmRanges() map[string]*Range {
	const (
		dev  = "DCGM_FI_DEV_"
		prof = "DCGM_FI_PROF_"
		v1   = "dcgm_" // dcgm-exporter 1.x.
	)
	all := map[string]*Range{}
	add := func(r *Range, prefix, names string) {
		for name := range strings.FieldsSeq(names) {
			all[prefix+name] = r
		}
	}

	percent := &Range{max: 100}
	add(percent, dev, "GPU_UTIL MEM_COPY_UTIL ENC_UTIL DEC_UTIL")
	add(percent, v1, "gpu_utilization mem_copy_utilization enc_utilization dec_utilization")

	// A ratio may be a percentage, and one computed from sampled hardware counters can overshoot slightly.
	ratio := &Range{max: 110}
	add(ratio, dev, "GPU_UTIL_RATIO MEMORY_UTIL_RATIO ENC_UTIL_RATIO DEC_UTIL_RATIO FB_USED_PERCENT FAN_SPEED_RATIO")
	add(ratio, prof, `GR_ENGINE_ACTIVE SM_ACTIVE SM_OCCUPANCY DRAM_ACTIVE PIPE_TENSOR_ACTIVE PIPE_FP64_ACTIVE
		PIPE_FP32_ACTIVE PIPE_FP16_ACTIVE PIPE_INT_ACTIVE PIPE_TENSOR_IMMA_ACTIVE PIPE_TENSOR_HMMA_ACTIVE
		PIPE_TENSOR_DFMA_ACTIVE GR_ENGINE_UTIL_RATIO SM_UTIL_RATIO DRAM_UTIL_RATIO TENSOR_UTIL_RATIO SM_OCCUPANCY_RATIO
		FP64_UTIL_RATIO FP32_UTIL_RATIO FP16_UTIL_RATIO`)
	add(ratio, v1+"fi_prof_", "gr_engine_active sm_active sm_occupancy dram_active pipe_tensor_active")

	celsius := &Range{min: -273.15, max: 250}
	add(celsius, dev, `GPU_TEMP MEMORY_TEMP GPU_TEMP_CELSIUS MEMORY_TEMP_CELSIUS GPU_TEMP_LIMIT GPU_MAX_OP_TEMP
		MEM_MAX_OP_TEMP SLOWDOWN_TEMP SHUTDOWN_TEMP GPU_MAX_OP_TEMP_CELSIUS MEMORY_MAX_OP_TEMP_CELSIUS
		GPU_TEMP_MARGIN_CELSIUS GPU_TEMP_SLOWDOWN_CELSIUS GPU_TEMP_SHUTDOWN_CELSIUS`)
	add(celsius, v1, "gpu_temp memory_temp")

	watts := &Range{max: 1e5}
	add(watts, dev, `POWER_USAGE POWER_USAGE_INSTANT BOARD_POWER_WATTS ENFORCED_POWER_LIMIT POWER_MGMT_LIMIT
		POWER_MGMT_LIMIT_MIN POWER_MGMT_LIMIT_MAX POWER_MGMT_LIMIT_DEF BOARD_POWER_LIMIT_REQUESTED_WATTS
		BOARD_POWER_LIMIT_ENFORCED_WATTS`)
	add(watts, v1, "power_usage")

	megahertz := &Range{max: 1e6}
	add(megahertz, dev, `SM_CLOCK MEM_CLOCK VIDEO_CLOCK APP_SM_CLOCK APP_MEM_CLOCK MAX_SM_CLOCK MAX_MEM_CLOCK
		MAX_VIDEO_CLOCK`)
	add(megahertz, v1, "sm_clock memory_clock")
	hertz := &Range{max: 1e12} // Whole megahertz never equal an int32 blank.
	add(hertz, dev, `SM_CLOCK_HERTZ MEMORY_CLOCK_HERTZ VIDEO_CLOCK_HERTZ SM_APP_CLOCK_HERTZ MEMORY_APP_CLOCK_HERTZ
		SM_MAX_CLOCK_HERTZ MEMORY_MAX_CLOCK_HERTZ VIDEO_MAX_CLOCK_HERTZ`)

	mebibytes := &Range{max: 1 << 30} // 1 PiB.
	add(mebibytes, dev, "FB_USED FB_FREE FB_RESERVED FB_TOTAL BAR1_USED BAR1_FREE BAR1_TOTAL")
	add(mebibytes, v1, "fb_used fb_free")
	add(&Range{max: 1 << 50, reaches2G: true}, dev, `FB_USED_BYTES FB_FREE_BYTES FB_RESERVED_BYTES FB_CAPACITY_BYTES
		BAR1_USED_BYTES BAR1_FREE_BYTES BAR1_CAPACITY_BYTES NVLINK_THROUGHPUT_BYTES_PER_SECOND`)

	// In millijoules, the bound is 10 kW for 28 years.
	// It is also below the int64 blank converted to joules, which is 9.2e15.
	add(&Range{max: 9e15, reaches2G: true}, dev, "GPU_ENERGY_JOULES_TOTAL")
	seconds := &Range{max: 9e9, reaches2G: true} // The int64 blank is 9.2e9 s.
	for cause := range strings.FieldsSeq("THERMAL POWER SYNC_BOOST LIMIT LOW_UTIL RELIABILITY APP BASE") {
		add(seconds, dev+"GPU_"+cause, "_THROTTLE_SECONDS_TOTAL")
	}

	// Codes, states and counts of physical parts are only checked for blank and negative values.
	small := &Range{max: math.MaxFloat64}
	add(small, dev, `XID_ERRORS XID_ERROR VGPU_LICENSE_STATUS PSTATE MIG_MODE FABRIC_MANAGER_STATUS PERSISTENCE_MODE
		COMPUTE_MODE CC_MODE VIRTUAL_MODE ECC_CURRENT FAN_SPEED CLOCKS_EVENT_REASONS CLOCK_THROTTLE_REASONS
		PCIE_LINK_GEN PCIE_LINK_WIDTH PCIE_MAX_LINK_GEN PCIE_MAX_LINK_WIDTH RETIRED_SBE RETIRED_DBE RETIRED_PENDING
		CORRECTABLE_REMAPPED_ROWS UNCORRECTABLE_REMAPPED_ROWS ROW_REMAP_CORRECTABLE_TOTAL ROW_REMAP_UNCORRECTABLE_TOTAL
		ROW_REMAP_FAILURE ROW_REMAP_FAILED ROW_REMAP_PENDING GPU_PSTATE PAGE_RETIRED_SBE_TOTAL PAGE_RETIRED_DBE_TOTAL
		PAGE_RETIRED_PENDING`)
	add(small, dev+"BANKS_REMAP_ROWS_AVAIL_", "MAX HIGH PARTIAL LOW NONE")
	add(small, v1, "xid_errors")

	counter := &Range{max: math.MaxFloat64, reaches2G: true}
	add(counter, dev, `TOTAL_ENERGY_CONSUMPTION PCIE_REPLAY_COUNTER PCIE_REPLAY_TOTAL PCIE_TX_THROUGHPUT
		PCIE_RX_THROUGHPUT NVLINK_THROUGHPUT_TOTAL POWER_VIOLATION THERMAL_VIOLATION SYNC_BOOST_VIOLATION
		BOARD_LIMIT_VIOLATION LOW_UTIL_VIOLATION RELIABILITY_VIOLATION TOTAL_APP_CLOCKS_VIOLATION
		TOTAL_BASE_CLOCKS_VIOLATION PCIE_COUNT_CORRECTABLE_ERRORS PCIE_CORRECTABLE_ERROR_TOTAL`)
	add(counter, dev+"NVLINK_", `CRC_FLIT_ERROR_TOTAL CRC_DATA_ERROR_TOTAL REPLAY_ERROR_TOTAL RECOVERY_ERROR_TOTAL
		RECOVERY_FAILED_TOTAL RECOVERY_SUCCESSFUL_TOTAL INTEGRITY_ERROR_TOTAL RX_PACKET_DROPPED_TOTAL RX_ERROR_TOTAL
		RX_GENERAL_ERROR_TOTAL RX_PACKET_MALFORMED_TOTAL RX_SYMBOL_ERROR_TOTAL RECOVERY_EVENT_TOTAL
		COUNT_LINK_RECOVERY_EVENTS ERROR_DL_CRC ERROR_DL_RECOVERY ERROR_DL_REPLAY CRC_ERROR_TOTAL RECOVERY_TOTAL
		REPLAY_TOTAL`)
	add(counter, dev+"NVLINK_COUNT_", `LINK_RECOVERY_FAILED_EVENTS LINK_RECOVERY_SUCCESSFUL_EVENTS RX_ERRORS
		LOCAL_LINK_INTEGRITY_ERRORS RX_BUFFER_OVERRUN_ERRORS RX_GENERAL_ERRORS RX_MALFORMED_PACKET_ERRORS RX_SYMBOL_ERRORS`)
	add(counter, prof, `PCIE_TX_BYTES PCIE_RX_BYTES NVLINK_TX_BYTES NVLINK_RX_BYTES PCIE_TX_BYTES_PER_SECOND
		PCIE_RX_BYTES_PER_SECOND NVLINK_TX_BYTES_PER_SECOND NVLINK_RX_BYTES_PER_SECOND`)
	add(counter, v1, "total_energy_consumption pcie_replay_counter nvlink_bandwidth_total")
	for kind := range strings.FieldsSeq("SBE_VOL DBE_VOL SBE_AGG DBE_AGG") {
		add(counter, dev+"ECC_"+kind+"_", "TOTAL DEV L1 L2 REG TEX SRM")
	}
	const nvlinks = 18
	for kind := range strings.FieldsSeq(
		"BANDWIDTH CRC_FLIT_ERROR_COUNT CRC_DATA_ERROR_COUNT REPLAY_ERROR_COUNT RECOVERY_ERROR_COUNT") {
		add(counter, dev+"NVLINK_"+kind, "_TOTAL")
		for link := range nvlinks {
			add(counter, dev+"NVLINK_"+kind, fmt.Sprint("_L", link))
		}
	}
	for name, r := range maps.Clone(all) { // OTLP's translation adds a suffix to whatever is declared a counter.
		all[name+"_total"] = r
	}
	return all
}
