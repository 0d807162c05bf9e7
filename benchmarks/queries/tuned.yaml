# Queries for the corpus benchmark, in the shapes that DCGM, vLLM, node-exporter and Kubernetes dashboards and rules
# use. A panel is a range query, a stat is an instant query over $__range, and a rule is an instant query. The kinds
# labels (with the key label) and series ask for the label values or the series of a selector. The variables are
# Grafana's. The key ranges limits a query to some of the corpus' ranges. Alert thresholds are set so that every query
# returns data.
- name: gpu-temperature-average
  kind: panel
  query: avg(DCGM_FI_DEV_GPU_TEMP)
- name: gpu-temperature-by-series
  kind: panel
  query: DCGM_FI_DEV_GPU_TEMP{cluster="$cluster"}
- name: gpu-temperature-node
  kind: panel
  query: DCGM_FI_DEV_GPU_TEMP{node="$node", gpu=~"0|1|2|3|4|5|6|7"}
- name: gpu-temperature-max-by-node
  kind: panel
  query: max by (hostname) (DCGM_FI_DEV_GPU_TEMP)
- name: gpu-temperature-hottest
  kind: panel
  query: topk(10, max by (node, gpu) (DCGM_FI_DEV_GPU_TEMP))
- name: gpu-temperature-outliers
  kind: panel
  query: >-
    count(DCGM_FI_DEV_GPU_TEMP > on (cluster) group_left () (avg by (cluster) (DCGM_FI_DEV_GPU_TEMP) + 0.5 * stddev by
    (cluster) (DCGM_FI_DEV_GPU_TEMP)))
- name: gpu-temperature-fahrenheit
  kind: panel
  query: avg by (cluster) (max_over_time(DCGM_FI_DEV_GPU_TEMP[$__interval]) * 9 / 5 + 32)
- name: gpu-temperature-distribution
  kind: panel
  query: count_values("celsius", round(DCGM_FI_DEV_GPU_TEMP, 10))
- name: gpu-power-node
  kind: panel
  query: sum by (gpu) (DCGM_FI_DEV_POWER_USAGE{node="$node"})
- name: gpu-power-from-energy
  kind: panel
  query: sum by (cluster) (rate(DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION[$__rate_interval]))
- name: gpu-power-irate
  kind: panel
  query: sum by (node) (irate(DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION{cluster="$cluster"}[$__rate_interval])) / 1000
- name: gpu-power-day-over-day
  kind: panel
  query: sum(DCGM_FI_DEV_POWER_USAGE) / sum(DCGM_FI_DEV_POWER_USAGE offset 1d)
- name: gpu-power-swing
  kind: panel
  query: >-
    max by (cluster) (max_over_time(DCGM_FI_DEV_POWER_USAGE[$__interval]) -
    min_over_time(DCGM_FI_DEV_POWER_USAGE[$__interval]))
- name: gpu-power-variability
  kind: panel
  query: avg by (partition) (stddev_over_time(DCGM_FI_DEV_POWER_USAGE[$__rate_interval]))
- name: gpu-utilization-all-series
  kind: panel
  query: DCGM_FI_DEV_GPU_UTIL
- name: gpu-utilization-by-pod
  kind: panel
  query: avg by (namespace, pod) (DCGM_FI_DEV_GPU_UTIL{namespace=~"$namespace", pod!=""})
- name: gpu-utilization-p95
  kind: panel
  query: quantile by (cluster) (0.95, DCGM_FI_DEV_GPU_UTIL)
- name: gpu-utilization-by-region
  kind: panel
  query: >-
    avg by (area) (label_replace(avg_over_time(DCGM_FI_DEV_GPU_UTIL[$__interval]), "area", "$1", "cluster",
    "gpu-([a-z]+)-.*"))
- name: gpu-utilization-by-device
  kind: panel
  query: max by (slot) (label_join(DCGM_FI_DEV_GPU_UTIL{node="$node"}, "slot", "/", "node", "device"))
- name: gpu-utilization-busy-share
  kind: panel
  query: sum(DCGM_FI_DEV_GPU_UTIL > bool 80) / count(DCGM_FI_DEV_GPU_UTIL)
- name: gpu-utilization-current-top
  kind: panel
  query: >-
    avg by (node) (DCGM_FI_DEV_GPU_UTIL) and on (node) topk(5, avg by (node) (avg_over_time(DCGM_FI_DEV_POWER_USAGE[1h]
    @ end())))
- name: gpu-utilization-without
  kind: panel
  query: >-
    avg without (gpu, UUID, device, pci_bus_id, pod, container, namespace, hpc_job)
    (DCGM_FI_DEV_GPU_UTIL{cluster="$cluster"})
