# The queries of the cluster command. See tuned.yaml for the format.
- name: count
  kind: rule
  query: count(DCGM_FI_DEV_GPU_UTIL)
- name: sum of rates
  kind: rule
  query: sum(rate(DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION[5m]))
- name: average by cluster
  kind: rule
  query: avg by (cluster) (DCGM_FI_DEV_GPU_UTIL)
- name: panel of a gauge
  kind: panel
  query: avg by (cluster) (DCGM_FI_DEV_GPU_UTIL)
- name: panel of rates
  kind: panel
  query: sum by (cluster) (rate(DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION[5m]))
- name: panel of one node
  kind: panel
  query: max by (gpu) (DCGM_FI_DEV_GPU_UTIL{node="$node"})
