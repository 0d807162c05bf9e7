# The queries of the run command, over its last hour. See tuned.yaml for the format.
- name: count
  kind: rule
  query: count(DCGM_FI_DEV_GPU_UTIL)
- name: GPUs
  kind: rule
  query: count(count by (cluster, node, UUID) (DCGM_FI_DEV_GPU_TEMP))
- name: hottest GPUs
  kind: rule
  query: topk(20, max by (cluster, node, UUID) (DCGM_FI_DEV_GPU_TEMP))
- name: one GPU, power
  kind: panel
  query: DCGM_FI_DEV_POWER_USAGE{node="$node", gpu="0"}
- name: one node, all metrics
  kind: rule
  query: '{node="$node", __name__=~"DCGM_FI_.+"}'
- name: one node, all GPUs
  kind: panel
  query: max by (gpu) (DCGM_FI_DEV_GPU_UTIL{node="$node"})
- name: utilization by cluster, full range
  kind: stat
  query: >-
    sum by (cluster) (sum_over_time(DCGM_FI_DEV_GPU_UTIL[$__range]))
    / sum by (cluster) (count_over_time(DCGM_FI_DEV_GPU_UTIL[$__range]))
- name: utilization by cluster
  kind: panel
  query: avg by (cluster) (DCGM_FI_DEV_GPU_UTIL)
- name: p95 tensor utilization
  kind: panel
  query: quantile by (modelName) (0.95, DCGM_FI_PROF_PIPE_TENSOR_ACTIVE)
- name: power from energy
  kind: panel
  query: sum by (cluster) (rate(DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION[2m])) / 1000
- name: peak rack power, full range
  kind: stat
  query: >-
    max_over_time((sum by (cluster, rack) (max by (cluster, rack, node, UUID) (DCGM_FI_DEV_POWER_USAGE)))[$__range:1m])
- name: stranded GPUs
  kind: rule
  query: >-
    count by (cluster) ((avg_over_time(DCGM_FI_DEV_FB_USED[10m]) > 60000)
    and on (cluster, UUID) (avg_over_time(DCGM_FI_DEV_GPU_UTIL[10m]) < 5)) or vector(0)
- name: missing GPUs
  kind: rule
  query: >-
    sum by (cluster)
    (clamp_min(8 - count by (cluster, node) (count by (cluster, node, UUID) (DCGM_FI_DEV_GPU_TEMP)), 0))
- name: node label values
  kind: labels
  label: node
  query: DCGM_FI_DEV_GPU_TEMP
- name: series of a node
  kind: series
  query: '{node="$node"}'