- name: gpu-memory-node
  kind: panel
  query: >-
    100 * DCGM_FI_DEV_FB_USED{node="$node"} / (DCGM_FI_DEV_FB_USED{node="$node"} + DCGM_FI_DEV_FB_FREE{node="$node"})
- name: gpu-memory-cluster-ratio
  kind: panel
  query: >-
    sum by (cluster) (DCGM_FI_DEV_FB_USED) / (sum by (cluster) (DCGM_FI_DEV_FB_USED) + sum by (cluster)
    (DCGM_FI_DEV_FB_FREE))
- name: gpu-memory-bytes-by-team
  kind: panel
  query: sum by (namespace) (DCGM_FI_DEV_FB_USED{pod!=""} * 1024 * 1024)
- name: gpu-memory-by-name
  kind: panel
  query: sum by (__name__) ({__name__=~"DCGM_FI_DEV_FB_(USED|FREE)", cluster="$cluster"})
- name: gpu-stranded-averages
  kind: panel
  query: >-
    count by (cluster) ((avg_over_time(DCGM_FI_DEV_GPU_UTIL[$__interval]) < 50) and on (UUID)
    (avg_over_time(DCGM_FI_DEV_FB_USED[$__interval]) > 1000))
- name: gpu-unallocated
  kind: panel
  query: count by (cluster) (DCGM_FI_DEV_GPU_TEMP unless on (UUID) DCGM_FI_DEV_FB_USED{pod!=""})
- name: gpu-count
  kind: panel
  query: count(count by (UUID) (DCGM_FI_DEV_GPU_TEMP))
- name: gpu-driver-versions
  kind: panel
  query: count by (DCGM_FI_DRIVER_VERSION) (group by (node, DCGM_FI_DRIVER_VERSION) (DCGM_FI_DEV_GPU_TEMP))
- name: gpu-one-device-all-metrics
  kind: panel
  query: >-
    {__name__=~"DCGM_FI_.+", node="$node", gpu="0"}
- name: gpu-clock-changes
  kind: panel
  query: sum by (cluster) (changes(DCGM_FI_DEV_SM_CLOCK[$__rate_interval]))
- name: gpu-tensor-when-busy
  kind: panel
  query: avg by (namespace) (DCGM_FI_PROF_PIPE_TENSOR_ACTIVE and DCGM_FI_DEV_GPU_UTIL > 50)
- name: gpu-xid-by-node
  kind: panel
  query: max by (node, err_code) (max_over_time(DCGM_FI_DEV_XID_ERRORS[$__interval]))
- name: gpu-energy-total
  kind: stat
  query: sum by (cluster) (increase(DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION[$__range])) / 3.6e9
- name: gpu-idle-hours
  kind: stat
  query: sum by (namespace) (sum_over_time((DCGM_FI_DEV_GPU_UTIL{pod!=""} < bool 5)[$__range:1m])) / 60
- name: gpu-peak-cluster-power
  kind: stat
  query: max_over_time(sum by (cluster) (DCGM_FI_DEV_POWER_USAGE)[$__range:$__interval])
- name: gpu-temperature-p99
  kind: stat
  query: max by (cluster) (quantile_over_time(0.99, DCGM_FI_DEV_GPU_TEMP[$__range]))
- name: gpu-memory-high-water
  kind: stat
  query: topk(20, max by (namespace, pod) (max_over_time(DCGM_FI_DEV_FB_USED{pod!=""}[$__range])))
- name: gpu-memory-nearly-full
  kind: rule
  query: DCGM_FI_DEV_FB_USED / (DCGM_FI_DEV_FB_USED + DCGM_FI_DEV_FB_FREE) > 0.85
- name: gpu-idle-allocation
  kind: rule
  query: avg_over_time(DCGM_FI_DEV_GPU_UTIL{pod!=""}[30m]) < 60 and DCGM_FI_DEV_FB_USED > 0
- name: gpu-metrics-absent
  kind: rule
  query: absent(DCGM_FI_DEV_GPU_TEMP{cluster="retired"})
- name: gpu-node-utilization-record
  kind: rule
  query: avg by (cluster, node) (avg_over_time(DCGM_FI_DEV_GPU_UTIL[5m]))
- name: gpu-heating-up
  kind: rule
  query: deriv(DCGM_FI_DEV_GPU_TEMP[10m]) > 0
- name: vllm-latency-p99
  kind: panel
  query: >-
    histogram_quantile(0.99, sum by (le)
    (rate(vllm:e2e_request_latency_seconds_bucket{model_name="$model"}[$__rate_interval])))
- name: vllm-latency-heatmap
  kind: panel
  query: sum by (le) (increase(vllm:e2e_request_latency_seconds_bucket{model_name="$model"}[$__rate_interval]))
- name: vllm-first-token-by-pod
  kind: panel
  query: histogram_quantile(0.9, rate(vllm:time_to_first_token_seconds_bucket{cluster="$cluster"}[$__rate_interval]))
