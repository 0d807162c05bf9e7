# The third of the corpus whose names have the lowest SHA-256 hashes. These queries show whether optimizations
# generalize, so do not profile them or tune for them. See tuned.yaml for the format.
- name: gpu-temperature-spread
  kind: panel
  query: max by (rack) (DCGM_FI_DEV_GPU_TEMP) - min by (rack) (DCGM_FI_DEV_GPU_TEMP)
- name: gpu-power-total
  kind: panel
  query: sum(DCGM_FI_DEV_POWER_USAGE)
- name: gpu-power-kilowatts
  kind: panel
  query: sum by (cluster) (avg_over_time(DCGM_FI_DEV_POWER_USAGE[$__interval]) / 1000)
- name: gpu-power-peaks
  kind: panel
  query: topk(10, max_over_time(DCGM_FI_DEV_POWER_USAGE[$__interval]))
- name: gpu-power-rack-share
  kind: panel
  query: >-
    sum by (cluster, rack) (DCGM_FI_DEV_POWER_USAGE) / ignoring (rack) group_left () sum by (cluster)
    (DCGM_FI_DEV_POWER_USAGE)
- name: gpu-power-per-utilization
  kind: panel
  query: avg by (modelName) (DCGM_FI_DEV_POWER_USAGE / (DCGM_FI_DEV_GPU_UTIL > 0))
- name: gpu-energy-by-team
  kind: panel
  query: sum by (namespace) (increase(DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION{namespace!=""}[$__rate_interval])) / 3.6e9
- name: gpu-utilization-average
  kind: panel
  query: avg by (cluster) (DCGM_FI_DEV_GPU_UTIL)
- name: gpu-utilization-clamped
  kind: panel
  query: sum(clamp_max(avg_over_time(DCGM_FI_DEV_GPU_UTIL[$__interval]), 100))
- name: gpu-utilization-least-used
  kind: panel
  query: bottomk(5, avg by (node) (avg_over_time(DCGM_FI_DEV_GPU_UTIL[$__interval])))
- name: gpu-utilization-smoothed
  kind: panel
  query: avg_over_time(avg by (cluster) (DCGM_FI_DEV_GPU_UTIL)[1d:1h])
- name: gpu-memory-ratio
  kind: panel
  query: avg by (namespace) (DCGM_FI_DEV_FB_USED / (DCGM_FI_DEV_FB_USED + DCGM_FI_DEV_FB_FREE))
- name: gpu-stranded
  kind: panel
  query: count((DCGM_FI_DEV_GPU_UTIL < 5) and on (UUID) (DCGM_FI_DEV_FB_USED > 1000))
- name: gpu-hot-or-zero
  kind: panel
  query: count(DCGM_FI_DEV_GPU_TEMP > 75) or vector(0)
- name: gpu-throttled-share
  kind: panel
  query: avg by (cluster) (rate(DCGM_FI_DEV_THERMAL_VIOLATION[$__rate_interval]) / 1e9)
- name: gpu-clock-hertz
  kind: panel
  query: avg by (node) (DCGM_FI_DEV_SM_CLOCK{cluster=~"$cluster"} * 1000000)
- name: gpu-exporters-up
  kind: panel
  query: sum by (cluster) (up{job="dcgm-exporter"}) / count by (cluster) (up{job="dcgm-exporter"})
- name: gpu-utilization-by-owner
  kind: panel
  query: >-
    avg by (owner_kind) (DCGM_FI_DEV_GPU_UTIL * on (cluster, namespace, pod) group_left (owner_kind) max by (cluster,
    namespace, pod, owner_kind) (kube_pod_owner))
- name: gpu-utilization-table
  kind: stat
  query: sort_desc(avg by (node) (avg_over_time(DCGM_FI_DEV_GPU_UTIL[$__range])))
- name: gpu-too-hot
  kind: rule
  query: DCGM_FI_DEV_GPU_TEMP > 60
- name: gpu-telemetry-frozen
  kind: rule
  query: changes(DCGM_FI_DEV_FB_USED[15m]) == 0
- name: gpu-sample-age
  kind: rule
  query: max by (cluster) (time() - timestamp(DCGM_FI_DEV_GPU_TEMP))
- name: vllm-latency-median-by-model
  kind: panel
  query: >-
    histogram_quantile(0.5, sum by (le, model_name) (rate(vllm:e2e_request_latency_seconds_bucket[$__rate_interval])))
- name: vllm-latency-mean
  kind: panel
  query: >-
    sum(rate(vllm:e2e_request_latency_seconds_sum[$__rate_interval])) /
    sum(rate(vllm:e2e_request_latency_seconds_count[$__rate_interval]))
