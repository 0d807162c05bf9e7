# Prometheus for a Slurm cluster. job-info.sh attributes its GPUs to jobs and accounts.
global:
  scrape_interval: 30s
  external_labels:
    cluster: hpc-1
    prometheus_replica: a # Give a second server the value b.

scrape_configs:
  - job_name: dcgm-exporter
    static_configs:
      - targets: [gpu001:9400, gpu002:9400]
        labels: {rack: r01}
      - targets: [gpu003:9400, gpu004:9400]
        labels: {rack: r02}
    relabel_configs:
      - {source_labels: [__address__], regex: '([^.:]+).*', target_label: node}

  # The host that runs job-info.sh, which exports the jobs, and the nodes' states and drain reasons.
  - job_name: node-exporter
    static_configs:
      - targets: [slurmctld:9100]

  # Optional: the steps and checkpoints of ../training/metrics.py. For each node, list as many ports as jobs can share
  # it, from 9500 up to 9507. A port is down while no job uses it.
  - job_name: training
    static_configs:
      - targets: [gpu001:9500, gpu002:9500, gpu003:9500, gpu004:9500]
      - targets: [gpu001:9501, gpu002:9501, gpu003:9501, gpu004:9501]

  # Optional: the length of the queue. It needs Slurm 25.11, with MetricsType=metrics/openmetrics in slurm.conf. On
  # older versions, scrape slurm_exporter instead. Each scrape takes locks in the controller, hence the longer interval.
  - job_name: slurm
    scrape_interval: 1m
    metrics_path: /metrics/jobs
    static_configs:
      - targets: [slurmctld:6817]

remote_write:
  - url: https://varve.example.net/api/v1/write
    authorization: {credentials_file: /etc/prometheus/varve.token}
    queue_config:
      retry_on_http_429: true
