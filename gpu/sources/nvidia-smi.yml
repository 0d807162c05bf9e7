# nvidia_gpu_exporter, which wraps nvidia-smi or NVML. It does not report workloads.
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
enable:
  where: XIDs and energy need the NVML backend of nvidia_gpu_exporter. For other fields, pass
  line: --query-field-names=AUTO
fields:
  utilization_ratio: [{metric: nvidia_smi_utilization_gpu_ratio}]
  memory_activity_ratio: [{metric: nvidia_smi_utilization_memory_ratio}]
  media_activity_ratio: [{metric: nvidia_smi_utilization_encoder_ratio}, {metric: nvidia_smi_utilization_decoder_ratio}]
  partition_info: [{metric: nvidia_smi_mig_info}]
  partition_utilization_ratio: [{metric: nvidia_smi_mig_graphics_activity_ratio}]
  memory_used_bytes: [{metric: nvidia_smi_memory_used_bytes}]
  memory_total_bytes: [{metric: nvidia_smi_memory_total_bytes}]
  power_watts: [{metric: nvidia_smi_power_draw_watts}]
  energy_joules_total: [{metric: nvidia_smi_energy_joules_total}]
  clock_hertz: [{metric: nvidia_smi_clocks_current_sm_clock_hz}]
  temperature_celsius: [{metric: nvidia_smi_temperature_gpu, limit: 87}]
  temperature_headroom_celsius: [{metric: nvidia_smi_temperature_gpu_tlimit}]
  memory_temperature_celsius: [{metric: nvidia_smi_temperature_memory, limit: 95}]
  thermal_throttling_ratio:
    - {metric: nvidia_smi_clocks_event_reasons_hw_thermal_slowdown, function: average}
    - {metric: nvidia_smi_clocks_event_reasons_sw_thermal_slowdown, function: average}
  power_brake: [{metric: nvidia_smi_clocks_event_reasons_hw_power_brake_slowdown}]
  hardware_slowdown: [{metric: nvidia_smi_clocks_event_reasons_hw_slowdown}]
  power_limit_watts: [{metric: nvidia_smi_power_limit_watts}]
  recent_corrected_ecc_errors: [{metric: nvidia_smi_ecc_errors_corrected_volatile_total}]
  uncorrected_ecc_errors: [{metric: nvidia_smi_ecc_errors_uncorrected_volatile_total}]
  recent_uncorrectable_remapped_rows: [{metric: nvidia_smi_remapped_rows_uncorrectable}]
  row_remap_pending: [{metric: nvidia_smi_remapped_rows_pending}]
  row_remap_failed: [{metric: nvidia_smi_remapped_rows_failure}]
  pcie_width: [{metric: nvidia_smi_pcie_link_width_current}]
  pcie_max_width: [{metric: nvidia_smi_pcie_link_width_max}]
  xid: [{metric: nvidia_smi_xid_last_timestamp_seconds}]
  unhealthy: [{metric: nvidia_smi_gpu_recovery_action}]
