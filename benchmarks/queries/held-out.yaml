# These queries show whether optimizations generalize, so do not profile them or tune for them. Once their results have
# guided a change, move them to tuned.yaml, which describes the format, and write new ones.
- name: gpu-power-by-model
  kind: panel
  query: avg by (modelName) (DCGM_FI_DEV_POWER_USAGE{cluster="$cluster"})
- name: gpu-clock-one-device
  kind: panel
  query: DCGM_FI_DEV_SM_CLOCK{node="$node", gpu="3"}
- name: gpu-tensor-node
  kind: panel
  query: 100 * avg by (gpu) (avg_over_time(DCGM_FI_PROF_PIPE_TENSOR_ACTIVE{node="$node"}[$__rate_interval]))
- name: gpu-free-memory-by-rack
  kind: panel
  query: sum by (rack) (DCGM_FI_DEV_FB_FREE) / 1024
- name: gpu-throttled-devices
  kind: panel
  query: sum by (cluster) (increase(DCGM_FI_DEV_THERMAL_VIOLATION[10m]) > bool 0)
- name: gpu-allocated-by-team
  kind: panel
  query: count by (namespace) (DCGM_FI_DEV_GPU_UTIL{namespace!=""})
- name: gpu-peak-temperature-node
  kind: stat
  query: max(max_over_time(DCGM_FI_DEV_GPU_TEMP{node="$node"}[$__range]))
- name: gpu-hotter-than-neighbors
  kind: rule
  query: DCGM_FI_DEV_GPU_TEMP - on (node) group_left () avg by (node) (DCGM_FI_DEV_GPU_TEMP) > 2
- name: gpu-team-power-record
  kind: rule
  query: sum by (cluster, namespace) (rate(DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION[5m])) / 1000
- name: gpu-node-has-all-devices
  kind: rule
  query: count(DCGM_FI_DEV_POWER_USAGE{node="$node"}) <= 8
- name: vllm-first-token-p90
  kind: panel
  query: >-
    histogram_quantile(0.9, sum by (le, model_name) (rate(vllm:time_to_first_token_seconds_bucket[$__rate_interval])))
- name: vllm-prompt-length
  kind: panel
  query: >-
    sum(increase(vllm:prompt_tokens_total{model_name="$model"}[$__rate_interval])) /
    sum(increase(vllm:request_success_total{model_name="$model"}[$__rate_interval]))
- name: vllm-longest-queue
  kind: panel
  query: max by (model_name) (max_over_time(vllm:num_requests_waiting[5m]))
- name: vllm-latency-objective-record
  kind: rule
  query: >-
    histogram_quantile(0.95, sum by (le, namespace) (rate(vllm:e2e_request_latency_seconds_bucket[30m])))
- name: vllm-replicas-serving
  kind: rule
  query: count by (model_name) (rate(vllm:generation_tokens_total[2m]) > 0)
- name: node-cpu-iowait-top
  kind: panel
  query: topk(5, avg by (instance) (rate(node_cpu_seconds_total{mode="iowait"}[$__rate_interval])))
- name: node-load-one-host
  kind: panel
  query: node_load1{instance="$instance"}
- name: node-disk-space-one-host
  kind: panel
  query: >-
    sum by (mountpoint) (node_filesystem_size_bytes{instance="$instance"} -
    node_filesystem_avail_bytes{instance="$instance"})
- name: node-memory-installed
  kind: panel
  query: sum by (cluster) (node_memory_MemTotal_bytes)
- name: node-recently-booted
  kind: rule
  query: time() - node_boot_time_seconds < 400 * 86400
- name: node-network-record
  kind: rule
  query: sum without (device) (rate(node_network_transmit_bytes_total{device!="lo"}[5m]))
- name: kube-cpu-one-node
  kind: panel
  query: sum by (namespace, pod) (rate(container_cpu_usage_seconds_total{node="$node"}[$__rate_interval]))
- name: kube-memory-of-requests
  kind: panel
  query: >-
    sum by (namespace) (container_memory_working_set_bytes{cluster="$cluster"}) / sum by (namespace)
    (kube_pod_container_resource_requests{cluster="$cluster", resource="memory"})
- name: kube-pods-by-owner
  kind: panel
  query: count by (namespace, owner_kind) (kube_pod_owner{namespace=~"$namespace"})
- name: kube-restarts-total
  kind: stat
  query: topk(10, sum by (namespace, pod) (increase(kube_pod_container_status_restarts_total[$__range])))
- name: kube-pods-running-record
  kind: rule
  query: sum by (cluster, namespace) (max_over_time(kube_pod_status_phase{phase=~"Running|Pending"}[10m]))
- name: kube-gpu-commitment-record
  kind: rule
  query: >-
    sum by (cluster) (kube_pod_container_resource_requests{resource="nvidia_com_gpu"}) / sum by (cluster)
    (kube_node_status_allocatable{resource="nvidia_com_gpu"})
