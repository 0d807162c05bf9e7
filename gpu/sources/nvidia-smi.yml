# nvidia_gpu_exporter, which wraps nvidia-smi or NVML. It names Slurm jobs with --collect.slurm-jobs-dir.
source: nvidia-smi
exporter: nvidia_gpu_exporter
vendor: nvidia
presence: [nvidia_smi_gpu_info]
labels:
  id: [uuid]
  index: [index]
  slot: [pci_bus_id]
  model: [name]
  driver: [driver_version]
  serial: [serial]
  partition: [gpu_instance_id]
  profile: [profile]
  xid: [xid]
  job: [job_id]
  user: [job_user]
enable:
  where: XIDs, energy, link errors and limits need the NVML backend of nvidia_gpu_exporter. For other fields, pass
  line: --query-field-names=AUTO
fields:
  holder: [{metric: nvidia_smi_slurm_job_info}]
  utilization_ratio: [{metric: nvidia_smi_utilization_gpu_ratio}]
  memory_activity_ratio: [{metric: nvidia_smi_utilization_memory_ratio}]
  media_activity_ratio: [{metric: nvidia_smi_utilization_encoder_ratio}, {metric: nvidia_smi_utilization_decoder_ratio}]
  partition_info: [{metric: nvidia_smi_mig_info}]
  partition_utilization_ratio: [{metric: nvidia_smi_mig_graphics_activity_ratio}]
  sm_activity_ratio: [{metric: nvidia_smi_sm_activity_ratio}, {metric: nvidia_smi_mig_sm_activity_ratio}]
  tensor_activity_ratio: [{metric: nvidia_smi_tensor_activity_ratio}, {metric: nvidia_smi_mig_tensor_activity_ratio}]
  memory_used_bytes: [{metric: nvidia_smi_memory_used_bytes}, {metric: nvidia_smi_mig_memory_used_bytes}]
  memory_total_bytes: [{metric: nvidia_smi_memory_total_bytes}, {metric: nvidia_smi_mig_memory_total_bytes}]
  power_watts: [{metric: nvidia_smi_power_draw_watts}]
  energy_joules_total: [{metric: nvidia_smi_energy_joules_total}]
  clock_hertz: [{metric: nvidia_smi_clocks_current_sm_clock_hz}]
  temperature_celsius: [{metric: nvidia_smi_temperature_gpu, limit: 87}]
  temperature_limit_celsius: [{metric: nvidia_smi_temperature_threshold_gpu_max_celsius}]
  temperature_headroom_celsius: [{metric: nvidia_smi_temperature_gpu_tlimit}]
  memory_temperature_celsius: [{metric: nvidia_smi_temperature_memory, limit: 95}]
  memory_temperature_limit_celsius: [{metric: nvidia_smi_temperature_threshold_memory_max_celsius}]
  # Older drivers call the reasons for clock events throttle reasons.
  thermal_throttling_ratio:
    - {metric: nvidia_smi_clocks_event_reasons_hw_thermal_slowdown, function: average}
    - {metric: nvidia_smi_clocks_event_reasons_sw_thermal_slowdown, function: average}
    - {metric: nvidia_smi_clocks_throttle_reasons_hw_thermal_slowdown, function: average, optional: true}
    - {metric: nvidia_smi_clocks_throttle_reasons_sw_thermal_slowdown, function: average, optional: true}
  power_brake:
    - {metric: nvidia_smi_clocks_event_reasons_hw_power_brake_slowdown}
    - {metric: nvidia_smi_clocks_throttle_reasons_hw_power_brake_slowdown, optional: true}
  hardware_slowdown:
    - {metric: nvidia_smi_clocks_event_reasons_hw_slowdown}
    - {metric: nvidia_smi_clocks_throttle_reasons_hw_slowdown, optional: true}
  power_limit_watts: [{metric: nvidia_smi_power_limit_watts}]
  nvlink_transmit_bytes_per_second: [{metric: nvidia_smi_nvlink_tx_bytes_total, function: rate}]
  nvlink_receive_bytes_per_second: [{metric: nvidia_smi_nvlink_rx_bytes_total, function: rate}]
  pcie_transmit_bytes_per_second: [{metric: nvidia_smi_pcie_throughput_tx_bytes_per_second}]
  pcie_receive_bytes_per_second: [{metric: nvidia_smi_pcie_throughput_rx_bytes_per_second}]
  recent_corrected_ecc_errors: [{metric: nvidia_smi_ecc_errors_corrected_volatile_total}]
  uncorrected_ecc_errors: [{metric: nvidia_smi_ecc_errors_uncorrected_volatile_total}]
  recent_uncorrectable_remapped_rows: [{metric: nvidia_smi_remapped_rows_uncorrectable}]
  row_remap_pending: [{metric: nvidia_smi_remapped_rows_pending}]
  row_remap_failed: [{metric: nvidia_smi_remapped_rows_failure}]
  recent_pcie_replays: [{metric: nvidia_smi_pcie_replays_total}]
  pcie_width: [{metric: nvidia_smi_pcie_link_width_current}]
  pcie_max_width: [{metric: nvidia_smi_pcie_link_width_max}]
  recent_link_errors: # Only GPUs with NVLink 5 have these.
    - {metric: nvidia_smi_nvlink_recovery_events_total}
    - {metric: nvidia_smi_nvlink_recovery_failed_events_total}
  xid: [{metric: nvidia_smi_xid_last_timestamp_seconds}]
  unhealthy: [{metric: nvidia_smi_gpu_recovery_action}]
