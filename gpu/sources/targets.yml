# The labels of a scrape target describe the exporter, not the workloads that it reports.
source: targets
exporter: Prometheus
labels:
  pod: [pod]
fields:
  target_info: [{metric: up}]
