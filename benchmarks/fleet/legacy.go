package fleet

import (
	"strconv"
	"strings"
)

// legacyFields maps DCGM fields to their name, unit and type in exporter 1.x, which does not expose unlisted fields.
var legacyFields = map[string]struct {
	name string
	div  float64 // converts to the 1.x unit
	kind string  // empty if unchanged
}{
	"DEV_SM_CLOCK":                          {"dcgm_sm_clock", 1, ""},
	"DEV_MEM_CLOCK":                         {"dcgm_memory_clock", 1, ""},
	"DEV_MEMORY_TEMP":                       {"dcgm_memory_temp", 1, ""},
	"DEV_GPU_TEMP":                          {"dcgm_gpu_temp", 1, ""},
	"DEV_POWER_USAGE":                       {"dcgm_power_usage", 1, ""},
	"DEV_TOTAL_ENERGY_CONSUMPTION":          {"dcgm_total_energy_consumption", 1, ""},
	"DEV_PCIE_REPLAY_COUNTER":               {"dcgm_pcie_replay_counter", 1, ""},
	"DEV_GPU_UTIL":                          {"dcgm_gpu_utilization", 1, ""},
	"DEV_MEM_COPY_UTIL":                     {"dcgm_mem_copy_utilization", 1, ""},
	"DEV_ENC_UTIL":                          {"dcgm_enc_utilization", 1, ""},
	"DEV_DEC_UTIL":                          {"dcgm_dec_utilization", 1, ""},
	"DEV_XID_ERRORS":                        {"dcgm_xid_errors", 1, ""},
	"DEV_FB_FREE":                           {"dcgm_fb_free", 1, ""},
	"DEV_FB_USED":                           {"dcgm_fb_used", 1, ""},
	"DEV_NVLINK_BANDWIDTH_TOTAL":            {"dcgm_nvlink_bandwidth_total", 1, ""},
	"PROF_GR_ENGINE_ACTIVE":                 {"dcgm_fi_prof_gr_engine_active", 1, ""},
	"PROF_PIPE_TENSOR_ACTIVE":               {"dcgm_fi_prof_pipe_tensor_active", 1, ""},
	"PROF_DRAM_ACTIVE":                      {"dcgm_fi_prof_dram_active", 1, ""},
	"PROF_PCIE_TX_BYTES":                    {"dcgm_fi_prof_pcie_tx_bytes", 1, counter},
	"PROF_PCIE_RX_BYTES":                    {"dcgm_fi_prof_pcie_rx_bytes", 1, counter},
	"DEV_POWER_VIOLATION":                   {"dcgm_power_violation", 1000, ""}, // ns to µs
	"DEV_THERMAL_VIOLATION":                 {"dcgm_thermal_violation", 1000, ""},
	"DEV_SYNC_BOOST_VIOLATION":              {"dcgm_sync_boost_violation", 1000, ""},
	"DEV_BOARD_LIMIT_VIOLATION":             {"dcgm_board_limit_violation", 1000, ""},
	"DEV_LOW_UTIL_VIOLATION":                {"dcgm_low_util_violation", 1000, ""},
	"DEV_RELIABILITY_VIOLATION":             {"dcgm_reliability_violation", 1000, ""},
	"DEV_ECC_SBE_VOL_TOTAL":                 {"dcgm_ecc_sbe_volatile_total", 1, ""},
	"DEV_ECC_DBE_VOL_TOTAL":                 {"dcgm_ecc_dbe_volatile_total", 1, ""},
	"DEV_ECC_SBE_AGG_TOTAL":                 {"dcgm_ecc_sbe_aggregate_total", 1, ""},
	"DEV_ECC_DBE_AGG_TOTAL":                 {"dcgm_ecc_dbe_aggregate_total", 1, ""},
	"DEV_RETIRED_SBE":                       {"dcgm_retired_pages_sbe", 1, ""},
	"DEV_RETIRED_DBE":                       {"dcgm_retired_pages_dbe", 1, ""},
	"DEV_RETIRED_PENDING":                   {"dcgm_retired_pages_pending", 1, ""},
	"DEV_NVLINK_CRC_FLIT_ERROR_COUNT_TOTAL": {"dcgm_nvlink_flit_crc_error_count_total", 1, ""},
	"DEV_NVLINK_CRC_DATA_ERROR_COUNT_TOTAL": {"dcgm_nvlink_data_crc_error_count_total", 1, ""},
	"DEV_NVLINK_REPLAY_ERROR_COUNT_TOTAL":   {"dcgm_nvlink_replay_error_count_total", 1, ""},
	"DEV_NVLINK_RECOVERY_ERROR_COUNT_TOTAL": {"dcgm_nvlink_recovery_error_count_total", 1, ""},
	"PROF_SM_ACTIVE":                        {"dcgm_fi_prof_sm_active", 1, ""},
	"PROF_SM_OCCUPANCY":                     {"dcgm_fi_prof_sm_occupancy", 1, ""},
}

// legacyMetrics converts metrics to their 1.x form and adds the two PCIe metrics later replaced by profiling fields.
func legacyMetrics(metrics []*metric) (converted []*metric) {
	for _, m := range metrics {
		if to, ok := legacyFields[strings.TrimPrefix(m.name, "DCGM_FI_")]; ok {
			r := *m
			r.name = to.name
			r.div = to.div
			r.isXID = false
			if to.kind != "" {
				r.kind = to.kind
			}
			if to.div != 1 {
				r.read = func(g *gpuReading) float64 { return to.div * floorNonNeg(m.read(g)/to.div) }
			}
			converted = append(converted, &r)
		}
	}
	for i, name := range []string{"dcgm_pcie_tx_throughput", "dcgm_pcie_rx_throughput"} {
		// Exporter 1.x declares these rates as counters.
		m := define(counter, "", "PCIe throughput (KB/s).", func(g *gpuReading) float64 {
			return floorNonNeg(g.pcieBytes(uint64(31+i)) / 1000)
		})
		m.name = name
		converted = append(converted, m)
	}
	return converted
}

func (s *dcgmSource) legacyLabels(gpu *gpuReading) []label {
	return []label{{"gpu", strconv.Itoa(gpu.index)}, {"uuid", gpu.board.uuid}}
}

// legacyPodLabels identifies the pod using the GPU. Exporter 1.x does not support Slurm.
func (s *dcgmSource) legacyPodLabels(gpu *gpuReading) []label {
	j := gpu.job
	if j.slurmID != "" {
		return nil
	}
	pod := j.pod(s.node.indexInCluster)
	return []label{{"pod_name", pod}, {"pod_namespace", j.namespace}, {"container_name", j.container}}
}
