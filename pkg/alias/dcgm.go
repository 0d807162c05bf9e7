package alias

import "strings"

// DCGM returns the aliases for the metrics that NVIDIA has renamed. In each pair, Alias is the older name, and Name =
// Alias * Factor.
func DCGM() []Pair {
	pairs := dcgmRenames()
	for _, p := range pairs {
		// OTLP's translation adds _total to the name of a counter, even if that ends in _TOTAL.
		if strings.HasSuffix(p.Name, "_TOTAL") {
			pairs = append(pairs, Pair{Name: p.Name + "_total", Alias: p.Alias + "_total", Factor: p.Factor})
		}
	}
	return pairs
}

// dcgmRenames returns the renames of dcgm-exporter 4.9 and 4.10 and of DCGM 4.6, followed by those of the lower-case
// names of dcgm-exporter 1.x.
func dcgmRenames() []Pair {
	const dev, prof, link = "DCGM_FI_DEV_", "DCGM_FI_PROF_", "DCGM_FI_DEV_NVLINK_"
	return []Pair{
		{Name: dev + "SM_CLOCK_HERTZ", Alias: dev + "SM_CLOCK", Factor: 1e6},
		{Name: dev + "MEMORY_CLOCK_HERTZ", Alias: dev + "MEM_CLOCK", Factor: 1e6},
		{Name: dev + "MEMORY_TEMP_CELSIUS", Alias: dev + "MEMORY_TEMP", Factor: 1},
		{Name: dev + "GPU_TEMP_CELSIUS", Alias: dev + "GPU_TEMP", Factor: 1},
		{Name: dev + "BOARD_POWER_WATTS", Alias: dev + "POWER_USAGE", Factor: 1},
		{Name: dev + "GPU_ENERGY_JOULES_TOTAL", Alias: dev + "TOTAL_ENERGY_CONSUMPTION", Factor: 1e-3},
		{Name: dev + "PCIE_REPLAY_TOTAL", Alias: dev + "PCIE_REPLAY_COUNTER", Factor: 1},
		// DCGM 4.6 has percentages under this name; see Alias.MayBePercent.
		{Name: dev + "GPU_UTIL_RATIO", Alias: dev + "GPU_UTIL", Factor: 1e-2},
		{Name: dev + "MEMORY_UTIL_RATIO", Alias: dev + "MEM_COPY_UTIL", Factor: 1e-2},
		{Name: dev + "ENC_UTIL_RATIO", Alias: dev + "ENC_UTIL", Factor: 1e-2},
		{Name: dev + "DEC_UTIL_RATIO", Alias: dev + "DEC_UTIL", Factor: 1e-2},
		{Name: dev + "XID_ERROR", Alias: dev + "XID_ERRORS", Factor: 1},
		{Name: dev + "FB_USED_BYTES", Alias: dev + "FB_USED", Factor: 1 << 20},
		{Name: dev + "FB_FREE_BYTES", Alias: dev + "FB_FREE", Factor: 1 << 20},
		{Name: dev + "FB_RESERVED_BYTES", Alias: dev + "FB_RESERVED", Factor: 1 << 20},
		{Name: dev + "NVLINK_THROUGHPUT_BYTES_PER_SECOND", Alias: dev + "NVLINK_BANDWIDTH_TOTAL", Factor: 1e6},
		{Name: dev + "NVLINK_THROUGHPUT_TOTAL", Alias: dev + "NVLINK_BANDWIDTH_TOTAL", Factor: 1},
		{Name: dev + "ROW_REMAP_UNCORRECTABLE_TOTAL", Alias: dev + "UNCORRECTABLE_REMAPPED_ROWS", Factor: 1},
		{Name: dev + "ROW_REMAP_CORRECTABLE_TOTAL", Alias: dev + "CORRECTABLE_REMAPPED_ROWS", Factor: 1},
		{Name: dev + "ROW_REMAP_FAILED", Alias: dev + "ROW_REMAP_FAILURE", Factor: 1},
		{Name: prof + "GR_ENGINE_UTIL_RATIO", Alias: prof + "GR_ENGINE_ACTIVE", Factor: 1},
		{Name: prof + "TENSOR_UTIL_RATIO", Alias: prof + "PIPE_TENSOR_ACTIVE", Factor: 1},
		{Name: prof + "DRAM_UTIL_RATIO", Alias: prof + "DRAM_ACTIVE", Factor: 1},
		{Name: prof + "SM_UTIL_RATIO", Alias: prof + "SM_ACTIVE", Factor: 1},
		{Name: dev + "GPU_THERMAL_THROTTLE_SECONDS_TOTAL", Alias: dev + "THERMAL_VIOLATION", Factor: 1e-9},
		{Name: dev + "GPU_POWER_THROTTLE_SECONDS_TOTAL", Alias: dev + "POWER_VIOLATION", Factor: 1e-9},
		{Name: dev + "GPU_SYNC_BOOST_THROTTLE_SECONDS_TOTAL", Alias: dev + "SYNC_BOOST_VIOLATION", Factor: 1e-9},
		{Name: dev + "GPU_LIMIT_THROTTLE_SECONDS_TOTAL", Alias: dev + "BOARD_LIMIT_VIOLATION", Factor: 1e-9},
		{Name: dev + "GPU_LOW_UTIL_THROTTLE_SECONDS_TOTAL", Alias: dev + "LOW_UTIL_VIOLATION", Factor: 1e-9},
		{Name: dev + "GPU_RELIABILITY_THROTTLE_SECONDS_TOTAL", Alias: dev + "RELIABILITY_VIOLATION", Factor: 1e-9},
		{Name: dev + "GPU_APP_THROTTLE_SECONDS_TOTAL", Alias: dev + "TOTAL_APP_CLOCKS_VIOLATION", Factor: 1e-9},
		{Name: dev + "GPU_BASE_THROTTLE_SECONDS_TOTAL", Alias: dev + "TOTAL_BASE_CLOCKS_VIOLATION", Factor: 1e-9},
		{Name: dev + "VIDEO_CLOCK_HERTZ", Alias: dev + "VIDEO_CLOCK", Factor: 1e6},
		{Name: dev + "SM_APP_CLOCK_HERTZ", Alias: dev + "APP_SM_CLOCK", Factor: 1e6},
		{Name: dev + "MEMORY_APP_CLOCK_HERTZ", Alias: dev + "APP_MEM_CLOCK", Factor: 1e6},
		{Name: dev + "SM_MAX_CLOCK_HERTZ", Alias: dev + "MAX_SM_CLOCK", Factor: 1e6},
		{Name: dev + "MEMORY_MAX_CLOCK_HERTZ", Alias: dev + "MAX_MEM_CLOCK", Factor: 1e6},
		{Name: dev + "VIDEO_MAX_CLOCK_HERTZ", Alias: dev + "MAX_VIDEO_CLOCK", Factor: 1e6},
		{Name: dev + "FAN_SPEED_RATIO", Alias: dev + "FAN_SPEED", Factor: 1e-2},
		{Name: dev + "FB_CAPACITY_BYTES", Alias: dev + "FB_TOTAL", Factor: 1 << 20},
		{Name: dev + "BAR1_CAPACITY_BYTES", Alias: dev + "BAR1_TOTAL", Factor: 1 << 20},
		{Name: dev + "BAR1_USED_BYTES", Alias: dev + "BAR1_USED", Factor: 1 << 20},
		{Name: dev + "BAR1_FREE_BYTES", Alias: dev + "BAR1_FREE", Factor: 1 << 20},

		// dcgm-exporter 4.10 renamed these.
		{Name: prof + "PCIE_TX_BYTES_PER_SECOND", Alias: prof + "PCIE_TX_BYTES", Factor: 1},
		{Name: prof + "PCIE_RX_BYTES_PER_SECOND", Alias: prof + "PCIE_RX_BYTES", Factor: 1},
		{Name: prof + "NVLINK_TX_BYTES_PER_SECOND", Alias: prof + "NVLINK_TX_BYTES", Factor: 1},
		{Name: prof + "NVLINK_RX_BYTES_PER_SECOND", Alias: prof + "NVLINK_RX_BYTES", Factor: 1},

		// In dcgm_fields.h of DCGM 4.6, both names stand for one field.
		{Name: dev + "GPU_MAX_OP_TEMP_CELSIUS", Alias: dev + "GPU_MAX_OP_TEMP", Factor: 1},
		{Name: dev + "MEMORY_MAX_OP_TEMP_CELSIUS", Alias: dev + "MEM_MAX_OP_TEMP", Factor: 1},
		{Name: link + "RECOVERY_FAILED_TOTAL", Alias: link + "COUNT_LINK_RECOVERY_FAILED_EVENTS", Factor: 1},
		{Name: link + "RECOVERY_SUCCESSFUL_TOTAL", Alias: link + "COUNT_LINK_RECOVERY_SUCCESSFUL_EVENTS", Factor: 1},
		{Name: link + "INTEGRITY_ERROR_TOTAL", Alias: link + "COUNT_LOCAL_LINK_INTEGRITY_ERRORS", Factor: 1},
		{Name: link + "RX_PACKET_DROPPED_TOTAL", Alias: link + "COUNT_RX_BUFFER_OVERRUN_ERRORS", Factor: 1},
		{Name: link + "RX_ERROR_TOTAL", Alias: link + "COUNT_RX_ERRORS", Factor: 1},
		{Name: link + "RX_GENERAL_ERROR_TOTAL", Alias: link + "COUNT_RX_GENERAL_ERRORS", Factor: 1},
		{Name: link + "RX_PACKET_MALFORMED_TOTAL", Alias: link + "COUNT_RX_MALFORMED_PACKET_ERRORS", Factor: 1},
		{Name: link + "RX_SYMBOL_ERROR_TOTAL", Alias: link + "COUNT_RX_SYMBOL_ERRORS", Factor: 1},
		{Name: link + "CRC_DATA_ERROR_TOTAL", Alias: link + "CRC_DATA_ERROR_COUNT_TOTAL", Factor: 1},
		{Name: link + "CRC_FLIT_ERROR_TOTAL", Alias: link + "CRC_FLIT_ERROR_COUNT_TOTAL", Factor: 1},
		{Name: link + "RECOVERY_ERROR_TOTAL", Alias: link + "RECOVERY_ERROR_COUNT_TOTAL", Factor: 1},
		{Name: link + "REPLAY_ERROR_TOTAL", Alias: link + "REPLAY_ERROR_COUNT_TOTAL", Factor: 1},
		{Name: dev + "BOARD_POWER_LIMIT_REQUESTED_WATTS", Alias: dev + "POWER_MGMT_LIMIT", Factor: 1},
		{Name: dev + "BOARD_POWER_LIMIT_ENFORCED_WATTS", Alias: dev + "ENFORCED_POWER_LIMIT", Factor: 1},
		{Name: dev + "GPU_TEMP_MARGIN_CELSIUS", Alias: dev + "GPU_TEMP_LIMIT", Factor: 1},
		{Name: dev + "GPU_TEMP_SLOWDOWN_CELSIUS", Alias: dev + "SLOWDOWN_TEMP", Factor: 1},
		{Name: dev + "GPU_TEMP_SHUTDOWN_CELSIUS", Alias: dev + "SHUTDOWN_TEMP", Factor: 1},
		{Name: dev + "GPU_PSTATE", Alias: dev + "PSTATE", Factor: 1},
		{Name: dev + "PCIE_CORRECTABLE_ERROR_TOTAL", Alias: dev + "PCIE_COUNT_CORRECTABLE_ERRORS", Factor: 1},
		{Name: dev + "PAGE_RETIRED_SBE_TOTAL", Alias: dev + "RETIRED_SBE", Factor: 1},
		{Name: dev + "PAGE_RETIRED_DBE_TOTAL", Alias: dev + "RETIRED_DBE", Factor: 1},
		{Name: dev + "PAGE_RETIRED_PENDING", Alias: dev + "RETIRED_PENDING", Factor: 1},
		{Name: link + "CRC_ERROR_TOTAL", Alias: link + "ERROR_DL_CRC", Factor: 1},
		{Name: link + "RECOVERY_TOTAL", Alias: link + "ERROR_DL_RECOVERY", Factor: 1},
		{Name: link + "REPLAY_TOTAL", Alias: link + "ERROR_DL_REPLAY", Factor: 1},
		{Name: link + "RECOVERY_EVENT_TOTAL", Alias: link + "COUNT_LINK_RECOVERY_EVENTS", Factor: 1},
		{Name: prof + "SM_OCCUPANCY_RATIO", Alias: prof + "SM_OCCUPANCY", Factor: 1},
		{Name: prof + "FP64_UTIL_RATIO", Alias: prof + "PIPE_FP64_ACTIVE", Factor: 1},
		{Name: prof + "FP32_UTIL_RATIO", Alias: prof + "PIPE_FP32_ACTIVE", Factor: 1},
		{Name: prof + "FP16_UTIL_RATIO", Alias: prof + "PIPE_FP16_ACTIVE", Factor: 1},

		// This field was renamed earlier, but many counters files still have its old name.
		{Name: dev + "CLOCKS_EVENT_REASONS", Alias: dev + "CLOCK_THROTTLE_REASONS", Factor: 1},

		{Name: dev + "SM_CLOCK", Alias: "dcgm_sm_clock", Factor: 1},
		{Name: dev + "MEM_CLOCK", Alias: "dcgm_memory_clock", Factor: 1},
		{Name: dev + "MEMORY_TEMP", Alias: "dcgm_memory_temp", Factor: 1},
		{Name: dev + "GPU_TEMP", Alias: "dcgm_gpu_temp", Factor: 1},
		{Name: dev + "POWER_USAGE", Alias: "dcgm_power_usage", Factor: 1},
		{Name: dev + "TOTAL_ENERGY_CONSUMPTION", Alias: "dcgm_total_energy_consumption", Factor: 1},
		{Name: dev + "PCIE_REPLAY_COUNTER", Alias: "dcgm_pcie_replay_counter", Factor: 1},
		{Name: dev + "GPU_UTIL", Alias: "dcgm_gpu_utilization", Factor: 1},
		{Name: dev + "MEM_COPY_UTIL", Alias: "dcgm_mem_copy_utilization", Factor: 1},
		{Name: dev + "ENC_UTIL", Alias: "dcgm_enc_utilization", Factor: 1},
		{Name: dev + "DEC_UTIL", Alias: "dcgm_dec_utilization", Factor: 1},
		{Name: dev + "XID_ERRORS", Alias: "dcgm_xid_errors", Factor: 1},
		{Name: dev + "FB_USED", Alias: "dcgm_fb_used", Factor: 1},
		{Name: dev + "FB_FREE", Alias: "dcgm_fb_free", Factor: 1},
		{Name: dev + "NVLINK_BANDWIDTH_TOTAL", Alias: "dcgm_nvlink_bandwidth_total", Factor: 1},
		{Name: prof + "GR_ENGINE_ACTIVE", Alias: "dcgm_fi_prof_gr_engine_active", Factor: 1},
		{Name: prof + "PIPE_TENSOR_ACTIVE", Alias: "dcgm_fi_prof_pipe_tensor_active", Factor: 1},
		{Name: prof + "DRAM_ACTIVE", Alias: "dcgm_fi_prof_dram_active", Factor: 1},
		{Name: prof + "SM_ACTIVE", Alias: "dcgm_fi_prof_sm_active", Factor: 1},
	}
}
