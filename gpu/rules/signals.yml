# Alerts on network ports, coolant and training. See alerts.yml for the conventions.
groups:
  - name: varve.gpu.ports
    rules:
      - alert: PortLinkDowned
        expr: sum_over_time(varve:port_link_downs[1h]) >= 1
        labels: {severity: warning}
        annotations:
          summary: The link of {{ $labels.device }} on {{ $labels.node }} has gone down in the last hour.
          action: Check whether jobs on the node have failed, and whether its switch was being serviced.
      - alert: PortFlapping
        expr: sum_over_time(varve:port_link_downs[1h]) >= 2
        keep_firing_for: 1h
        labels: {severity: critical}
        annotations:
          summary: The link of {{ $labels.device }} on {{ $labels.node }} keeps going down.
          action: Drain the node. Clean, reseat or replace the cable and its transceivers.
      # The last sample before a shutdown may show a port that is down.
      - alert: PortDown
        expr: varve:port_down unless on (cluster, node) varve:node_silent_gpus
        for: 6m
        labels: {severity: critical}
        annotations:
          summary: The port of {{ $labels.device }} on {{ $labels.node }} was active, and is now down.
          action: Drain the node. Check the cable, the switch port and the subnet manager.
      # A port that is down reports a low rate.
      - alert: PortRateDegraded
        expr: varve:port_expected_rate_bytes_per_second unless varve:port_down
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            The link of {{ $labels.device }} on {{ $labels.node }} runs below its earlier rate of
            {{ humanize $value }}B/s.
          action: Move synchronous jobs off the node, and reseat or replace the cable.
      - alert: PortFailing
        expr: |
          sum_over_time(varve:port_errors{kind="symbol"}[1h]) > 120
          or sum_over_time(varve:port_errors{kind=~"link_integrity|buffer_overrun"}[1h])
        keep_firing_for: 1h
        labels: {severity: critical}
        annotations:
          summary: The link of {{ $labels.device }} on {{ $labels.node }} has {{ $labels.kind }} errors.
          action: Drain the node. Clean, reseat or replace the cable and its transceivers.
      # The window holds a sample at the longest scrape interval.
      - alert: PortErrors
        expr: |
          sum_over_time(varve:port_errors{kind="rnr_retry"}[10m])
          or sum_over_time(varve:port_errors{kind="link_recovery"}[10m]) / 10 > 5
          or sum_over_time(varve:port_errors{kind="ack_timeout"}[10m]) / 600 > 1
          or sum_over_time(varve:port_errors{kind=~"receive|slow_restart"}[10m]) / 600 > 10
          or sum_over_time(varve:port_errors{kind="transmit_discard"}[10m]) / 600 > 100
        keep_firing_for: 1h
        labels: {severity: warning}
        annotations:
          summary: The port of {{ $labels.device }} on {{ $labels.node }} has many {{ $labels.kind }} errors.
          action: If only this port has them, check its cable. Otherwise look for congestion in the fabric.

  - name: varve.gpu.coolant
    rules:
      # A loop is off if it usually has no flow, or if its whole rack is.
      - alert: CoolantFlowLow
        expr: |
          varve:coolant_flow_liters_per_minute
            < 0.7 * (quantile_over_time(0.5, varve:coolant_flow_liters_per_minute[1d]) > 1)
          unless on (cluster, rack) (
            varve:node_silent_gpus{rack!=""} unless on (cluster, rack) varve:rack_gpu_temperature_celsius)
        for: 2m
        keep_firing_for: 10m
        labels: {severity: critical}
        annotations:
          summary: >-
            The coolant flow of {{ or $labels.rack $labels.cdu }} has fallen to {{ printf "%.0f" $value }} L/min.
          action: Check the pumps, valves and filter. If the flow cannot be restored at once, drain the rack.
      - alert: CoolantSupplyTemperatureHigh
        expr: varve:coolant_supply_temperature_celsius > 45
        for: 5m
        keep_firing_for: 10m
        labels: {severity: warning}
        annotations:
          summary: The coolant reaches {{ or $labels.rack $labels.cdu }} at {{ printf "%.0f" $value }} °C.
          action: Check the facility's water supply, and the heat exchanger and control valve of the CDU.
      - alert: CoolantLeak
        expr: varve:coolant_leak
        keep_firing_for: 10m
        labels: {severity: critical}
        annotations:
          summary: A sensor of {{ or $labels.rack $labels.cdu }} has detected a coolant leak.
          action: Send someone to the rack at once. Power off what is wet, and close its valves.

  - name: varve.gpu.training
    rules:
      # A pause is one low sample, which has left the window before the alert can fire.
      - alert: WorkloadSlowedDown
        expr: |
          min without (run, began_unnamed) (
            avg_over_time(varve:run_steps_per_second[20m]) / avg_over_time(varve:run_steps_per_second[6h] offset 20m)
          ) < 0.8
          and on (cluster, namespace, workload) varve:run_pause_seconds
        for: 25m
        keep_firing_for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.workload }} has slowed down to {{ $value | humanizePercentage }} of its earlier speed."
          action: Look for a slow node, port errors and slow storage. If its steps have become larger, ignore this.
      - alert: WorkloadLossNotFinite
        expr: varve:workload_loss_not_finite
        keep_firing_for: 10m
        labels: {severity: info}
        annotations:
          summary: The loss of {{ $labels.workload }} is NaN or infinite.
          action: Tell the owner. Unless the loss recovers, restart the job from an earlier checkpoint.

  - name: varve.gpu.serving
    rules:
      - alert: WorkloadServingStopped
        expr: varve:workload_stuck_requests
        for: 5m
        keep_firing_for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ or $labels.pod $labels.workload }} has {{ $value }} requests, but processes no tokens.'
          action: Restart the replica, and read the engine's log. Its health check may still pass.

  - name: varve.gpu.senders
    rules:
      # A server that was in a pair is gone, and another is left alone. A server that comes back under a new
      # name, as a pod does, overlaps with its old one for five minutes, which does not make them a pair.
      - alert: HAServerSilent
        expr: |
          sum_over_time(varve:ha_partners[1d]) * scalar(varve:ledger_recorded_seconds) > 10 * 60
          unless varve:ha_partners
          and on (cluster) (
            varve:ha_partners == 0
            and sum_over_time(varve:ha_partners[1d]) * scalar(varve:ledger_recorded_seconds) > 10 * 60)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            The server {{ $labels.server }} of an HA pair{{ with $labels.cluster }} in {{ . }}{{ end }} has stopped
            sending samples.
          action: Check that Prometheus and its remote write. Until it is back, nothing fills the other server's gaps.
      # The series is in the ruler's memory, and absent at a step that has failed, which keep_firing_for bridges.
      - alert: HAPairNotDeduplicated
        expr: varve:gpu_model_unmerged_pairs
        for: 5m
        keep_firing_for: 10m
        labels: {severity: warning}
        annotations:
          summary: >-
            Queries count GPUs twice, because they have series that differ only in {{ $labels.differing }}. Bills and
            built-in alerts count them once.
          action: >-
            If they come from an HA pair, start Varve with {{ $labels.flag }}. Otherwise, scrape each exporter only
            once.
