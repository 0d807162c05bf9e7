# AMD's device-metrics-exporter, with or without the amd_ prefix. All partitions of a GPU share its serial number. Only
# the first reports the board's power, energy and temperature; the others report 0 or nothing.
groups:
  - name: varve.gpu.amd
    labels:
      id_labels: serial_number SERIAL_NUMBER
    rules:
      - record: source:gpu_info
        labels: {vendor: amd}
        expr: |
          label_replace(label_replace(
            timestamp({__name__=~"(amd_)?gpu_power_usage", gpu_partition_id=~"|0|NA"})
            or timestamp({__name__=~"(amd_)?gpu_package_power", gpu_partition_id=~"|0|NA"})
            or timestamp({__name__=~"(amd_)?gpu_gfx_activity", gpu_partition_id=~"|0|NA"}),
            "model", "$1", "card_model", "(.+)"),
            "gpu", "$1", "gpu_id", "(.+)")
      - record: source:gpu_owner
        expr: |
          label_replace(label_replace(label_replace(label_replace(
            timestamp({__name__=~"(amd_)?gpu_used_vram", pod!="", exported_pod="", pod!~".*metrics-exporter.*"})
            unless on (instance, pod) up{pod!=""},
            "partition", "$1", "gpu_partition_id", "(\\d+)"),
            "share", "1/2", "gpu_compute_partition_type", "(?i)dpx"),
            "share", "1/4", "gpu_compute_partition_type", "(?i)qpx"),
            "share", "1/8", "gpu_compute_partition_type", "(?i)cpx")
      - record: source:gpu_owner
        expr: |
          label_replace(label_replace(label_replace(label_replace(label_replace(label_replace(
            max without (pod, namespace) (timestamp({__name__=~"(amd_)?gpu_used_vram", exported_pod!=""})),
            "pod", "$1", "exported_pod", "(.*)"),
            "namespace", "$1", "exported_namespace", "(.*)"),
            "partition", "$1", "gpu_partition_id", "(\\d+)"),
            "share", "1/2", "gpu_compute_partition_type", "(?i)dpx"),
            "share", "1/4", "gpu_compute_partition_type", "(?i)qpx"),
            "share", "1/8", "gpu_compute_partition_type", "(?i)cpx")
      - record: source:gpu_owner
        expr: |
          label_replace(label_replace(label_replace(label_replace(label_replace(label_replace(
            max without (pod, namespace) (timestamp({__name__=~"(amd_)?gpu_used_vram", job_id!=""})),
            "workload", "$1", "job_id", "(.*)"),
            "user", "$1", "job_user", "(.*)"),
            "partition", "$1", "gpu_partition_id", "(\\d+)"),
            "share", "1/2", "gpu_compute_partition_type", "(?i)dpx"),
            "share", "1/4", "gpu_compute_partition_type", "(?i)qpx"),
            "share", "1/8", "gpu_compute_partition_type", "(?i)cpx")

      - record: source:gpu_utilization_ratio
        expr: max without () ({__name__=~"(amd_)?gpu_gfx_activity"}) / 100
      - record: source:gpu_tensor_activity_ratio
        expr: max by (serial_number, SERIAL_NUMBER) ({__name__=~"(amd_)?gpu_prof_tensor_active_percent"}) / 100
      - record: source:gpu_memory_used_bytes
        expr: |
          2^20 * sum by (serial_number, SERIAL_NUMBER) (
            max by (serial_number, SERIAL_NUMBER, gpu_partition_id) ({__name__=~"(amd_)?gpu_used_vram"}))
      - record: source:gpu_memory_total_bytes
        expr: |
          2^20 * sum by (serial_number, SERIAL_NUMBER) (
            max by (serial_number, SERIAL_NUMBER, gpu_partition_id) ({__name__=~"(amd_)?gpu_total_vram"}))
      - record: source:gpu_power_watts
        expr: |
          max without () ({__name__=~"(amd_)?gpu_power_usage"}) > 0
          or max without () ({__name__=~"(amd_)?gpu_(package_power|average_package_power)"})
      - record: source:gpu_energy_joules_total
        expr: max by (serial_number, SERIAL_NUMBER) ({__name__=~"(amd_)?gpu_energy_consumed"}) / 1e6
      - record: source:gpu_clock_hertz
        expr: max by (serial_number, SERIAL_NUMBER) ({__name__=~"(amd_)?gpu_clock", clock_type=~"(?i).*system"}) * 1e6
      - record: source:gpu_temperature_celsius
        expr: |
          max without () ({__name__=~"(amd_)?gpu_junction_temperature"}) > 0
          or max without () ({__name__=~"(amd_)?gpu_edge_temperature"}) > 0
      - record: source:gpu_memory_temperature_celsius
        expr: max by (serial_number, SERIAL_NUMBER) ({__name__=~"(amd_)?gpu_(memory_temperature|hbm_temperature)"}) > 0

      # The junction is the hottest spot of the die, so its limit is higher than that of the edge.
      - record: source:gpu_temperature_headroom_celsius
        expr: |
          (
            100 - (max by (serial_number, SERIAL_NUMBER) ({__name__=~"(amd_)?gpu_junction_temperature"}) > 0)
            or 95 - max by (serial_number, SERIAL_NUMBER) ({__name__=~"(amd_)?gpu_edge_temperature"})
          ) <= 10
      - record: source:gpu_memory_temperature_headroom_celsius
        expr: |
          95 - max by (serial_number, SERIAL_NUMBER) ({__name__=~"(amd_)?gpu_(memory_temperature|hbm_temperature)"})
          <= 10
      - record: source:gpu_thermal_throttling_ratio
        expr: |
          max by (serial_number, SERIAL_NUMBER) (
            {__name__=~"(amd_)?gpu_violation_(socket|hbm)_thermal_residency_percentage"}) / 100 > 0
      - record: source:gpu_recent_corrected_ecc_errors
        expr: |
          round(max by (serial_number, SERIAL_NUMBER) (increase({__name__=~"(amd_)?gpu_ecc_correct_total"}[25m])))
          > 0
      - record: source:gpu_uncorrected_ecc_errors
        expr: max by (serial_number, SERIAL_NUMBER) ({__name__=~"(amd_)?gpu_ecc_uncorrect_total"}) > 0
      - record: source:gpu_recent_pcie_replays
        expr: |
          round(max by (serial_number, SERIAL_NUMBER) (increase({__name__=~"(amd_)?pcie_replay_count"}[25m])))
          > 0
      # Unlike in DCGM, 1 means healthy.
      - record: source:gpu_unhealthy
        expr: min by (serial_number, SERIAL_NUMBER) ({__name__=~"(amd_)?gpu_health"}) == bool 0
