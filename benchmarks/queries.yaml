# Queries for the run benchmark. {{node}} and {{uuid}} vary between repetitions; [all] expands to the full data range.
- name: GPUs
  query: count(count by (cluster, node, UUID) (DCGM_FI_DEV_GPU_TEMP))
- name: hottest GPUs
  query: topk(20, max by (cluster, node, UUID) (DCGM_FI_DEV_GPU_TEMP))
- name: one GPU, power, 15 min
  query: DCGM_FI_DEV_POWER_USAGE{UUID="{{uuid}}"}
  range: 15m
  step: 15s
- name: one node, all metrics
  query: '{node="{{node}}", __name__=~"DCGM_FI_.+"}'
- name: one node, all GPUs, 15 min
  query: max by (gpu) (DCGM_FI_DEV_GPU_UTIL{node="{{node}}"})
  range: 15m
  step: 15s
- name: utilization by cluster, full range
  query: >-
    sum by (cluster) (sum_over_time(DCGM_FI_DEV_GPU_UTIL[all]))
    / sum by (cluster) (count_over_time(DCGM_FI_DEV_GPU_UTIL[all]))
- name: utilization by cluster, 15 min
  query: avg by (cluster) (DCGM_FI_DEV_GPU_UTIL)
  range: 15m
  step: 15s
- name: p95 tensor utilization, 15 min
  query: quantile by (modelName) (0.95, DCGM_FI_PROF_PIPE_TENSOR_ACTIVE)
  range: 15m
  step: 15s
- name: power from energy, 15 min
  query: sum by (cluster) (rate(DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION[2m])) / 1000
  range: 15m
  step: 15s
- name: peak rack power, full range
  query: >-
    max_over_time((sum by (cluster, rack) (max by (cluster, rack, node, UUID) (DCGM_FI_DEV_POWER_USAGE)))[all:1m])
- name: stranded GPUs
  query: >-
    count by (cluster) ((avg_over_time(DCGM_FI_DEV_FB_USED[10m]) > 60000)
    and on (cluster, UUID) (avg_over_time(DCGM_FI_DEV_GPU_UTIL[10m]) < 5)) or vector(0)
- name: missing GPUs
  query: >-
    sum by (cluster)
    (clamp_min(8 - count by (cluster, node) (count by (cluster, node, UUID) (DCGM_FI_DEV_GPU_TEMP)), 0))
- name: node label values
  label: node
  match: DCGM_FI_DEV_GPU_TEMP
- name: series of a node
  match: '{node="{{node}}"}'
