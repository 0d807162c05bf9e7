# Queries for the year benchmark. [all] expands to the full year.
- name: utilization by cluster
  query: >-
    sum by (cluster) (sum_over_time(DCGM_FI_DEV_GPU_UTIL[1d]))
    / sum by (cluster) (count_over_time(DCGM_FI_DEV_GPU_UTIL[1d]))
  range: 8760h
  step: 24h
- name: peak power by cluster
  query: sum by (cluster) (max_over_time(DCGM_FI_DEV_POWER_USAGE[1d]))
  range: 8760h
  step: 24h
- name: week over week
  query: >-
    sum by (cluster) (sum_over_time(DCGM_FI_DEV_GPU_UTIL[1d]))
    / sum by (cluster) (count_over_time(DCGM_FI_DEV_GPU_UTIL[1d]))
    - sum by (cluster) (sum_over_time(DCGM_FI_DEV_GPU_UTIL[1d] offset 7d))
    / sum by (cluster) (count_over_time(DCGM_FI_DEV_GPU_UTIL[1d] offset 7d))
  range: 8760h
  step: 24h
- name: 95th percentile by cluster
  query: quantile by (cluster) (0.95, quantile_over_time(0.95, DCGM_FI_DEV_GPU_UTIL[1d]))
  range: 8760h
  step: 24h
- name: thermal throttling by series
  query: increase(DCGM_FI_DEV_THERMAL_VIOLATION[all]) / 1e9 / 60
- name: thermal throttling by GPU
  query: sum by (UUID) (increase(DCGM_FI_DEV_THERMAL_VIOLATION[all])) / 1e9 / 60
- name: minimum free memory by team
  query: min by (namespace) (min_over_time(DCGM_FI_DEV_FB_FREE{pod!=""}[all]))
- name: energy by team
  query: sum by (namespace) (increase(DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION{namespace!=""}[all])) / 3.6e9
- name: exporter availability
  query: avg by (cluster) (avg_over_time(up{job="dcgm-exporter"}[all]))
- name: idle GPU-hours by team
  query: sum by (cluster, namespace) (sum_over_time((DCGM_FI_DEV_GPU_UTIL{pod!=""} < bool 5)[all:1m])) / 60
- name: daily idle GPU-hours by team
  query: sum by (namespace) (sum_over_time((DCGM_FI_DEV_GPU_UTIL{pod!=""} < bool 5)[1d:1m])) / 60
  range: 8760h
  step: 24h
- name: daily idle GPU-hours by team, UTC+1
  query: sum by (namespace) (sum_over_time((DCGM_FI_DEV_GPU_UTIL{pod!=""} < bool 5)[1d:1m] offset 1h)) / 60
  range: 8760h
  step: 24h
