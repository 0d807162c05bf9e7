# Run by TestAlertsWithPromtool in deploy, which requires that every alert fires here.
rule_files: [../rules/alerts.yml, ../rules/signals.yml, ../rules/budgets.yml]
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

  - name: only a pair that is left with one server alerts
    interval: 1m
    input_series:
      - {series: varve:ledger_recorded_seconds, values: 60x60}
      - {series: 'varve:ha_partners{cluster="halved", server="a"}', values: 1x20 0x39}
      - {series: 'varve:ha_partners{cluster="halved", server="b"}', values: 1x20 stale}
      - {series: 'varve:ha_partners{cluster="replaced", server="a"}', values: 1x60}
      - {series: 'varve:ha_partners{cluster="replaced", server="b"}', values: 1x20 stale}
      - {series: 'varve:ha_partners{cluster="replaced", server="c"}', values: _x20 1x40}
      - {series: 'varve:ha_partners{cluster="renamed", server="old"}', values: 0x15 1x4 stale}
      - {series: 'varve:ha_partners{cluster="renamed", server="new"}', values: _x16 1x4 0x39}
      - {series: 'varve:ha_partners{cluster="sharded", server="a"}', values: 0x60}
      - {series: 'varve:ha_partners{cluster="sharded", server="b"}', values: 0x20 stale}
      - {series: 'varve:ha_partners{cluster="gone", server="a"}', values: 1x20 stale}
      - {series: 'varve:ha_partners{cluster="gone", server="b"}', values: 1x20 stale}
    alert_rule_test:
      - {eval_time: 24m, alertname: HAServerSilent}
      - eval_time: 60m
        alertname: HAServerSilent
        exp_alerts:
          - exp_labels: {severity: warning, cluster: halved, server: b}
            exp_annotations:
              summary: The server b of an HA pair in halved has stopped sending samples.
              action: >-
                Check that Prometheus and its remote write. Until it is back, nothing fills the other server's gaps.

  - name: a pair that is not deduplicated alerts with its flag
    interval: 1m
    input_series:
      - {series: 'varve:gpu_model_unmerged_pairs{differing="replica", flag="--flag=replica"}', values: 1x10}
    alert_rule_test:
      - {eval_time: 4m, alertname: HAPairNotDeduplicated}
      - eval_time: 5m
        alertname: HAPairNotDeduplicated
        exp_alerts:
          - exp_labels: {severity: warning, differing: replica, flag: --flag=replica}
            exp_annotations:
              summary: >-
                Queries count GPUs twice, because they have series that differ only in replica. Bills and built-in
                alerts count them once.
              action: >-
                If they come from an HA pair, start Varve with --flag=replica. Otherwise, scrape each exporter only
                once.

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

  - name: GPU a is beyond each threshold, and b is not
    interval: 1m
    input_series:
      - {series: 'varve:gpu_temperature_headroom_celsius{uuid="a"}', values: 0x15}
      - {series: 'varve:gpu_temperature_headroom_celsius{uuid="b"}', values: 4x15}
      - {series: 'varve:gpu_memory_temperature_headroom_celsius{uuid="a"}', values: 0x15}
      - {series: 'varve:gpu_memory_temperature_headroom_celsius{uuid="b"}', values: 6x15}
      - {series: 'varve:gpu_thermal_throttling_ratio{uuid="a"}', values: 0.2x15}
      - {series: 'varve:gpu_thermal_throttling_ratio{uuid="b"}', values: 0.1x15}
      - {series: 'varve:gpu_recent_link_errors{uuid="a"}', values: 101x15}
      - {series: 'varve:gpu_recent_link_errors{uuid="b"}', values: 100x15}
      - {series: 'varve:gpu_recent_pcie_replays{uuid="a"}', values: 101x15}
      - {series: 'varve:gpu_recent_pcie_replays{uuid="b"}', values: 100x15}
      - {series: 'varve:gpu_pcie_width_ratio{uuid="a"}', values: 0.5x15}
      - {series: 'varve:gpu_pcie_width_ratio{uuid="b"}', values: 1x15}
    promql_expr_test:
      - eval_time: 15m
        expr: &firing count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="GPUTemperatureHigh"}', value: 1}
          - {labels: '{alertname="GPUTemperatureCritical"}', value: 1}
          - {labels: '{alertname="GPUMemoryTemperatureHigh"}', value: 1}
          - {labels: '{alertname="GPUMemoryTemperatureCritical"}', value: 1}
          - {labels: '{alertname="GPUThermalThrottling"}', value: 1}
          - {labels: '{alertname="GPULinkErrors"}', value: 1}
          - {labels: '{alertname="GPUPCIeReplays"}', value: 1}
          - {labels: '{alertname="GPUPCIeWidthDegraded"}', value: 1}

  - name: each faulty GPU has one alert
    interval: 1m
    input_series:
      - {series: 'varve:gpu_fault_timestamp_seconds{uuid="a", reason="xid", class="reset"}', values: 1x5}
      - {series: 'varve:gpu_fault_timestamp_seconds{uuid="a", reason="reported"}', values: 1x5}
      - {series: 'varve:gpu_row_remap_pending{uuid="a"}', values: 1x5}
      - {series: 'varve:gpu_fault_timestamp_seconds{uuid="b", reason="reported"}', values: 1x5}
      - {series: 'varve:gpu_xid_timestamp_seconds{uuid="c", class="application"}', values: 1x5}
      - {series: 'varve:gpu_xid_timestamp_seconds{uuid="d", class="watch"}', values: 1x5}
      - {series: 'varve:gpu_xid_timestamp_seconds{uuid="e", class="unknown"}', values: 1x5}
      - {series: 'varve:gpu_row_remap_failed{uuid="f"}', values: 1x5}
      - {series: 'varve:gpu_row_remap_pending{uuid="g"}', values: 1x5}
      - {series: 'varve:gpu_uncorrected_ecc_errors{uuid="h"}', values: 1x5}
    promql_expr_test:
      - eval_time: 5m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="GPUNeedsReset"}', value: 1}
          - {labels: '{alertname="GPUUnhealthy"}', value: 1}
          - {labels: '{alertname="GPUApplicationError"}', value: 1}
          - {labels: '{alertname="GPUDegrading"}', value: 1}
          - {labels: '{alertname="GPUUnclassifiedXID"}', value: 1}
          - {labels: '{alertname="GPURowRemapFailed"}', value: 1}
          - {labels: '{alertname="GPURowRemapPending"}', value: 1}
          - {labels: '{alertname="GPUUncorrectableMemoryErrors"}', value: 1}

  - name: missing telemetry alerts once, for the largest unit
    interval: 1m
    input_series:
      - {series: 'varve:gpu_fault_timestamp_seconds{node="n1", uuid="a", reason="missing"}', values: 1x15}
      - {series: 'varve:node_reporting_gpus{node="n1"}', values: 7x15}
      - {series: 'varve:node_silent_gpus{node="n2"}', values: 8x15}
      - {series: 'varve:node_silent_gpus{cluster="dark", node="n1"}', values: 8x15}
      - {series: 'varve:node_silent_gpus{cluster="dark", node="n2"}', values: 8x15}
      - {series: 'varve:gpu_fault_timestamp_seconds{node="n3", uuid="b", reason="frozen"}', values: 1x15}
      - {series: 'varve:gpu_fault_timestamp_seconds{node="n3", uuid="c", reason="frozen"}', values: 1x15}
      - {series: 'varve:gpu_fault_timestamp_seconds{node="n4", uuid="d", reason="frozen"}', values: 1x15}
      - {series: 'varve:gpu_model_failed_reads{source="acme"}', values: 1x15}
      - {series: 'varve:gpu_model_lost_inputs{source="dcgm", reason="series_limit"}', values: 1x15}
      - {series: 'varve:gpu_model_refused_results{reason="series_limit"}', values: 1x15}
    promql_expr_test:
      - eval_time: 15m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="GPUMissing"}', value: 1}
          - {labels: '{alertname="GPUNodeSilent"}', value: 1}
          - {labels: '{alertname="GPUClusterSilent"}', value: 1}
          - {labels: '{alertname="GPUNodeTelemetryFrozen"}', value: 1}
          - {labels: '{alertname="GPUTelemetryFrozen"}', value: 1}
          - {labels: '{alertname="GPUSourceFailing"}', value: 1}
          - {labels: '{alertname="GPUInputsLost"}', value: 1}
          - {labels: '{alertname="GPUResultsRefused"}', value: 1}

  - name: the scheduler and the exporter disagree
    interval: 1m
    input_series:
      - {series: 'varve:node_silent_gpus{node="a", status="ready"}', values: 8x15}
      - {series: 'varve:node_silent_gpus{node="b", status="unavailable"}', values: 8x15}
      - {series: 'varve:node_withdrawn_gpus{node="c"}', values: 1x15}
    promql_expr_test:
      - eval_time: 15m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="GPUExporterDown"}', value: 1}
          - {labels: '{alertname="GPUWithdrawn"}', value: 1}

  - name: a GPU and a node lag behind their peers
    interval: 1m
    input_series:
      - {series: 'varve:ledger_recorded_seconds', values: 60x15}
      - {series: 'varve:gpu_utilization_ratio{uuid="a"}', values: 1x15}
      - {series: 'varve:gpu_busy_clock_hertz{workload="w", uuid="a"}', values: 1000x15}
      - {series: 'varve:gpu_busy_clock_hertz{workload="w", uuid="b"}', values: 2000x15}
      - {series: 'varve:gpu_busy_clock_hertz{workload="v", node="d", uuid="d"}', values: 1000x15}
      - {series: 'varve:gpu_busy_clock_hertz{workload="v", node="e", uuid="e"}', values: 2000x15}
    promql_expr_test:
      - eval_time: 15m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="GPUStraggler"}', value: 1}
          - {labels: '{alertname="GPUNodeSlow"}', value: 1}

  - name: workloads do no work
    interval: 1m
    input_series:
      - {series: 'varve:ledger_recorded_seconds', values: 60x60}
      - {series: 'varve:ledger_workload_seconds{workload="busy", state="busy"}', values: 480x60}
      - {series: 'varve:ledger_workload_seconds{workload="stalled", state="stalled"}', values: 480x60}
      - {series: 'varve:ledger_workload_seconds{workload="blocked", state="blocked"}', values: 480x60}
      - {series: 'varve:ledger_workload_seconds{workload="idle", state="idle"}', values: 480x60}
    promql_expr_test:
      - eval_time: 60m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="GPUWorkloadStalled"}', value: 1}
          - {labels: '{alertname="GPUWorkloadBlocked"}', value: 1}
          - {labels: '{alertname="GPUAllocatedButIdle"}', value: 1}

  - name: ports, coolant and training
    interval: 1m
    input_series:
      - {series: 'varve:port_link_downs{device="a"}', values: 1 0 1 0x7}
      - {series: 'varve:port_down{device="b"}', values: 1x10}
      - {series: 'varve:port_expected_rate_bytes_per_second{device="b"}', values: 1000x10}
      - {series: 'varve:port_expected_rate_bytes_per_second{device="c"}', values: 1000x10}
      - {series: 'varve:port_errors{device="d", kind="symbol"}', values: 20x10}
      - {series: 'varve:port_errors{device="e", kind="symbol"}', values: 1x10}
      - {series: 'varve:port_errors{device="f", kind="rnr_retry"}', values: 1x10}
      - {series: 'varve:coolant_flow_liters_per_minute{rack="a"}', values: 100x7 50x2}
      - {series: 'varve:coolant_flow_liters_per_minute{rack="b"}', values: 50x10}
      - {series: 'varve:coolant_supply_temperature_celsius{rack="a"}', values: 46x10}
      - {series: 'varve:coolant_leak{rack="a"}', values: 1x10}
      - {series: 'varve:workload_loss_not_finite{workload="w"}', values: 1x10}
    promql_expr_test:
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="PortLinkDowned"}', value: 1}
          - {labels: '{alertname="PortFlapping"}', value: 1}
          - {labels: '{alertname="PortDown"}', value: 1}
          - {labels: '{alertname="PortRateDegraded"}', value: 1}
          - {labels: '{alertname="PortFailing"}', value: 1}
          - {labels: '{alertname="PortErrors"}', value: 1}
          - {labels: '{alertname="CoolantFlowLow"}', value: 1}
          - {labels: '{alertname="CoolantSupplyTemperatureHigh"}', value: 1}
          - {labels: '{alertname="CoolantLeak"}', value: 1}
          - {labels: '{alertname="WorkloadLossNotFinite"}', value: 1}

  - name: alerts on whole nodes, on the ledger and on serving
    interval: 1m
    input_series:
      - {series: 'varve:ledger_recorded_seconds', values: 60x70}
      - {series: 'varve:gpu_temperature_headroom_celsius{node="hot", uuid="a"}', values: 0x70}
      - {series: 'varve:gpu_temperature_headroom_celsius{node="hot", uuid="b"}', values: 2x70}
      - {series: 'varve:gpu_power_brake{node="braked", uuid="c"}', values: 1x70}
      - {series: 'varve:gpu_hardware_slowdown{node="braked", uuid="c"}', values: 1x70}
      - {series: 'varve:gpu_hardware_slowdown{node="slow", uuid="d"}', values: 1x70}
      - {series: 'varve:node_absent_gpus{node="small"}', values: 1x70}
      - {series: 'varve:node_unaccounted_gpus{cluster="lasts", node="n", check="capacity"}', values: 8x70}
      - {series: 'varve:ledger_check_seconds{cluster="near", check="allocation", side="scheduler"}', values: 12000x70}
      - {series: 'varve:ledger_check_seconds{cluster="near", check="allocation", side="ledger"}', values: 11940x70}
      - {series: 'varve:ledger_node_unowned_seconds{node="n", state="busy"}', values: 60x70}
      - {series: 'varve:ledger_team_seconds{state="busy"}', values: 60x70}
      - {series: 'varve:workload_stuck_requests{workload="w"}', values: 9x70}
      - {series: 'varve:run_steps_per_second{workload="slow"}', values: 4x30 1x40}
      - {series: 'varve:run_pause_seconds{workload="slow"}', values: 0x70}
      - {series: 'varve:ledger_failure_end_timestamp_seconds{node="drained", failure="f"}', values: _x60 1x10}
      - {series: 'varve:ledger_gpu_failures{node="drained", failure="f"}', values: _x60 1}
    promql_expr_test:
      - eval_time: 70m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="GPUNodeTemperatureHigh"}', value: 1}
          - {labels: '{alertname="GPUNodeTemperatureCritical"}', value: 1}
          - {labels: '{alertname="GPUPowerBrake"}', value: 1}
          - {labels: '{alertname="GPUHardwareSlowdown"}', value: 1}
          - {labels: '{alertname="GPUNodeIncomplete"}', value: 1}
          - {labels: '{alertname="GPUFailure"}', value: 1}
          - {labels: '{alertname="WorkloadSlowedDown"}', value: 1}
          - {labels: '{alertname="GPULedgerMismatch"}', value: 1}
          - {labels: '{alertname="GPUBusyWithoutOwner"}', value: 1}
          - {labels: '{alertname="WorkloadServingStopped"}', value: 1}

  - name: alerts on budgets bridge missing hours, follow a new budget, and end with the period
    interval: 1h
    input_series:
      - series: varve:team_spend{varve_sum_of="team", team="a", unit="EUR", period="P"}
        values: 100.004 101 _x3 120x3
      - series: varve:team_budget{varve_sum_of="team", team="a", unit="EUR", period="P"}
        values: 100 100 _x3 100 200x2
      - series: varve:team_period_end_timestamp_seconds{varve_sum_of="team", team="a", unit="EUR", period="P"}
        values: 25200 25200 _x3 25200x3
      - series: >-
          varve:department_overrun_projection{varve_sum_of="department", department="d", unit="GPU-hours", period="P"}
        values: 0 1100 _x3 990x3
      - series: varve:department_budget{varve_sum_of="department", department="d", unit="GPU-hours", period="P"}
        values: 1000 1000 _x3 1000x3
      - series: >-
          varve:department_period_end_timestamp_seconds{varve_sum_of="department", department="d", unit="GPU-hours",
          period="P"}
        values: 25200 25200 _x3 25200x3
    alert_rule_test:
      - eval_time: 1h
        alertname: BudgetExceeded
        exp_alerts:
          - exp_labels: {severity: warning, varve_sum_of: team, team: a, unit: EUR, period: P, budget: "100"}
            exp_annotations:
              summary: The team a has spent 101.00 EUR in P, with a budget of 100 EUR.
              action: Decide which work continues, or have the budget raised. Varve stops no job.
      - eval_time: 1h
        alertname: BudgetWillBeExceeded
        exp_alerts:
          - exp_labels:
              {severity: warning, varve_sum_of: department, department: d, unit: GPU-hours, period: P, budget: "1000"}
            exp_annotations:
              summary: The department d is on course to spend 1100.00 GPU-hours in P, with a budget of 1000 GPU-hours.
              action: Release idle GPUs, postpone work, or have the budget raised.
    promql_expr_test:
      - expr: sum by (alertname) (count_over_time(ALERTS[1d])) / 60 # The hours for which they have fired.
        eval_time: 8h
        exp_samples:
          - {labels: '{alertname="BudgetExceeded"}', value: 5}
          - {labels: '{alertname="BudgetWillBeExceeded"}', value: 6}

  - name: a costly day is one alert although it hovers, and a team without a usual day has none
    interval: 1h
    input_series:
      - {series: 'varve:team_day_spend{varve_sum_of="team", team="a", unit="EUR"}', values: 200 201 199 201}
      - {series: 'varve:team_usual_day_spend{varve_sum_of="team", team="a", unit="EUR"}', values: 100x3}
      - {series: 'varve:team_day_spend{varve_sum_of="team", team="new", unit="EUR"}', values: 900x3}
    alert_rule_test:
      - {eval_time: 59m, alertname: DailySpendHigh}
      - eval_time: 2h30m
        alertname: DailySpendHigh
        exp_alerts:
          - exp_labels: {severity: warning, varve_sum_of: team, team: a, unit: EUR}
            exp_annotations:
              summary: The team a has spent 201.00 EUR in 24 hours, which is more than twice its usual day.
              action: Check that the workloads that cost most are meant to run.

  - name: each sample of a bill fires for five hours
    interval: 1h
    input_series:
      - {series: 'varve:team_bill{team="a", unit="EUR", period="2026-11"}', values: "12.5"}
      - {series: 'varve:team_bill{team="a", unit="EUR", period="2026-11", statement="3"}', values: _ 13}
    alert_rule_test:
      - eval_time: 4h
        alertname: MonthCanBeClosed
        exp_alerts:
          - exp_labels: {severity: info, team: a, unit: EUR, period: 2026-11}
            exp_annotations:
              summary: The team a will be billed 12.50 EUR for 2026-11, which can now be closed.
              action: Check the bill, and tell the fleet's operator of any mistake before the month is closed.
      - {eval_time: 5h30m, alertname: MonthCanBeClosed}
      - eval_time: 5h30m
        alertname: MonthClosed
        exp_alerts:
          - exp_labels: {severity: info, team: a, unit: EUR, period: 2026-11, statement: "3"}
            exp_annotations:
              summary: The team a owes 13.00 EUR for 2026-11, according to statement 3.
              action: Book the amount. It replaces that of any earlier statement for the same month.
