# The labels of a scrape target describe the exporter, not the workloads that it reports.
source: targets
labels:
  pod: [pod]
fields:
  target_info: [{metric: up}]