- name: vllm-first-token-p95
  kind: panel
  query: >-
    histogram_quantile(0.95, sum by (le, cluster) (rate(vllm:time_to_first_token_seconds_bucket[$__rate_interval])))
- name: vllm-token-time-mean
  kind: panel
  query: >-
    rate(vllm:time_per_output_token_seconds_sum{model_name="$model"}[$__rate_interval]) /
    rate(vllm:time_per_output_token_seconds_count{model_name="$model"}[$__rate_interval])
- name: vllm-token-throughput
  kind: panel
  query: >-
    sum by (model_name) (rate(vllm:prompt_tokens_total[$__rate_interval]) +
    rate(vllm:generation_tokens_total[$__rate_interval]))
- name: vllm-generation-by-pod
  kind: panel
  query: rate(vllm:generation_tokens_total{model_name="$model"}[$__rate_interval])
- name: vllm-requests-running
  kind: panel
  query: vllm:num_requests_running{model_name="$model"}
- name: vllm-finish-reasons
  kind: panel
  query: sum by (finished_reason) (increase(vllm:request_success_total[$__rate_interval]))
- name: vllm-tokens-per-joule
  kind: panel
  query: >-
    sum by (namespace) (rate(vllm:generation_tokens_total[$__rate_interval])) / on (namespace) sum by (namespace)
    (DCGM_FI_DEV_POWER_USAGE{container="vllm"})
- name: vllm-tokens-total
  kind: stat
  query: sum by (model_name) (increase(vllm:generation_tokens_total[$__range]))
- name: vllm-abort-burn-rate
  kind: rule
  query: >-
    (sum(rate(vllm:request_success_total{finished_reason="abort"}[1h])) / sum(rate(vllm:request_success_total[1h])) >
    0.01) and (sum(rate(vllm:request_success_total{finished_reason="abort"}[5m])) /
    sum(rate(vllm:request_success_total[5m])) > 0.01)
- name: node-cpu-busy
  kind: panel
  query: 100 * (1 - avg by (instance) (rate(node_cpu_seconds_total{mode="idle"}[$__rate_interval])))
- name: node-cpu-modes
  kind: panel
  query: >-
    sum by (mode) (irate(node_cpu_seconds_total{instance="$instance"}[$__rate_interval])) / scalar(count(count by (cpu)
    (node_cpu_seconds_total{instance="$instance"})))
- name: node-cpu-per-core
  kind: panel
  query: >-
    (1 - sum without (mode) (rate(node_cpu_seconds_total{instance="$instance", mode=~"idle|iowait"}[$__rate_interval])))
    / ignoring (cpu) group_left () count without (cpu, mode) (node_cpu_seconds_total{instance="$instance", mode="idle"})
- name: node-memory-one-host
  kind: panel
  query: node_memory_MemTotal_bytes{instance="$instance"} - node_memory_MemAvailable_bytes{instance="$instance"}
- name: node-memory-by-name
  kind: panel
  query: >-
    (node_memory_MemAvailable_bytes{cluster="$cluster"} / 2^30) * on (instance) group_left (nodename) node_uname_info
- name: node-network-bits
  kind: panel
  query: irate(node_network_receive_bytes_total{instance="$instance", device!="lo"}[$__rate_interval]) * 8
- name: node-reboots
  kind: stat
  query: sum by (cluster) (changes(node_boot_time_seconds[$__range]))
- name: kube-memory-of-limits
  kind: panel
  query: >-
    max by (namespace) (container_memory_working_set_bytes / on (cluster, namespace, pod, container)
    kube_pod_container_resource_limits{resource="memory"})
- name: kube-pods-by-phase
  kind: panel
  query: sum by (phase) (kube_pod_status_phase)
- name: kube-network-by-host
  kind: panel
  query: >-
    sum by (host_ip) (rate(container_network_receive_bytes_total[$__rate_interval]) * on (cluster, namespace, pod)
    group_left (host_ip) topk by (cluster, namespace, pod) (1, max by (cluster, namespace, pod, host_ip)
    (kube_pod_info)))
- name: kube-nodes-ready
  kind: panel
  query: sum by (cluster) (kube_node_status_condition{condition="Ready", status="true"})
- name: kube-throttling-high
  kind: rule
  query: >-
    sum by (namespace, pod) (increase(container_cpu_cfs_throttled_periods_total[5m])) / sum by (namespace, pod)
    (increase(container_cpu_cfs_periods_total[5m])) > 0.25
- name: kube-containers-restarting
  kind: rule
  query: increase(kube_pod_container_status_restarts_total[6h]) > 0
- name: kube-node-stable
  kind: rule
  query: sum by (cluster, node) (changes(kube_node_status_condition{condition="Ready", status="true"}[15m])) < 3
