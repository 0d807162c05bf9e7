# nvidia_gpu_exporter, which wraps nvidia-smi or NVML. It does not report workloads.
groups:
  - name: varve.gpu.nvidia-smi
    rules:
      - record: source:gpu_info
        labels: {vendor: nvidia}
        expr: |
          label_replace(label_replace(timestamp(nvidia_smi_gpu_info),
            "model", "$1", "name", "(.+)"),
            "gpu", "$1", "index", "(.+)")
      - record: source:gpu_utilization_ratio
        expr: max by (uuid) (nvidia_smi_utilization_gpu_ratio)
      - record: source:gpu_partition_utilization_ratio
        expr: |
          label_replace(label_replace(label_replace(
            max by (uuid, gpu_instance_id) (nvidia_smi_mig_graphics_activity_ratio)
            * on (uuid, gpu_instance_id) group_right group by (uuid, gpu_instance_id, profile) (nvidia_smi_mig_info),
            "partition", "$1", "gpu_instance_id", "(.+)"),
            "share", "$1/7", "profile", "(?:\\dc\\.)?(\\d)g.*"),
            "share", "$1$2$3/4", "profile", "(?:(1)g.6|(2)g.12|(4)g.24)gb.*")
      - record: source:gpu_memory_used_bytes
        expr: max by (uuid) (nvidia_smi_memory_used_bytes)
      - record: source:gpu_memory_total_bytes
        expr: max by (uuid) (nvidia_smi_memory_total_bytes)
      - record: source:gpu_power_watts
        expr: max by (uuid) (nvidia_smi_power_draw_watts)
      - record: source:gpu_energy_joules_total
        expr: max by (uuid) (nvidia_smi_energy_joules_total)
      - record: source:gpu_clock_hertz
        expr: max by (uuid) (nvidia_smi_clocks_current_sm_clock_hz)
      - record: source:gpu_temperature_celsius
        expr: max by (uuid) (nvidia_smi_temperature_gpu)
      - record: source:gpu_memory_temperature_celsius
        expr: max by (uuid) (nvidia_smi_temperature_memory) > 0

      - record: source:gpu_temperature_headroom_celsius
        expr: |
          (min by (uuid) (nvidia_smi_temperature_gpu_tlimit) or 87 - max by (uuid) (nvidia_smi_temperature_gpu)) <= 10
      - record: source:gpu_memory_temperature_headroom_celsius
        expr: 95 - max by (uuid) (nvidia_smi_temperature_memory) <= 10
      - record: source:gpu_thermal_throttling_ratio
        expr: |
          max by (uuid) (avg_over_time(nvidia_smi_clocks_event_reasons_hw_thermal_slowdown[5m]) > 0
            or avg_over_time(nvidia_smi_clocks_event_reasons_sw_thermal_slowdown[5m]) > 0
            or nvidia_smi_clocks_event_reasons_hw_thermal_slowdown > 0
            or nvidia_smi_clocks_event_reasons_sw_thermal_slowdown > 0)
      - record: source:gpu_recent_corrected_ecc_errors
        expr: round(max by (uuid) (increase(nvidia_smi_ecc_errors_corrected_volatile_total[25m]))) > 0
      - record: source:gpu_uncorrected_ecc_errors
        expr: max by (uuid) (nvidia_smi_ecc_errors_uncorrected_volatile_total) > 0
      - record: source:gpu_recent_uncorrectable_remapped_rows
        expr: round(max by (uuid) (increase(nvidia_smi_remapped_rows_uncorrectable[25m]))) > 0
      - record: source:gpu_row_remap_pending
        expr: max by (uuid) (nvidia_smi_remapped_rows_pending) > 0
      - record: source:gpu_row_remap_failed
        expr: max by (uuid) (nvidia_smi_remapped_rows_failure) > 0
      - record: source:gpu_pcie_width_ratio
        expr: max by (uuid) (nvidia_smi_pcie_link_width_current) / max by (uuid) (nvidia_smi_pcie_link_width_max) < 1
      - record: source:gpu_xid
        expr: max by (uuid, xid) (nvidia_smi_xid_last_timestamp_seconds)
      - record: source:gpu_unhealthy
        expr: max by (uuid) (nvidia_smi_gpu_recovery_action) > 0
