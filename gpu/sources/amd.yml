# AMD's device-metrics-exporter. All partitions of a GPU share its serial number. Only the first reports the board's
# power, energy and temperature; the others report 0 or nothing. Virtual functions have no serial number, and their
# gpu_uuid is the same on every node.
source: amd
exporter: device-metrics-exporter
vendor: amd
prefixes: ["", amd_]
presence: [gpu_power_usage, gpu_package_power, gpu_gfx_activity, gpu_used_vram]
labels:
  id: [serial_number, SERIAL_NUMBER]
  index: [gpu_id]
  model: [card_series, card_model]
  driver: [driver_version]
  serial: [serial_number, SERIAL_NUMBER]
  partition: [gpu_partition_id]
  profile: [gpu_compute_partition_type]
  job: [job_id]
  user: [job_user]
  pod: [exported_pod, pod]
  namespace: [exported_namespace, namespace]
ids_may_repeat: true
placeholder_ids: (0x)?0+
exporter_pods: .*metrics-exporter.*
partitions:
  - {profile: "(?i)|spx|none|na", share: 1/1}
  - {profile: "(?i)dpx", share: 1/2}
  - {profile: "(?i)tpx", share: 1/3}
  - {profile: "(?i)qpx", share: 1/4}
  - {model: .*MI300A.*, profile: "(?i)cpx", share: 1/6}
  - {model: .*MI308X.*, profile: "(?i)cpx", share: 1/4}
  - {model: .*MI3(00|25|5.)X.*, profile: "(?i)cpx", share: 1/8}
partitions_are_complete: true
partitions_have_indexes: true
rated_power: # The first match counts.
  - {model: '.*\bMI355X\b.*', watts: 1400}
  - {model: '.*\bMI3(25|50)X\b.*', watts: 1000}
  - {model: '.*\bMI300X\b.*', watts: 750}
enable: {where: Add to GPUConfig.Fields in the config.json of device-metrics-exporter, line: '"$METRIC",'}
fields:
  utilization_ratio: [{metric: gpu_gfx_activity, factor: 0.01}]
  memory_activity_ratio: [{metric: gpu_umc_activity, factor: 0.01}]
  sm_activity_ratio: [{metric: gpu_prof_sm_active, factor: 0.01}]
  tensor_activity_ratio: [{metric: gpu_prof_tensor_active_percent, factor: 0.01}]
  memory_used_bytes: [{metric: gpu_used_vram, factor: 1048576}]
  memory_total_bytes: [{metric: gpu_total_vram, factor: 1048576}]
  power_watts: [{metric: gpu_power_usage}, {metric: gpu_package_power}, {metric: gpu_average_package_power}]
  energy_joules_total: [{metric: gpu_energy_consumed, factor: 1e-6}]
  clock_hertz: [{metric: 'gpu_clock{clock_type=~"(?i).*system"}', factor: 1e6}]
  temperature_celsius: # The junction is the hottest spot of the die, so its limit is higher than that of the edge.
    - {metric: gpu_junction_temperature, limit: 100}
    - {metric: gpu_edge_temperature, limit: 95}
  memory_temperature_celsius:
    - {metric: gpu_hbm_temperature, limit: 95}
    - {metric: gpu_memory_temperature, limit: 95}
  thermal_throttling_ratio:
    - {metric: gpu_violation_socket_thermal_residency_percentage, factor: 0.01}
    - {metric: gpu_violation_hbm_thermal_residency_percentage, factor: 0.01}
  recent_corrected_ecc_errors: [{metric: gpu_ecc_correct_total}]
  uncorrected_ecc_errors: [{metric: gpu_ecc_uncorrect_total}]
  recent_pcie_replays: [{metric: pcie_replay_count}]
  unhealthy: [{metric: gpu_health, if: == 0}]