- name: vllm-first-token-objective
  kind: panel
  query: >-
    sum by (model_name) (rate(vllm:time_to_first_token_seconds_bucket{le="0.5"}[$__rate_interval])) / sum by
    (model_name) (rate(vllm:time_to_first_token_seconds_count[$__rate_interval]))
- name: vllm-scheduler-state
  kind: panel
  query: sum by (__name__) ({__name__=~"vllm:num_requests_(running|waiting)"})
- name: vllm-queue-share
  kind: panel
  query: >-
    sum by (model_name) (vllm:num_requests_waiting) / clamp_min(sum by (model_name) (vllm:num_requests_running +
    vllm:num_requests_waiting), 1)
- name: vllm-cache-fullest
  kind: panel
  query: topk(5, 100 * vllm:kv_cache_usage_perc)
- name: vllm-prefix-hit-rate
  kind: panel
  query: >-
    sum by (model_name) (rate(vllm:prefix_cache_hits_total[$__rate_interval])) / sum by (model_name)
    (rate(vllm:prefix_cache_queries_total[$__rate_interval]))
- name: vllm-preemptions
  kind: panel
  query: sum by (namespace) (rate(vllm:num_preemptions_total[5m])) * 60
- name: vllm-gpu-utilization-by-model
  kind: panel
  query: >-
    avg by (model_name) (DCGM_FI_DEV_GPU_UTIL{container="vllm"} * on (namespace, pod) group_left (model_name) group by
    (namespace, pod, model_name) (vllm:num_requests_running))
- name: vllm-traffic-change
  kind: panel
  query: sum(rate(vllm:request_success_total[1h])) - sum(rate(vllm:request_success_total[1h] offset 1d))
- name: vllm-latency-over-range
  kind: stat
  query: >-
    histogram_quantile(0.95, sum by (le)
    (increase(vllm:e2e_request_latency_seconds_bucket{cluster="$cluster"}[$__range])))
- name: vllm-slow-first-token
  kind: rule
  query: histogram_quantile(0.99, sum by (le, model_name) (rate(vllm:time_to_first_token_seconds_bucket[5m]))) > 0.5
- name: vllm-cache-pressure
  kind: rule
  query: min_over_time(vllm:kv_cache_usage_perc[10m]) > 0.2
- name: vllm-model-absent
  kind: rule
  query: absent_over_time(vllm:num_requests_running{model_name="retired"}[15m])
- name: node-cpu-cluster
  kind: panel
  query: sum by (cluster) (rate(node_cpu_seconds_total{mode!~"idle|iowait"}[$__rate_interval]))
- name: node-load-per-core
  kind: panel
  query: node_load1 / on (instance) count by (instance) (node_cpu_seconds_total{mode="idle"})
- name: node-memory-used
  kind: panel
  query: 1 - node_memory_MemAvailable_bytes / node_memory_MemTotal_bytes
- name: node-filesystem-used
  kind: panel
  query: >-
    max by (instance) (100 - 100 * node_filesystem_avail_bytes{fstype!="tmpfs"} /
    node_filesystem_size_bytes{fstype!="tmpfs"})
- name: node-filesystem-forecast
  kind: panel
  query: predict_linear(node_filesystem_avail_bytes{instance="$instance"}[6h], 86400)
- name: node-network-top
  kind: panel
  query: >-
    topk(5, sum by (instance) (rate(node_network_receive_bytes_total[$__rate_interval]) +
    rate(node_network_transmit_bytes_total[$__rate_interval])))
- name: node-network-transmit
  kind: panel
  query: >-
    -sum by (cluster) (rate(node_network_transmit_bytes_total{device!~"lo|veth.+"}[$__rate_interval]))
- name: node-infiniband
  kind: panel
  query: sum by (rack) (rate(node_infiniband_port_data_received_bytes_total[$__rate_interval]))
- name: node-uptime
  kind: panel
  query: min by (cluster) (time() - node_boot_time_seconds)
- name: node-cpu-on-busy-gpus
  kind: panel
  query: >-
    avg by (node) (rate(node_cpu_seconds_total{mode="user"}[$__rate_interval])) and on (node) (avg by (node)
    (DCGM_FI_DEV_GPU_UTIL) > 70)
- name: node-availability
  kind: stat
  query: avg by (job) (avg_over_time(up[$__range]))
- name: node-traffic-total
  kind: stat
  query: sort_desc(sum by (instance) (increase(node_network_receive_bytes_total[$__range])))
- name: node-filesystem-filling
  kind: rule
  query: >-
    node_filesystem_avail_bytes{fstype!="tmpfs"} / node_filesystem_size_bytes < 0.4 and
    predict_linear(node_filesystem_avail_bytes{fstype!="tmpfs"}[6h], 4 * 3600) < 1e12
