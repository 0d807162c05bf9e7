# Run vmagent with:
#   vmagent -promscrape.config=scrape.yml \
#     -remoteWrite.url=https://varve.example.net/api/v1/write -remoteWrite.urlRelabelConfig=gpu.yml \
#     -remoteWrite.url=https://varve.example.net/api/v1/write -remoteWrite.urlRelabelConfig=other.yml \
#     -remoteWrite.bearerTokenFile=/etc/vmagent/varve.token \
#     -remoteWrite.forcePromProto \
#     -remoteWrite.tmpDataPath=/var/lib/vmagent -remoteWrite.maxDiskUsagePerURL=10GB
# Varve does not accept VictoriaMetrics' own protocol. Omit -remoteWrite.forcePromProto if your vmagent predates both.
global:
  scrape_interval: 30s
  external_labels:
    cluster: gpu-1
    prometheus_replica: a # Give a second vmagent the value b.

scrape_configs:
  - job_name: dcgm-exporter
    static_configs:
      - targets: [gpu001:9400, gpu002:9400]
        labels: {rack: r01}
    relabel_configs:
      - {source_labels: [__address__], regex: '([^.:]+).*', target_label: node}
