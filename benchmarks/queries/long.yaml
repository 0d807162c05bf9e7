# Queries for weeks to a year of data. See tuned.yaml for the format.
- name: utilization by cluster
  kind: panel
  query: >-
    sum by (cluster) (sum_over_time(DCGM_FI_DEV_GPU_UTIL[$__interval]))
    / sum by (cluster) (count_over_time(DCGM_FI_DEV_GPU_UTIL[$__interval]))
- name: peak power by cluster
  kind: panel
  query: sum by (cluster) (max_over_time(DCGM_FI_DEV_POWER_USAGE[$__interval]))
- name: week over week
  kind: panel
  query: >-
    sum by (cluster) (sum_over_time(DCGM_FI_DEV_GPU_UTIL[$__interval]))
    / sum by (cluster) (count_over_time(DCGM_FI_DEV_GPU_UTIL[$__interval]))
    - sum by (cluster) (sum_over_time(DCGM_FI_DEV_GPU_UTIL[$__interval] offset 7d))
    / sum by (cluster) (count_over_time(DCGM_FI_DEV_GPU_UTIL[$__interval] offset 7d))
- name: 95th percentile by cluster
  kind: panel
  query: quantile by (cluster) (0.95, quantile_over_time(0.95, DCGM_FI_DEV_GPU_UTIL[$__interval]))
- name: thermal throttling by series
  kind: stat
  query: increase(DCGM_FI_DEV_THERMAL_VIOLATION[$__range]) / 1e9 / 60
- name: thermal throttling by GPU
  kind: stat
  query: sum by (UUID) (increase(DCGM_FI_DEV_THERMAL_VIOLATION[$__range])) / 1e9 / 60
- name: minimum free memory by team
  kind: stat
  query: min by (namespace) (min_over_time(DCGM_FI_DEV_FB_FREE{pod!=""}[$__range]))
- name: energy by team
  kind: stat
  query: sum by (namespace) (increase(DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION{namespace!=""}[$__range])) / 3.6e9
- name: exporter availability
  kind: stat
  query: avg by (cluster) (avg_over_time(up{job="dcgm-exporter"}[$__range]))
- name: idle GPU-hours by team
  kind: stat
  query: sum by (cluster, namespace) (sum_over_time((DCGM_FI_DEV_GPU_UTIL{pod!=""} < bool 5)[$__range:1m])) / 60
- name: daily idle GPU-hours by team
  kind: panel
  query: sum by (namespace) (sum_over_time((DCGM_FI_DEV_GPU_UTIL{pod!=""} < bool 5)[1d:1m])) / 60
- name: daily idle GPU-hours by team, UTC+1
  kind: panel
  query: sum by (namespace) (sum_over_time((DCGM_FI_DEV_GPU_UTIL{pod!=""} < bool 5)[1d:1m] offset 1h)) / 60
- name: one node, all metrics
  kind: panel
  query: '{node="$node"}'
- name: node label values
  kind: labels
  label: node
  query: DCGM_FI_DEV_GPU_UTIL
- name: series of a node
  kind: series
  query: '{node="$node"}'
