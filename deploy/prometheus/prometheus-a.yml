# Replica a of the HA pair. The two configurations differ only in the replica label.
global:
  scrape_interval: 15s
  scrape_timeout: 10s
  scrape_native_histograms: true
  external_labels:
    prometheus: fleet
    prometheus_replica: a

rule_files: [varve-alerts.yml]

scrape_configs:
  # The fleet's exporters. Service discovery provides the job, cluster, rack, zone and node labels.
  - job_name: fleet
    http_sd_configs:
      - url: http://fleetgen:9400/sd
        refresh_interval: 60s
    relabel_configs:
      # fleetgen advertises its listen address, which other containers cannot reach.
      - target_label: __address__
        replacement: fleetgen:9400

  - job_name: varve
    static_configs:
      - targets: [varve:9433]

  # Each replica scrapes both by name. With localhost, two different processes would share one instance label and be
  # deduplicated into one series.
  - job_name: prometheus
    static_configs:
      - targets: [prometheus-a:9090, prometheus-b:9090]

remote_write:
  - url: http://varve:9433/api/v1/write
    protobuf_message: io.prometheus.write.v2.Request
    send_exemplars: true
    send_native_histograms: true
    queue_config:
      max_samples_per_send: 2000
      max_shards: 20
      retry_on_http_429: true # Varve returns 429 only if a retry can succeed.
