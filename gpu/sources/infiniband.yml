# The InfiniBand and RoCE ports of node-exporter. The last three errors need release 1.11.
source: infiniband
labels: {host: [nodename], device: [device], port: [port]}
fields:
  host_info: [{metric: node_uname_info}]
  host_boot_timestamp_seconds: [{metric: node_boot_time_seconds}]
  # A port is active only while its physical state is up.
  port_active: [{metric: node_infiniband_state_id, if: ">= bool 4"}]
  port_rate_bytes_per_second: [{metric: node_infiniband_rate_bytes_per_second}]
  port_link_downs: [{metric: node_infiniband_link_downed_total}]
  # port_transmit_wait_total is left out, because it also grows on healthy ports.
  port_errors:
    - {kind: symbol, metric: node_infiniband_symbol_error_total}
    - {kind: link_integrity, metric: node_infiniband_local_link_integrity_errors_total}
    - {kind: buffer_overrun, metric: node_infiniband_excessive_buffer_overrun_errors_total}
    - {kind: link_recovery, metric: node_infiniband_link_error_recovery_total}
    - {kind: receive, metric: node_infiniband_port_errors_received_total}
    - {kind: transmit_discard, metric: node_infiniband_port_discards_transmitted_total}
    - {kind: rnr_retry, metric: node_infiniband_rnr_nak_retry_packets_received_total}
    - {kind: ack_timeout, metric: node_infiniband_local_ack_timeout_errors_total}
    - {kind: slow_restart, metric: node_infiniband_roce_slow_restart_total}
