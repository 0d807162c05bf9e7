# NVIDIA's dcgm-exporter. Names are those of release 4.8; Varve's metric aliases extend them to 4.9 and 1.x.
# Board-level values repeat for each MIG instance, sharing pod and Slurm job, so they are reduced with max. The
# readings behind the ledger keep their labels instead, so that the model can tell an ended job's series from the next.
groups:
  - name: varve.gpu.dcgm
    rules:
      - record: source:gpu_info
        labels: {vendor: nvidia}
        expr: |
          label_replace(
            timestamp(DCGM_FI_DEV_GPU_TEMP) or timestamp(DCGM_FI_DEV_GPU_UTIL) or timestamp(DCGM_FI_DEV_POWER_USAGE),
            "model", "$1", "modelName", "(.+)")

      # If the scrape adds the exporter's own pod label, as under the GPU Operator, the workload is in exported_pod.
      - record: source:gpu_owner
        expr: |
          label_replace(label_replace(label_replace(label_replace(label_replace(
            max without (pod, namespace) (
              timestamp(DCGM_FI_DEV_GPU_TEMP{exported_pod!=""}) or timestamp(DCGM_FI_DEV_GPU_UTIL{exported_pod!=""})),
            "pod", "$1", "exported_pod", "(.*)"),
            "namespace", "$1", "exported_namespace", "(.*)"),
            "partition", "$1", "GPU_I_ID", "(.+)"),
            "share", "$1/7", "GPU_I_PROFILE", "(?:\\dc\\.)?(\\d)g.*"),
            "share", "$1$2$3/4", "GPU_I_PROFILE", "(?:(1)g.6|(2)g.12|(4)g.24)gb.*")
      # Otherwise it is in pod, unless that is the exporter's. Its name, its up series or other GPUs give it away.
      - record: source:gpu_owner
        expr: |
          label_replace(label_replace(label_replace(
            (
              timestamp(DCGM_FI_DEV_GPU_TEMP{exported_pod="", pod!="", pod!~".*dcgm-exporter.*"})
              or timestamp(DCGM_FI_DEV_GPU_UTIL{exported_pod="", pod!="", pod!~".*dcgm-exporter.*"})
            )
            unless on (instance, pod) (up{pod!=""} or DCGM_FI_DEV_GPU_TEMP{exported_pod!="", pod!~".*dcgm-exporter.*"}),
            "partition", "$1", "GPU_I_ID", "(.+)"),
            "share", "$1/7", "GPU_I_PROFILE", "(?:\\dc\\.)?(\\d)g.*"),
            "share", "$1$2$3/4", "GPU_I_PROFILE", "(?:(1)g.6|(2)g.12|(4)g.24)gb.*")
      # Release 1.x has other names for these labels.
      - record: source:gpu_owner
        expr: |
          label_replace(label_replace(timestamp(DCGM_FI_DEV_GPU_TEMP{pod_name!=""}),
            "pod", "$1", "pod_name", "(.*)"),
            "namespace", "$1", "pod_namespace", "(.*)")
      # Slurm, with --hpc-job-mapping-dir.
      - record: source:gpu_owner
        expr: |
          label_replace(label_replace(label_replace(label_replace(
            max without (pod, namespace) (
              timestamp(DCGM_FI_DEV_GPU_TEMP{hpc_job!=""}) or timestamp(DCGM_FI_DEV_GPU_UTIL{hpc_job!=""})),
            "workload", "$1", "hpc_job", "(.*)"),
            "partition", "$1", "GPU_I_ID", "(.+)"),
            "share", "$1/7", "GPU_I_PROFILE", "(?:\\dc\\.)?(\\d)g.*"),
            "share", "$1$2$3/4", "GPU_I_PROFILE", "(?:(1)g.6|(2)g.12|(4)g.24)gb.*")
      # The exporter often fails to map MIG instances to pods. One that holds memory is in use by an unknown workload.
      - record: source:gpu_owner
        expr: |
          label_replace(label_replace(label_replace(
            max without (pod) (timestamp(DCGM_FI_DEV_FB_USED{GPU_I_ID!=""}) and DCGM_FI_DEV_FB_USED{GPU_I_ID!=""} > 256),
            "partition", "$1", "GPU_I_ID", "(.+)"),
            "share", "$1/7", "GPU_I_PROFILE", "(?:\\dc\\.)?(\\d)g.*"),
            "share", "$1$2$3/4", "GPU_I_PROFILE", "(?:(1)g.6|(2)g.12|(4)g.24)gb.*")

      - record: source:gpu_utilization_ratio
        expr: DCGM_FI_DEV_GPU_UTIL{GPU_I_ID=""} / 100
      # MIG has no GPU_UTIL. A GPU has seven compute slices, except for the A30, whose profiles have 6 GB per slice.
      - record: source:gpu_partition_utilization_ratio
        expr: |
          label_replace(label_replace(label_replace(
            DCGM_FI_PROF_GR_ENGINE_ACTIVE{GPU_I_ID!=""},
            "partition", "$1", "GPU_I_ID", "(.+)"),
            "share", "$1/7", "GPU_I_PROFILE", "(?:\\dc\\.)?(\\d)g.*"),
            "share", "$1$2$3/4", "GPU_I_PROFILE", "(?:(1)g.6|(2)g.12|(4)g.24)gb.*")
      - record: source:gpu_tensor_activity_ratio
        expr: max by (UUID, uuid) (DCGM_FI_PROF_PIPE_TENSOR_ACTIVE{GPU_I_ID=""})
      # Memory, unlike the other fields, adds up over MIG instances.
      - record: source:gpu_memory_used_bytes
        expr: sum by (UUID, uuid) (max by (UUID, uuid, GPU_I_ID) (DCGM_FI_DEV_FB_USED)) * 2^20
      - record: source:gpu_memory_total_bytes
        expr: |
          2^20 * sum by (UUID, uuid) (max by (UUID, uuid, GPU_I_ID) (
            DCGM_FI_DEV_FB_USED + DCGM_FI_DEV_FB_FREE + (DCGM_FI_DEV_FB_RESERVED or 0 * DCGM_FI_DEV_FB_FREE)))
      - record: source:gpu_power_watts
        expr: DCGM_FI_DEV_POWER_USAGE
      - record: source:gpu_energy_joules_total
        expr: max by (UUID, uuid) (DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION) / 1000
      - record: source:gpu_clock_hertz
        expr: max by (UUID, uuid) (DCGM_FI_DEV_SM_CLOCK) * 1e6
      - record: source:gpu_temperature_celsius
        expr: DCGM_FI_DEV_GPU_TEMP
      # GPUs without HBM report 0.
      - record: source:gpu_memory_temperature_celsius
        expr: max by (UUID, uuid) (DCGM_FI_DEV_MEMORY_TEMP) > 0

      # The following signals have a value only while something is amiss.
      - record: source:gpu_temperature_headroom_celsius
        expr: |
          (
            (max by (UUID, uuid) (DCGM_FI_DEV_GPU_MAX_OP_TEMP) > 0) - max by (UUID, uuid) (DCGM_FI_DEV_GPU_TEMP)
            or 87 - max by (UUID, uuid) (DCGM_FI_DEV_GPU_TEMP)
          ) <= 10
      - record: source:gpu_memory_temperature_headroom_celsius
        expr: |
          (
            (max by (UUID, uuid) (DCGM_FI_DEV_MEM_MAX_OP_TEMP) > 0) - max by (UUID, uuid) (DCGM_FI_DEV_MEMORY_TEMP)
            or 95 - max by (UUID, uuid) (DCGM_FI_DEV_MEMORY_TEMP)
          ) <= 10
      - record: source:gpu_thermal_throttling_ratio
        expr: |
          max by (UUID, uuid) (rate(DCGM_FI_DEV_THERMAL_VIOLATION[5m]) or irate(DCGM_FI_DEV_THERMAL_VIOLATION[25m]))
          / 1e9 > 0
      # Recent errors are counted over 25 minutes, which holds two samples at the longest scrape interval.
      - record: source:gpu_recent_corrected_ecc_errors
        expr: round(max by (UUID, uuid) (increase(DCGM_FI_DEV_ECC_SBE_VOL_TOTAL[25m]))) > 0
      - record: source:gpu_uncorrected_ecc_errors
        expr: max by (UUID, uuid) (DCGM_FI_DEV_ECC_DBE_VOL_TOTAL) > 0
      - record: source:gpu_recent_uncorrectable_remapped_rows
        expr: round(max by (UUID, uuid) (increase(DCGM_FI_DEV_UNCORRECTABLE_REMAPPED_ROWS[25m]))) > 0
      - record: source:gpu_row_remap_pending
        expr: max by (UUID, uuid) (DCGM_FI_DEV_ROW_REMAP_PENDING) > 0
      - record: source:gpu_row_remap_failed
        expr: max by (UUID, uuid) (DCGM_FI_DEV_ROW_REMAP_FAILURE) > 0
      - record: source:gpu_recent_pcie_replays
        expr: round(max by (UUID, uuid) (increase(DCGM_FI_DEV_PCIE_REPLAY_COUNTER[25m]))) > 0
      - record: source:gpu_pcie_width_ratio
        expr: max by (UUID) (DCGM_FI_DEV_PCIE_LINK_WIDTH) / max by (UUID) (DCGM_FI_DEV_PCIE_MAX_LINK_WIDTH) < 1
      - record: source:gpu_recent_link_errors
        expr: |
          round(max by (UUID, uuid) (increase(DCGM_FI_DEV_NVLINK_CRC_FLIT_ERROR_COUNT_TOTAL[25m]) > 0
            or increase(DCGM_FI_DEV_NVLINK_CRC_DATA_ERROR_COUNT_TOTAL[25m]) > 0
            or increase(DCGM_FI_DEV_NVLINK_REPLAY_ERROR_COUNT_TOTAL[25m]) > 0
            or increase(DCGM_FI_DEV_NVLINK_RECOVERY_ERROR_COUNT_TOTAL[25m]) > 0))
      - record: source:gpu_xid
        expr: max by (UUID, uuid) (DCGM_FI_DEV_XID_ERRORS) > 0
      - record: source:gpu_unhealthy
        expr: max by (UUID) (DCGM_EXP_GPU_HEALTH_STATUS) >= 20
