# Run by TestAlertsWithPromtool. These cases check annotations, and the alerts that the simulator cannot trigger.
rule_files: [../rules/alerts.yml]
evaluation_interval: 1m
tests:
  - name: a new job on a lost GPU changes the annotations, but makes no new alert
    interval: 1m
    input_series:
      - series: varve:gpu_fault_timestamp_seconds{node="n1", gpu="3", uuid="a", reason="xid", xid="79", class="node"}
        values: 1x10
      - {series: 'varve:gpu_workload_share_ratio{uuid="a", team="ml", workload="first"}', values: 1x3 stale}
      - {series: 'varve:gpu_workload_share_ratio{uuid="a", team="ml", workload="second"}', values: _x4 1x6}
    alert_rule_test:
      - eval_time: 10m
        alertname: GPULost
        exp_alerts:
          - exp_labels: {severity: critical, node: n1, gpu: "3", uuid: a, xid: "79"}
            exp_annotations:
              summary: GPU 3 of n1 has lost its bus or its power (XID 79).
              action: >-
                Drain and reboot the node. If it happens again, check the GPU's seating and power cables, and call the
                vendor.
              workloads: "ml/second "

  - name: the failed checks of a node are one warning, which names their codes
    interval: 1m
    input_series:
      - {series: 'varve:gpu_failed_check{node="n1", uuid="a", check="IMEX"}', values: 1x6}
      - {series: 'varve:gpu_failed_check{node="n1", uuid="b", check="IMEX"}', values: 1x6}
      - {series: 'varve:gpu_failed_check{node="n1", uuid="b", check="NVLINK"}', values: 1x6}
    alert_rule_test:
      - eval_time: 6m
        alertname: GPUHealthCheckFailing
        exp_alerts:
          - exp_labels: {severity: warning, node: n1}
            exp_annotations:
              summary: "GPUs of n1 still work, but fail a health check: IMEX NVLINK."
              action: Run dcgmi health -c on the node. For IMEX and NVLink, check whether the node is meant to use them.

  - name: only a storm of corrected errors alerts
    interval: 1m
    input_series:
      - {series: 'varve:gpu_recent_corrected_ecc_errors{node="n1", gpu="0"}', values: 20x5}
      - {series: 'varve:gpu_recent_corrected_ecc_errors{node="n1", gpu="1"}', values: 5000x5}
    alert_rule_test:
      - eval_time: 5m
        alertname: GPUCorrectedMemoryErrors
        exp_alerts:
          - exp_labels: {severity: warning, node: n1, gpu: "1"}
            exp_annotations:
              summary: GPU 1 of n1 has corrected 5000 memory errors in 25 minutes.
              action: Run diagnostics when the GPU is next free.

  - name: a rack that heats up alerts only if its power has not risen
    interval: 1m
    input_series:
      - {series: 'varve:gpu_temperature_celsius{rack="job"}', values: 30x30 55 68 70x10}
      - {series: 'varve:gpu_power_watts{rack="job"}', values: 70x30 650x12}
      - {series: 'varve:gpu_temperature_celsius{rack="pump"}', values: 50x30 53+3x5 70x6}
      - {series: 'varve:gpu_power_watts{rack="pump"}', values: 650x43}
    alert_rule_test:
      - eval_time: 40m
        alertname: GPURackCoolingFailure
        exp_alerts:
          - exp_labels: {severity: critical, rack: pump}
            exp_annotations:
              summary: The GPUs of rack pump are overheating together.
              action: >-
                Check the rack's coolant flow or air supply. If cooling cannot be restored at once, drain the rack.
