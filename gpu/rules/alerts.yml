# Alerts on the GPU model. They read only series named varve:*, so they work for every vendor. Each has an entry in
# docs/guides/gpu-alerts.md, which Varve adds as the annotation runbook_url. Critical alerts are meant to page.
#
# A sample stays in the model until the next scrape, so "for" also works with long scrape intervals.
groups:
  - name: varve.gpu.alerts
    rules:
      # Cooling.
      - record: varve:rack_gpu_temperature_celsius
        expr: avg by (cluster, rack) (varve:gpu_temperature_celsius{rack!=""})
      - record: varve:rack_gpu_power_watts
        expr: avg by (cluster, rack) (varve:gpu_power_watts{rack!=""})
      - record: varve:node_hot_gpus
        expr: |
          count by (cluster, rack, node) (
            varve:gpu_temperature_headroom_celsius <= 3 or varve:gpu_memory_temperature_headroom_celsius <= 5)
      # Either many GPUs on several nodes are near their limit, or the rack heats up without drawing more power. A job
      # that starts heats a rack just as fast, but its power rises first, which a short history would not show.
      - record: varve:rack_cooling_fault
        expr: |
          group by (cluster, rack) (
            (
              sum by (cluster, rack) (varve:node_hot_gpus)
                >= count by (cluster, rack) (varve:gpu_temperature_celsius{rack!=""}) / 4
              and count by (cluster, rack) (varve:node_hot_gpus) > 1
            ) or (
              varve:rack_gpu_temperature_celsius
                - max_over_time(varve:rack_gpu_temperature_celsius[15m] offset 5m) >= 10
              and max_over_time(varve:rack_gpu_power_watts[5m])
                <= 1.15 * avg_over_time(varve:rack_gpu_power_watts[15m] offset 5m)
              and present_over_time(varve:rack_gpu_power_watts[10m] offset 10m)
            )
          )
      - alert: GPURackCoolingFailure
        expr: max_over_time(varve:rack_cooling_fault[10m])
        labels: {severity: critical}
        annotations:
          summary: The GPUs of rack {{ $labels.rack }} are overheating together.
          action: Check the rack's coolant flow or air supply. If cooling cannot be restored at once, drain the rack.
      # Several hot GPUs of a node have one cause, so these two take the place of their own alerts.
      - alert: GPUNodeTemperatureHigh
        expr: |
          varve:node_hot_gpus and max_over_time(varve:node_hot_gpus[10m]) > 1
          unless on (cluster, rack) max_over_time(varve:rack_cooling_fault[10m])
        for: 5m
        keep_firing_for: 10m
        labels: {severity: warning}
        annotations:
          summary: Several GPUs of {{ $labels.node }} are near a temperature limit.
          action: Check the node's fans or cold plates, and its inlet temperature.
      - alert: GPUNodeTemperatureCritical
        expr: |
          count by (cluster, rack, node) (
            varve:gpu_temperature_headroom_celsius <= 0 or varve:gpu_memory_temperature_headroom_celsius <= 0)
          and max_over_time(varve:node_hot_gpus[10m]) > 1
          unless on (cluster, rack) max_over_time(varve:rack_cooling_fault[10m])
        for: 3m
        keep_firing_for: 1d
        labels: {severity: critical}
        annotations:
          summary: Several GPUs of {{ $labels.node }} are hot, and {{ $value }} of them reached a temperature limit.
          action: Drain the node or lower the power limit of its GPUs, and repair its cooling.
      - alert: GPUTemperatureHigh
        expr: |
          varve:gpu_temperature_headroom_celsius <= 3
          unless on (cluster, rack) max_over_time(varve:rack_cooling_fault[10m])
          unless on (cluster, node) max_over_time(varve:node_hot_gpus[10m]) > 1
        for: 5m
        keep_firing_for: 10m
        labels: {severity: warning}
        annotations:
          summary: GPU {{ $labels.gpu }} of {{ $labels.node }} is within 3 °C of its temperature limit.
          action: Check the node's fans or cold plates, and its inlet temperature.
      # A GPU with poor cooling crosses its limit with every job. Firing for a whole day's cycle makes that one page.
      - alert: GPUTemperatureCritical
        expr: |
          varve:gpu_temperature_headroom_celsius <= 0
          unless on (cluster, rack) max_over_time(varve:rack_cooling_fault[10m])
          unless on (cluster, node) max_over_time(varve:node_hot_gpus[10m]) > 1
        for: 3m
        keep_firing_for: 1d
        labels: {severity: critical}
        annotations:
          summary: GPU {{ $labels.gpu }} of {{ $labels.node }} has reached its temperature limit.
          action: Drain the node or lower the GPU's power limit, and repair its cooling.
      - alert: GPUMemoryTemperatureHigh
        expr: |
          varve:gpu_memory_temperature_headroom_celsius <= 5
          unless on (cluster, rack) max_over_time(varve:rack_cooling_fault[10m])
          unless on (cluster, node) max_over_time(varve:node_hot_gpus[10m]) > 1
        for: 5m
        keep_firing_for: 10m
        labels: {severity: warning}
        annotations:
          summary: The memory of GPU {{ $labels.gpu }} of {{ $labels.node }} is within 5 °C of its temperature limit.
          action: Check the node's fans or cold plates, and its inlet temperature.
      - alert: GPUMemoryTemperatureCritical
        expr: |
          varve:gpu_memory_temperature_headroom_celsius <= 0
          unless on (cluster, rack) max_over_time(varve:rack_cooling_fault[10m])
          unless on (cluster, node) max_over_time(varve:node_hot_gpus[10m]) > 1
        for: 3m
        keep_firing_for: 1d
        labels: {severity: critical}
        annotations:
          summary: The memory of GPU {{ $labels.gpu }} of {{ $labels.node }} has reached its temperature limit.
          action: Drain the node or lower the GPU's power limit, and repair its cooling.
      # dcgm-exporter omits throttled time by default. A hot, busy GPU with a low clock stands in for it.
      - alert: GPUThermalThrottling
        expr: |
          (
            varve:gpu_thermal_throttling_ratio > 0.1
            or (
              (varve:gpu_temperature_headroom_celsius <= 3 or varve:gpu_memory_temperature_headroom_celsius <= 0)
              and varve:gpu_utilization_ratio > 0.5
              and varve:gpu_clock_hertz < on (cluster, node) group_left ()
                0.8 * max by (cluster, node) (varve:gpu_clock_hertz)
            )
          )
          unless on (cluster, rack) max_over_time(varve:rack_cooling_fault[10m])
          unless on (cluster, node) max_over_time(varve:node_hot_gpus[10m]) > 1
        for: 5m
        keep_firing_for: 10m
        labels: {severity: warning}
        annotations:
          summary: GPU {{ $labels.gpu }} of {{ $labels.node }} is slowed down by its temperature.
          action: Move synchronous jobs off the node, and check its cooling.

      # Power. A GPU that only runs into its own power limit is healthy.
      - alert: GPUPowerBrake
        expr: count by (cluster, rack, node) (varve:gpu_power_brake)
        for: 2m
        keep_firing_for: 10m
        labels: {severity: critical}
        annotations:
          summary: The power brake of {{ $labels.node }} slows down {{ $value }} of its GPUs.
          action: Check the node's power supplies, their feeds and the BMC's event log. Drain the node until then.
      # The GPU also sets this flag for heat and for the power brake.
      - alert: GPUHardwareSlowdown
        expr: |
          count by (cluster, rack, node) (
            varve:gpu_hardware_slowdown unless varve:gpu_power_brake unless varve:gpu_thermal_throttling_ratio)
        for: 5m
        keep_firing_for: 10m
        labels: {severity: warning}
        annotations:
          summary: The hardware of {{ $labels.node }} has cut the clock of {{ $value }} of its GPUs.
          action: Move synchronous jobs off the node, and check its power supplies and cooling.

      # XID errors.
      - alert: GPULost
        expr: max by (cluster, rack, node, gpu, uuid, xid) (varve:gpu_fault_timestamp_seconds{class="node"})
        labels: {severity: critical}
        annotations:
          summary: GPU {{ $labels.gpu }} of {{ $labels.node }} has lost its bus or its power (XID {{ $labels.xid }}).
          action: >-
            Drain and reboot the node. If it happens again, check the GPU's seating and power cables, and call the
            vendor.
          workloads: &workloads >-
            {{ range printf "varve:gpu_workload_share_ratio{uuid=%q,workload!=''}" $labels.uuid | query -}}
            {{ with .Labels.team }}{{ . }}/{{ end }}{{ .Labels.workload }} {{ end }}
      - alert: GPUNeedsReset
        expr: |
          max by (cluster, rack, node, gpu, uuid, xid) (varve:gpu_fault_timestamp_seconds{class="reset"})
          unless on (uuid) varve:gpu_row_remap_failed
        labels: {severity: '{{ if eq $labels.xid "136" "155" "156" }}warning{{ else }}critical{{ end }}'}
        annotations:
          summary: GPU {{ $labels.gpu }} of {{ $labels.node }} needs a reset after XID {{ $labels.xid }}.
          action: Drain the GPU and reset it. Reboot the node if that fails.
          workloads: *workloads
      # The other classes are events, whose alerts last for 30 minutes. XID 43 and 45 only follow other errors.
      - alert: GPUApplicationError
        expr: |
          max by (cluster, rack, node, gpu, uuid, xid) (
            time() - varve:gpu_xid_timestamp_seconds{class="application"}) < 1800
        labels: {severity: '{{ if eq $labels.xid "94" }}warning{{ else }}info{{ end }}'}
        annotations:
          summary: A job on GPU {{ $labels.gpu }} of {{ $labels.node }} has failed with XID {{ $labels.xid }}.
          action: Restart the job. Suspect the GPU only if different jobs fail on it.
          workloads: *workloads
      - alert: GPUDegrading
        expr: |
          max by (cluster, rack, node, gpu, uuid, xid) (time() - varve:gpu_xid_timestamp_seconds{class="watch"}) < 1800
        labels: {severity: '{{ if eq $labels.xid "63" }}info{{ else }}warning{{ end }}'}
        annotations:
          summary: >-
            GPU {{ $labels.gpu }} of {{ $labels.node }} has recovered from a hardware error (XID {{ $labels.xid }}).
          action: Reset the GPU when it is next free. Tell the vendor if the error recurs.
      - alert: GPUUnclassifiedXID
        expr: |
          max by (cluster, rack, node, gpu, uuid, xid) (
            time() - varve:gpu_xid_timestamp_seconds{class="unknown"}
            or time() - varve:gpu_xid_timestamp_seconds{xid="154"}) < 1800
          unless on (uuid) varve:gpu_fault_timestamp_seconds{reason="xid"}
        labels: {severity: warning}
        annotations:
          summary: GPU {{ $labels.gpu }} of {{ $labels.node }} has reported XID {{ $labels.xid }}.
          action: Read the node's kernel log, and look the code up at https://docs.nvidia.com/deploy/xid-errors/.

      # Memory.
      - alert: GPURowRemapFailed
        expr: varve:gpu_row_remap_failed
        labels: {severity: critical}
        annotations:
          summary: GPU {{ $labels.gpu }} of {{ $labels.node }} could not replace a faulty memory row.
          action: Drain the GPU and have it replaced.
          workloads: *workloads
      - alert: GPURowRemapPending
        expr: varve:gpu_row_remap_pending unless on (uuid) varve:gpu_fault_timestamp_seconds
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: GPU {{ $labels.gpu }} of {{ $labels.node }} has a faulty memory row that is still to be replaced.
          action: Reset the GPU when its job has ended.
      - alert: GPUUncorrectableMemoryErrors
        expr: |
          (varve:gpu_uncorrected_ecc_errors or varve:gpu_recent_uncorrectable_remapped_rows)
          unless on (uuid) varve:gpu_fault_timestamp_seconds
        labels: {severity: warning}
        annotations:
          summary: GPU {{ $labels.gpu }} of {{ $labels.node }} has had an uncorrectable memory error.
          action: Restart the affected job from a checkpoint. Reset the GPU when it is free, and run diagnostics.
      - alert: GPUCorrectedMemoryErrors
        expr: varve:gpu_recent_corrected_ecc_errors > 1000
        keep_firing_for: 30m
        labels: {severity: warning}
        annotations:
          summary: GPU {{ $labels.gpu }} of {{ $labels.node }} has corrected {{ $value }} memory errors in 25 minutes.
          action: Run diagnostics when the GPU is next free.
      - alert: GPUUnhealthy
        expr: |
          max by (cluster, rack, node, gpu, uuid) (varve:gpu_fault_timestamp_seconds{reason="reported"})
          unless on (uuid) (varve:gpu_fault_timestamp_seconds{reason="xid"} or varve:gpu_row_remap_failed)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: GPU {{ $labels.gpu }} of {{ $labels.node }} is unhealthy according to its exporter.
          action: Drain the GPU, and read the node's kernel log for the cause.
          workloads: *workloads
      - alert: GPUHealthCheckFailing
        expr: count by (cluster, rack, node) (varve:gpu_failed_check unless on (uuid) varve:gpu_fault_timestamp_seconds)
        for: 5m
        keep_firing_for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            GPUs of {{ $labels.node }} still work, but fail a health check:
            {{- range printf "group by (check) (varve:gpu_failed_check{cluster=%q,node=%q})" $labels.cluster
              $labels.node | query | sortByLabel "check" }} {{ .Labels.check }}{{ end }}.
          action: Run dcgmi health -c on the node. For IMEX and NVLink, check whether the node is meant to use them.

      # Links. One bad link makes all GPUs that use it report errors, so a node has one alert.
      - alert: GPULinkErrors
        expr: |
          count by (cluster, rack, node) (
            varve:gpu_recent_link_errors > 100
            or max by (cluster, rack, node, gpu, uuid) (time() - varve:gpu_xid_timestamp_seconds{class="link"}) < 1800)
        keep_firing_for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} has NVLink errors on {{ $value }} of its GPUs."
          action: Check both ends of the link in the kernel log. Drain the node if the errors continue.
      - alert: GPUPCIeReplays
        expr: varve:gpu_recent_pcie_replays > 100
        keep_firing_for: 30m
        labels: {severity: warning}
        annotations:
          summary: GPU {{ $labels.gpu }} of {{ $labels.node }} has repeated {{ $value }} PCIe transfers in 25 minutes.
          action: Reseat the GPU and its riser at the next opportunity.
      - alert: GPUPCIeWidthDegraded
        expr: varve:gpu_pcie_width_ratio < 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: GPU {{ $labels.gpu }} of {{ $labels.node }} uses {{ $value | humanizePercentage }} of its PCIe lanes.
          action: Reboot the node, and reseat the GPU if the link stays narrow.

      # Missing and frozen GPUs.
      - record: varve:cluster_silent_nodes
        expr: |
          count by (cluster) (
            varve:node_silent_gpus{status!="unavailable"} unless on (cluster) varve:node_reporting_gpus) > 1
      - record: varve:node_missing_gpus
        expr: |
          count by (cluster, rack, node) (varve:gpu_fault_timestamp_seconds{reason="missing"})
          and on (cluster, node) varve:node_reporting_gpus
      # Several GPUs of a node are one alert.
      - alert: GPUMissing
        expr: |
          (
            count by (cluster, rack, node) (
              varve:gpu_fault_timestamp_seconds{reason="missing"}
              unless on (uuid) varve:gpu_fault_timestamp_seconds{class="node"}) > 1
            or on (cluster, node) max by (cluster, rack, node, gpu, uuid) (
              varve:gpu_fault_timestamp_seconds{reason="missing"}
              unless on (uuid) varve:gpu_fault_timestamp_seconds{class="node"})
          )
          and on (cluster, node) varve:node_reporting_gpus
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: >-
            {{ $labels.node }} has lost {{ if $labels.uuid }}GPU {{ $labels.gpu }}{{ else }}{{ $value }}
            GPU{{ if ne $value 1.0 }}s{{ end }}{{ end }}, while its other GPUs still report.
          action: >-
            If nvidia-smi lists all GPUs, restart the exporter. Otherwise drain and reboot the node. If a GPU was
            removed on purpose, run varve gpu retire.
      # Only a scheduler can tell a failed node from one that an autoscaler has removed. 15 minutes allow for a reboot.
      - alert: GPUNodeSilent
        expr: varve:node_silent_gpus{status=""} unless on (cluster) varve:cluster_silent_nodes
        for: 15m
        labels: {severity: "{{ if $labels.scheduler }}critical{{ else }}warning{{ end }}"}
        annotations:
          summary: >-
            {{ if eq $value 1.0 }}The GPU of {{ $labels.node }} is not{{ else }}None of the {{ $value }} GPUs of
            {{ $labels.node }} is{{ end }} reporting.
          action: Check the node and its exporter. If the node was removed on purpose, run varve gpu retire --node.
      - alert: GPUExporterDown
        expr: |
          sum by (cluster, rack, node) (varve:node_silent_gpus{status="ready"})
          unless on (cluster) varve:cluster_silent_nodes
        for: 10m
        keep_firing_for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            The scheduler says that {{ $labels.node }} is up, but
            {{ if eq $value 1.0 }}its GPU is not{{ else }}none of its {{ $value }} GPUs is{{ end }} reporting.
          action: Check the node's GPU exporter and its scrape. If nvidia-smi fails too, drain and reboot the node.
      - alert: GPUWithdrawn
        expr: varve:node_withdrawn_gpus unless on (cluster, node) varve:gpu_fault_timestamp_seconds
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The scheduler no longer offers {{ $value }} of the GPUs of {{ $labels.node }}.
          action: Look for an XID in the logs of the device plugin and the kernel. Reset the GPU and restart the plugin.
      - alert: GPUClusterSilent
        expr: varve:cluster_silent_nodes and on (cluster) varve:node_silent_gpus{scheduler!=""}
        for: 10m
        labels: {severity: critical}
        annotations: &GPUClusterSilent
          summary: None of the {{ $value }} GPU nodes{{ with $labels.cluster }} of {{ . }}{{ end }} is reporting.
          action: >-
            Check the cluster's Prometheus, its remote write and the exporters. No other GPU alert can fire until then.
      - alert: GPUClusterSilent
        expr: varve:cluster_silent_nodes unless on (cluster) varve:node_silent_gpus{scheduler!=""}
        for: 10m
        labels: {severity: warning}
        annotations: *GPUClusterSilent
      - record: varve:node_frozen_gpus
        expr: |
          count by (cluster, rack, node) (
            varve:gpu_fault_timestamp_seconds{reason="frozen"}
            unless on (uuid) varve:gpu_fault_timestamp_seconds{reason="xid"})
      - alert: GPUNodeTelemetryFrozen
        expr: varve:node_frozen_gpus > 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: >-
            The readings of {{ $value }} GPU{{ if ne $value 1.0 }}s{{ end }} of {{ $labels.node }} have stopped
            changing.
          action: Restart the exporter and its host engine. If nvidia-smi hangs too, drain and reboot the node.
      - alert: GPUTelemetryFrozen
        expr: |
          max by (cluster, rack, node, gpu, uuid) (varve:gpu_fault_timestamp_seconds{reason="frozen"})
          unless on (uuid) varve:gpu_fault_timestamp_seconds{reason="xid"}
          unless on (cluster, node) varve:node_frozen_gpus > 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The readings of GPU {{ $labels.gpu }} of {{ $labels.node }} have stopped changing.
          action: Read the node's kernel log. Reset the GPU if it does not respond, and otherwise restart the exporter.
          workloads: *workloads
      - alert: GPUSourceFailing
        expr: varve:gpu_model_failed_reads
        labels: {severity: warning}
        annotations:
          summary: The model cannot read all of the source {{ $labels.source }}.
          action: Correct the source file, or drop its runaway label. Until then, its GPUs lack readings or seem missing.
      # The series of these two alerts are in the ruler's memory, because a full store would refuse them.
      - alert: GPUInputsLost
        expr: group by (source, reason) (varve:gpu_model_lost_inputs)
        labels: {severity: warning}
        annotations:
          summary: >-
            Varve does not store some samples of the source {{ $labels.source }} ({{ $labels.reason }}).
            {{- range printf "varve:gpu_model_lost_inputs{source=%q,reason=%q}" $labels.source $labels.reason | query }}
            They belong to {{ .Labels.metrics }}. {{ .Labels.effect }}{{ end }}
          action: Run varve gpu doctor. Correct the tenant's relabeling, or remove the cause of the rejections.
      # A ruler that has just taken over knows of no refusal yet, which keep_firing_for bridges.
      - alert: GPUResultsRefused
        expr: varve:gpu_model_refused_results
        for: 2m
        keep_firing_for: 3m
        labels: {severity: warning}
        annotations:
          summary: >-
            Varve does not store some results of the GPU model ({{ $labels.reason }}). Alerts for new faults can fail
            to fire or be missing from pages, and bills are incomplete until these steps have been computed again.
          action: Run varve gpu doctor. If a limit has been reached, raise it, or drop the series that have used it up.

      # A failure that no other alert covers, as an event of 30 minutes. XIDs and leaks always have an alert. So do a
      # blocked job, a silent node and Varve's other faults, but only if they last: this alert waits while one of those
      # is pending, and stays silent if it has fired. Backtests have no ALERTS to ask.
      - alert: GPUFailure
        expr: |
          group by (cluster, rack, node, failure, cause) (
            last_over_time(varve:ledger_failure_end_timestamp_seconds[30m]))
          and on (failure) last_over_time(varve:ledger_gpu_failures[30m])
          unless on (failure) last_over_time(varve:ledger_failure_end_timestamp_seconds{
            source="varve", reason=~"xid .*|CoolantLeak", reason!="xid 63"}[1h])
          unless on (failure) (
            varve:ledger_team_seconds{state="blocked"}
            or count_over_time(varve:ledger_team_seconds{state="blocked"}[1h])
              * scalar(varve:ledger_recorded_seconds) > 10 * 60)
          unless on (failure) (
            last_over_time(varve:ledger_gpu_seconds{state="unknown", failure!=""}[1h]) and on (cluster, node) (
              varve:node_silent_gpus{status=""}
              or max_over_time(count_over_time(varve:node_silent_gpus{status=""}[16m])[1h:1m])
                * scalar(varve:ledger_recorded_seconds) > 15 * 60))
          unless on (failure) (
            last_over_time(varve:ledger_failure_end_timestamp_seconds{source="varve", reason!~"(xid|port) .*"}[1h])
            and on (cluster, node, reason) (
              varve:node_fault
              or count_over_time(varve:node_fault[1h]) * scalar(varve:ledger_recorded_seconds) > 15 * 60
              or count_over_time(varve:node_fault{reason!="GPUPCIeWidthDegraded"}[1h])
                * scalar(varve:ledger_recorded_seconds) > 5 * 60))
          unless on (failure) (
            last_over_time(varve:ledger_failure_end_timestamp_seconds{reason=~"port .*"}[1h]) and on (cluster, node) (
              varve:port_down or last_over_time(varve:port_link_downs[1h])
              or count_over_time(varve:port_down[1h]) * scalar(varve:ledger_recorded_seconds) > 6 * 60))
        for: 2m
        keep_firing_for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} has failed: {{ $labels.cause }}."
          action: Open the failure's page for its evidence and its jobs. If it was planned work, run varve gpu verdict.

      # The ledger's checks. Missing GPUs have alerts of their own.
      - alert: GPULedgerMismatch
        expr: |
          sum by (cluster, check) (
            varve:node_unaccounted_gpus
            and count_over_time(varve:node_unaccounted_gpus[15m]) * scalar(varve:ledger_recorded_seconds) >= 15 * 60
            unless on (cluster, node) varve:gpu_fault_timestamp_seconds{reason="missing"}
          ) or (
            abs(
              varve:ledger_check_seconds{check="allocation", side="scheduler"}
              - ignoring (side) varve:ledger_check_seconds{side="ledger"}
            ) > ignoring (side) 0.01 * varve:ledger_check_seconds{side="scheduler"}
          ) / scalar(varve:ledger_recorded_seconds)
        for: 30m
        keep_firing_for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            The ledger{{ with $labels.cluster }} of {{ . }}{{ end }} differs from the scheduler's {{ $labels.check }} by
            {{ $value | printf "%.2f" | reReplaceAll `\.?0+$` "" }} GPU{{ if ne $value 1.0 }}s{{ end }}.
          action: Run varve gpu doctor, which names the nodes and workloads. Until they agree, bills may be wrong.
      - alert: GPUBusyWithoutOwner
        expr: |
          sum by (cluster) (
            varve:ledger_node_unowned_seconds{state="busy", ownership=""}
            unless on (cluster, node) varve:node_unaccounted_gpus
          ) / scalar(varve:ledger_recorded_seconds)
          > 0.01 * sum by (cluster) (varve:ledger_team_seconds{state="busy"}) / scalar(varve:ledger_recorded_seconds)
        for: 1h
        keep_firing_for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            No team pays for {{ $value | printf "%.2f" | reReplaceAll `\.?0+$` "" }} busy
            GPU{{ if ne $value 1.0 }}s{{ end }}
            {{- with $labels.cluster }} of {{ . }}{{ end }}.
          action: Run varve gpu doctor, which names the nodes. Check that their exporter still names pods or jobs.
      - alert: GPUNodeIncomplete
        expr: max by (cluster, rack, node) (varve:node_absent_gpus)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.node }} has {{ $value }} GPU{{ if ne $value 1.0 }}s{{ end }} fewer than the other nodes of its
            model.
          action: Check whether a GPU failed before its first sample. If the node is built that way, silence this alert.

      # Workloads. These keep the labels that name a team, because credentials are restricted by them.
      # GPUs of one job can have different roles, so their power and utilization say nothing about their speed.
      - record: varve:gpu_slow_clock_ratio
        expr: |
          varve:gpu_busy_clock_hertz / ignoring (gpu, uuid) group_left ()
            quantile without (gpu, uuid) (0.5, varve:gpu_busy_clock_hertz) < 0.8
          and on (uuid) varve:gpu_utilization_ratio > 0.5
          unless on (cluster, namespace, workload) varve:workload_replicas > 1
      # Unlike "for", the count is not reset when the job pauses for a checkpoint. A GPU that draws all the power
      # that its model may have has a low clock because it works hard, as when it trains beside GPUs that infer.
      - alert: GPUStraggler
        expr: |
          varve:gpu_slow_clock_ratio
          and count_over_time(varve:gpu_slow_clock_ratio[30m]) * scalar(varve:ledger_recorded_seconds) > 15 * 60
          unless (
            0 * varve:gpu_slow_clock_ratio
              + on (uuid) group_left () max by (uuid) (max_over_time(varve:gpu_power_watts[5m]))
              >= on (model) group_left () 0.97 * max by (model) (varve:gpu_model_power_limit_watts))
          unless on (cluster, rack) max_over_time(varve:rack_cooling_fault[10m])
          unless on (cluster, node) max_over_time(varve:node_hot_gpus[10m]) > 1
        keep_firing_for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            GPU {{ $labels.gpu }} of {{ $labels.node }} runs at {{ $value | humanizePercentage }} of the clock of its
            peers in {{ $labels.workload }}.
          action: Check the GPU's cooling, power limit and clock settings. Replace it in the job if they are in order.
      - record: varve:node_workload_clock_hertz
        expr: min without (gpu, uuid) (varve:gpu_busy_clock_hertz)
      # Of two nodes, the median would include the slow one.
      - record: varve:node_slow_clock_ratio
        expr: |
          varve:node_workload_clock_hertz / ignoring (rack, node) group_left () (
            max without (rack, node) (varve:node_workload_clock_hertz)
              and count without (rack, node) (varve:node_workload_clock_hertz) == 2
            or quantile without (rack, node) (0.5, varve:node_workload_clock_hertz)
          ) < 0.8
          unless on (cluster, namespace, workload) varve:workload_replicas > 1
      - alert: GPUNodeSlow
        expr: |
          varve:node_slow_clock_ratio
          and count_over_time(varve:node_slow_clock_ratio[30m]) * scalar(varve:ledger_recorded_seconds) > 15 * 60
          unless (
            0 * varve:node_slow_clock_ratio
              + on (cluster, node) group_left () max by (cluster, node) (max_over_time(varve:gpu_power_watts[5m]))
              >= on (model) group_left () 0.97 * max by (model) (varve:gpu_model_power_limit_watts))
          unless on (cluster, node, namespace, workload)
            count_over_time(varve:gpu_slow_clock_ratio[30m]) * scalar(varve:ledger_recorded_seconds) > 15 * 60
          unless on (cluster, rack) max_over_time(varve:rack_cooling_fault[10m])
          unless on (cluster, node) max_over_time(varve:node_hot_gpus[10m]) > 1
        keep_firing_for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            A GPU of {{ $labels.node }} runs at {{ $value | humanizePercentage }} of the clock of the other nodes of
            {{ $labels.workload }}.
          action: Check the node's power limits, power supplies and cooling. Replace it in the job if they are in order.
      # This fires half an hour into a hang. Unlike "for", the count is not reset by a missed scrape, or by a rank that
      # stirs for a moment. A job whose steps have stopped may also be idle. The last part is for repeated hangs, which
      # a timeout may keep short. The ranks of one hang end within a few minutes of each other.
      - alert: GPUWorkloadStalled
        expr: |
          (
            sum without (run, began_unnamed) (varve:run_gpus and varve:run_stop_timestamp_seconds)
            or on (cluster, namespace, workload)
            sum without (model, state, ownership) (varve:ledger_workload_seconds{state="stalled"})
              / scalar(varve:ledger_recorded_seconds)
            and on (cluster, namespace, workload)
              count_over_time(varve:ledger_workload_seconds{state="stalled"}[40m])
                * scalar(varve:ledger_recorded_seconds) > 30 * 60
            or on (cluster, namespace, workload)
            sum without (run, began_unnamed) (varve:run_gpus) and on (cluster, namespace, workload) (
              max_over_time(varve:workload_hang_timestamp_seconds[35m])
                - min_over_time(varve:workload_hang_timestamp_seconds[90m]) > 5 * 60)
          )
          unless on (cluster, namespace, workload) varve:ledger_workload_seconds{state="blocked"}
          unless on (cluster, namespace, workload) varve:workload_ignores_stalls
        keep_firing_for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.workload }} appears to hang: it makes no progress on its
            {{ $value | printf "%.2f" | reReplaceAll `\.?0+$` "" }} GPU{{ if ne $value 1.0 }}s{{ end }}.
          action: Look for the rank that the others wait for, and for port errors. Restart the job from a checkpoint.
      # Unlike "for", the count includes the minutes that a correction has added, as does the count in GPUFailure.
      - alert: GPUWorkloadBlocked
        expr: |
          sum without (model, state, ownership, failure) (
            last_over_time(varve:ledger_workload_seconds{state="blocked"}[5m])
            and count_over_time(varve:ledger_workload_seconds{state="blocked"}[1h])
              * scalar(varve:ledger_recorded_seconds) > 10 * 60
          ) / scalar(varve:ledger_recorded_seconds)
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.workload }} has held {{ $value | printf "%.2f" | reReplaceAll `\.?0+$` "" }}
            GPU{{ if ne $value 1.0 }}s{{ end }} without working since a hardware fault
            {{- with $labels.failed_node }} on {{ . }}{{ end }}.
          action: Restart the job on other nodes, or end it to free its GPUs.
      # A service can decode all the time at a low utilization. A trainer that pauses repeats its last throughput.
      - alert: GPUAllocatedButIdle
        expr: |
          (
            sum without (model, state, ownership) (varve:ledger_workload_seconds{state=~"busy|idle"})
            unless sum without (model, state, ownership) (varve:ledger_workload_seconds{state=~"busy|idle"})
              <= 20 * sum without (model, state, ownership) (varve:ledger_workload_seconds{state="busy"})
            unless on (cluster, namespace, workload) varve:ledger_workload_seconds{state=~"unhealthy|blocked|stalled"}
            unless on (cluster, namespace, workload) varve:run_steps_per_second
            unless on (cluster, namespace, workload) (
              (varve:workload_tokens_per_second > 0 or varve:workload_prompt_tokens_per_second > 0)
              unless on (cluster, namespace, workload) varve:run_pause_seconds{late="true"})
          ) / scalar(varve:ledger_recorded_seconds)
        for: 1h
        labels: {severity: info}
        annotations:
          summary: >-
            {{ $labels.workload }} is not using its {{ $value | printf "%.2f" | reReplaceAll `\.?0+$` "" }}
            GPU{{ if ne $value 1.0 }}s{{ end }}.
          action: Ask the owner to release the GPUs.
