# The panels of a capacity dashboard, for the pods-* ranges. See tuned.yaml for the format.
- name: energy by team
  kind: panel
  ranges: [pods-2h*, pods-30m*]
  query: sum by (namespace) (rate(DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION[$__rate_interval]))
- name: energy by team over 5m
  kind: panel
  ranges: [pods-2h*]
  query: sum by (namespace) (rate(DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION[5m]))
- name: daily energy by team
  kind: panel
  ranges: [pods-2h*, pods-1d*]
  query: sum by (namespace) (increase(DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION[1d]))
- name: mean utilization by team
  kind: panel
  ranges: [pods-2h*, pods-30m*]
  query: avg by (namespace) (avg_over_time(DCGM_FI_DEV_GPU_UTIL[$__interval]))
- name: peak utilization by team
  kind: panel
  ranges: [pods-30m*]
  query: max by (namespace) (max_over_time(DCGM_FI_DEV_GPU_UTIL[$__interval]))
- name: utilization by team
  kind: panel
  ranges: [pods-2h*, pods-30m*]
  query: avg by (namespace) (DCGM_FI_DEV_GPU_UTIL)
- name: utilization of one node
  kind: panel
  ranges: [pods-2h*, pods-30m*]
  query: avg(DCGM_FI_DEV_GPU_UTIL{node="$node"})
- name: utilization of one team
  kind: panel
  ranges: [pods-2h*, pods-30m*]
  query: avg(DCGM_FI_DEV_GPU_UTIL{namespace="speech"})
- name: energy of one node
  kind: panel
  ranges: [pods-2h*, pods-30m*]
  query: sum(rate(DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION{node="$node"}[$__rate_interval]))
- name: energy of one team
  kind: panel
  ranges: [pods-2h*, pods-30m*]
  query: sum(rate(DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION{namespace="speech"}[$__rate_interval]))
- name: current utilization
  kind: stat
  ranges: [pods-present, pods-boundary]
  query: avg(DCGM_FI_DEV_GPU_UTIL)
