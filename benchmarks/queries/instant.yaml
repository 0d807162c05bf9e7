# Instant queries over the whole fleet of the run command. See tuned.yaml for the format.
- name: reporting GPUs
  kind: rule
  query: count(DCGM_FI_DEV_GPU_UTIL)
- name: current utilization by cluster
  kind: rule
  query: avg by (cluster) (DCGM_FI_DEV_GPU_UTIL)
- name: current power by rack
  kind: rule
  query: sum by (cluster, rack) (DCGM_FI_DEV_POWER_USAGE)
- name: hottest nodes
  kind: rule
  query: topk(20, max by (node) (DCGM_FI_DEV_GPU_TEMP))
- name: energy rate by namespace
  kind: rule
  query: sum by (namespace) (rate(DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION[5m]))
