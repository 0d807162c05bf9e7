# The contrib distribution of the OpenTelemetry Collector, with a token in the environment variable VARVE_TOKEN:
#   otelcol-contrib --config=config.yaml
# Older releases call the exporters prometheusremotewrite and otlphttp, and have add_metric_suffixes: false in place of
# translation_strategy.
receivers:
  prometheus:
    config:
      scrape_configs:
        - job_name: dcgm-exporter
          scrape_interval: 30s
          static_configs:
            - targets: [gpu001:9400]
              labels: {node: gpu001, rack: r01}
  otlp:
    protocols:
      grpc: {endpoint: 127.0.0.1:4317}
      http: {endpoint: 127.0.0.1:4318}

processors:
  memory_limiter: {check_interval: 1s, limit_mib: 1024}
  batch: {send_batch_size: 4000, send_batch_max_size: 8000}

exporters:
  # Scraped metrics must keep their names. Over OTLP, DCGM's counters would get the suffix _total, and the GPU model
  # would not find them.
  prometheus_remote_write:
    endpoint: https://varve.example.net/api/v1/write
    headers:
      Authorization: Bearer ${env:VARVE_TOKEN}
    translation_strategy: UnderscoreEscapingWithoutSuffixes
    disable_scope_info: true # Its labels have the collector's version, so each upgrade would replace all series.
    external_labels: {cluster: gpu-1}
  # Metrics of applications. Varve rejects delta temporality, so leave their SDKs at cumulative, the default.
  otlp_http:
    metrics_endpoint: https://varve.example.net/otlp/v1/metrics
    headers:
      Authorization: Bearer ${env:VARVE_TOKEN}

service:
  pipelines:
    metrics/gpus:
      receivers: [prometheus]
      processors: [memory_limiter, batch]
      exporters: [prometheus_remote_write]
    metrics/applications:
      receivers: [otlp]
      processors: [memory_limiter, batch]
      exporters: [otlp_http]