- name: node-cpu-record
  kind: rule
  query: 1 - avg without (cpu) (sum without (mode) (rate(node_cpu_seconds_total{mode=~"idle|iowait"}[5m])))
- name: node-memory-low
  kind: rule
  query: >-
    (node_memory_MemAvailable_bytes / node_memory_MemTotal_bytes < 0.3) * on (instance) group_left (nodename)
    node_uname_info
- name: node-network-peak
  kind: rule
  query: max_over_time(rate(node_network_receive_bytes_total[5m])[1h:1m]) > 1e6
- name: node-targets-up
  kind: rule
  query: 100 * count by (job, cluster) (up == 1) / count by (job, cluster) (up) > 10
- name: kube-cpu-by-namespace
  kind: panel
  query: sum by (namespace) (rate(container_cpu_usage_seconds_total{container!="", image!=""}[$__rate_interval]))
- name: kube-cpu-by-pod
  kind: panel
  query: >-
    sum by (pod) (irate(container_cpu_usage_seconds_total{cluster="$cluster",
    namespace=~"$namespace"}[$__rate_interval]))
- name: kube-cpu-of-requests
  kind: panel
  query: >-
    sum by (namespace) (rate(container_cpu_usage_seconds_total[$__rate_interval])) / sum by (namespace)
    (kube_pod_container_resource_requests{resource="cpu"})
- name: kube-cpu-by-workload
  kind: panel
  query: >-
    sum by (owner_kind, namespace) (rate(container_cpu_usage_seconds_total{cluster="$cluster"}[$__rate_interval]) * on
    (namespace, pod) group_left (owner_kind) kube_pod_owner{cluster="$cluster"})
- name: kube-cpu-throttling
  kind: panel
  query: >-
    sum by (namespace) (increase(container_cpu_cfs_throttled_periods_total[$__rate_interval])) / sum by (namespace)
    (increase(container_cpu_cfs_periods_total[$__rate_interval]))
- name: kube-memory-top-pods
  kind: panel
  query: topk(10, sum by (namespace, pod) (container_memory_working_set_bytes{container!=""}))
- name: kube-memory-one-node
  kind: panel
  query: sum by (pod) (container_memory_working_set_bytes{node="$node"})
- name: kube-memory-commitment
  kind: panel
  query: >-
    sum(kube_pod_container_resource_requests{resource="memory", cluster="$cluster"}) /
    sum(kube_node_status_allocatable{resource="memory", cluster="$cluster"})
- name: kube-gpus-requested
  kind: panel
  query: >-
    sum by (namespace) (kube_pod_container_resource_requests{resource="nvidia_com_gpu"} * on (cluster, namespace, pod)
    group_left () max by (cluster, namespace, pod) (kube_pod_status_phase{phase=~"Pending|Running"} == 1))
- name: kube-gpus-free
  kind: panel
  query: >-
    sum by (node) (kube_node_status_allocatable{resource="nvidia_com_gpu"}) - (sum by (node)
    (kube_pod_container_resource_requests{resource="nvidia_com_gpu"}) or 0 * sum by (node)
    (kube_node_status_allocatable{resource="nvidia_com_gpu"}))
- name: kube-pods-by-node
  kind: panel
  query: count by (node) (kube_pod_info{cluster="$cluster"})
- name: kube-pods-started
  kind: panel
  query: count(kube_pod_info unless kube_pod_info offset 1h)
- name: kube-restarts
  kind: panel
  query: sum by (namespace) (increase(kube_pod_container_status_restarts_total[1h]))
- name: kube-deployment-memory
  kind: panel
  query: >-
    sum by (app) (label_replace(container_memory_working_set_bytes{container="vllm"}, "app", "$1", "pod",
    "(.+)-[^-]+-[^-]+"))
- name: kube-pods-seen
  kind: stat
  query: count by (namespace) (last_over_time(kube_pod_info[$__range]))
- name: kube-memory-recommendation
  kind: stat
  query: >-
    max by (namespace, container) (quantile_over_time(0.95,
    container_memory_working_set_bytes{namespace=~"$namespace"}[$__range])) * 1.2
- name: kube-cpu-record
  kind: rule
  query: >-
    sum by (cluster, namespace, pod, container) (irate(container_cpu_usage_seconds_total{image!=""}[5m])) * on (cluster,
    namespace, pod) group_left (node) topk by (cluster, namespace, pod) (1, max by (cluster, namespace, pod, node)
    (kube_pod_info{node!=""}))
- name: kube-workload-record
  kind: rule
  query: >-
    max by (cluster, namespace, workload, pod) (label_replace(kube_pod_owner{owner_kind="ReplicaSet"}, "workload", "$1",
    "owner_name", "(.*)-[^-]+"))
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
