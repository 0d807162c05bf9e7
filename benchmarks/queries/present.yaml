# The queries of the present command that optimizations may be tuned to. See tuned.yaml for the format.
- name: mean utilization now
  kind: rule
  query: avg(DCGM_FI_DEV_GPU_UTIL)
- name: power by team now
  kind: rule
  query: sum by (namespace) (rate(DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION[5m]))
- name: mean utilization
  kind: panel
  query: avg(DCGM_FI_DEV_GPU_UTIL)
- name: power by team
  kind: panel
  query: sum by (namespace) (rate(DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION[2m]))
- name: peak temperature
  kind: panel
  query: max(max_over_time(DCGM_FI_DEV_GPU_TEMP[5m]))
