package alias

import "github.com/prometheus/prometheus/model/labels"

// Labels are labels that dcgm-exporter has renamed on all its series, one of them with the metrics: the old name, and
// the new one. Under both names they are the same.
var Labels = [][2]string{{"Hostname", "hostname"}, {"DCGM_FI_DRIVER_VERSION", "DCGM_FI_SYSTEM_DRIVER_VERSION"}}

// Rename gives labels their new names.
func Rename(ls labels.Labels) labels.Labels {
	b := labels.NewBuilder(ls)
	for _, names := range Labels {
		if v := ls.Get(names[0]); v != "" && !ls.Has(names[1]) {
			b.Del(names[0]).Set(names[1], v)
		}
	}
	return b.Labels()
}

// Identity returns what series have in common that are one but for the name of the metric: the labels without it.
func Identity(ls labels.Labels) string {
	return string(Rename(labels.NewBuilder(ls).Del(labels.MetricName).Labels()).Bytes(nil))
}

// DCGM returns the metrics that dcgm-exporter renamed with version 4.9, and what 1.x called them.
func DCGM() []Pair {
	const dev, prof = "DCGM_FI_DEV_", "DCGM_FI_PROF_"
	return []Pair{
		{Name: dev + "SM_CLOCK_HERTZ", Other: dev + "SM_CLOCK", Factor: 1e6},
		{Name: dev + "MEMORY_CLOCK_HERTZ", Other: dev + "MEM_CLOCK", Factor: 1e6},
		{Name: dev + "MEMORY_TEMP_CELSIUS", Other: dev + "MEMORY_TEMP", Factor: 1},
		{Name: dev + "GPU_TEMP_CELSIUS", Other: dev + "GPU_TEMP", Factor: 1},
		{Name: dev + "BOARD_POWER_WATTS", Other: dev + "POWER_USAGE", Factor: 1},
		{Name: dev + "GPU_ENERGY_JOULES_TOTAL", Other: dev + "TOTAL_ENERGY_CONSUMPTION", Factor: 1e-3},
		{Name: dev + "PCIE_REPLAY_TOTAL", Other: dev + "PCIE_REPLAY_COUNTER", Factor: 1},
		// DCGM 4.6 exports percentages under the new name. Its users must override this alias with a factor of 1.
		{Name: dev + "GPU_UTIL_RATIO", Other: dev + "GPU_UTIL", Factor: 1e-2},
		{Name: dev + "MEMORY_UTIL_RATIO", Other: dev + "MEM_COPY_UTIL", Factor: 1e-2},
		{Name: dev + "ENC_UTIL_RATIO", Other: dev + "ENC_UTIL", Factor: 1e-2},
		{Name: dev + "DEC_UTIL_RATIO", Other: dev + "DEC_UTIL", Factor: 1e-2},
		{Name: dev + "XID_ERROR", Other: dev + "XID_ERRORS", Factor: 1},
		{Name: dev + "FB_USED_BYTES", Other: dev + "FB_USED", Factor: 1 << 20},
		{Name: dev + "FB_FREE_BYTES", Other: dev + "FB_FREE", Factor: 1 << 20},
		{Name: dev + "FB_RESERVED_BYTES", Other: dev + "FB_RESERVED", Factor: 1 << 20},
		{Name: dev + "NVLINK_THROUGHPUT_BYTES_PER_SECOND", Other: dev + "NVLINK_BANDWIDTH_TOTAL", Factor: 1e6},
		{Name: dev + "NVLINK_THROUGHPUT_TOTAL", Other: dev + "NVLINK_BANDWIDTH_TOTAL", Factor: 1},
		{Name: dev + "ROW_REMAP_UNCORRECTABLE_TOTAL", Other: dev + "UNCORRECTABLE_REMAPPED_ROWS", Factor: 1},
		{Name: dev + "ROW_REMAP_CORRECTABLE_TOTAL", Other: dev + "CORRECTABLE_REMAPPED_ROWS", Factor: 1},
		{Name: dev + "ROW_REMAP_FAILED", Other: dev + "ROW_REMAP_FAILURE", Factor: 1},
		{Name: prof + "GR_ENGINE_UTIL_RATIO", Other: prof + "GR_ENGINE_ACTIVE", Factor: 1},
		{Name: prof + "TENSOR_UTIL_RATIO", Other: prof + "PIPE_TENSOR_ACTIVE", Factor: 1},
		{Name: prof + "DRAM_UTIL_RATIO", Other: prof + "DRAM_ACTIVE", Factor: 1},
		{Name: prof + "SM_UTIL_RATIO", Other: prof + "SM_ACTIVE", Factor: 1},

		{Name: dev + "SM_CLOCK", Other: "dcgm_sm_clock", Factor: 1},
		{Name: dev + "MEM_CLOCK", Other: "dcgm_memory_clock", Factor: 1},
		{Name: dev + "MEMORY_TEMP", Other: "dcgm_memory_temp", Factor: 1},
		{Name: dev + "GPU_TEMP", Other: "dcgm_gpu_temp", Factor: 1},
		{Name: dev + "POWER_USAGE", Other: "dcgm_power_usage", Factor: 1},
		{Name: dev + "TOTAL_ENERGY_CONSUMPTION", Other: "dcgm_total_energy_consumption", Factor: 1},
		{Name: dev + "PCIE_REPLAY_COUNTER", Other: "dcgm_pcie_replay_counter", Factor: 1},
		{Name: dev + "GPU_UTIL", Other: "dcgm_gpu_utilization", Factor: 1},
		{Name: dev + "MEM_COPY_UTIL", Other: "dcgm_mem_copy_utilization", Factor: 1},
		{Name: dev + "ENC_UTIL", Other: "dcgm_enc_utilization", Factor: 1},
		{Name: dev + "DEC_UTIL", Other: "dcgm_dec_utilization", Factor: 1},
		{Name: dev + "XID_ERRORS", Other: "dcgm_xid_errors", Factor: 1},
		{Name: dev + "FB_USED", Other: "dcgm_fb_used", Factor: 1},
		{Name: dev + "FB_FREE", Other: "dcgm_fb_free", Factor: 1},
		{Name: dev + "NVLINK_BANDWIDTH_TOTAL", Other: "dcgm_nvlink_bandwidth_total", Factor: 1},
		{Name: prof + "GR_ENGINE_ACTIVE", Other: "dcgm_fi_prof_gr_engine_active", Factor: 1},
		{Name: prof + "PIPE_TENSOR_ACTIVE", Other: "dcgm_fi_prof_pipe_tensor_active", Factor: 1},
		{Name: prof + "DRAM_ACTIVE", Other: "dcgm_fi_prof_dram_active", Factor: 1},
		{Name: prof + "SM_ACTIVE", Other: "dcgm_fi_prof_sm_active", Factor: 1},
	}
}
