package fleet

import (
	"strconv"
	"strings"
)

// legacyFields maps the default DCGM fields to their names in exporter 1.x, which lacks the others.
var legacyFields = map[string]string{
	"DEV_SM_CLOCK":                 "dcgm_sm_clock",
	"DEV_MEM_CLOCK":                "dcgm_memory_clock",
	"DEV_MEMORY_TEMP":              "dcgm_memory_temp",
	"DEV_GPU_TEMP":                 "dcgm_gpu_temp",
	"DEV_POWER_USAGE":              "dcgm_power_usage",
	"DEV_TOTAL_ENERGY_CONSUMPTION": "dcgm_total_energy_consumption",
	"DEV_PCIE_REPLAY_COUNTER":      "dcgm_pcie_replay_counter",
	"DEV_GPU_UTIL":                 "dcgm_gpu_utilization",
	"DEV_MEM_COPY_UTIL":            "dcgm_mem_copy_utilization",
	"DEV_ENC_UTIL":                 "dcgm_enc_utilization",
	"DEV_DEC_UTIL":                 "dcgm_dec_utilization",
	"DEV_XID_ERRORS":               "dcgm_xid_errors",
	"DEV_FB_FREE":                  "dcgm_fb_free",
	"DEV_FB_USED":                  "dcgm_fb_used",
	"DEV_NVLINK_BANDWIDTH_TOTAL":   "dcgm_nvlink_bandwidth_total",
	"PROF_GR_ENGINE_ACTIVE":        "dcgm_fi_prof_gr_engine_active",
	"PROF_PIPE_TENSOR_ACTIVE":      "dcgm_fi_prof_pipe_tensor_active",
	"PROF_DRAM_ACTIVE":             "dcgm_fi_prof_dram_active",
	"PROF_PCIE_TX_BYTES":           "dcgm_fi_prof_pcie_tx_bytes",
	"PROF_PCIE_RX_BYTES":           "dcgm_fi_prof_pcie_rx_bytes",
}

// legacyMetrics converts metrics to their 1.x form in place, and returns those that exist in 1.x.
func legacyMetrics(metrics []*metric) (converted []*metric) {
	for _, m := range metrics {
		if name, ok := legacyFields[strings.TrimPrefix(m.name, "DCGM_FI_")]; ok {
			m.name = name
			// The XID series of 1.x has no err_code and err_msg labels, so it is a plain series.
			m.isXID = false
			converted = append(converted, m)
		}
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
