# Queries for the Thanos comparison. [all] expands to the full four weeks.
- name: utilization by cluster
  query: >-
    sum by (cluster) (sum_over_time(DCGM_FI_DEV_GPU_UTIL[1d]))
    / sum by (cluster) (count_over_time(DCGM_FI_DEV_GPU_UTIL[1d]))
  range: 672h
  step: 24h
- name: utilization by cluster, with avg_over_time
  query: avg by (cluster) (avg_over_time(DCGM_FI_DEV_GPU_UTIL[1d]))
  range: 672h
  step: 24h
- name: peak power by cluster
  query: sum by (cluster) (max_over_time(DCGM_FI_DEV_POWER_USAGE[1d]))
  range: 672h
  step: 24h
- name: week over week
  query: >-
    sum by (cluster) (sum_over_time(DCGM_FI_DEV_GPU_UTIL[1d]))
    / sum by (cluster) (count_over_time(DCGM_FI_DEV_GPU_UTIL[1d]))
    - sum by (cluster) (sum_over_time(DCGM_FI_DEV_GPU_UTIL[1d] offset 7d))
    / sum by (cluster) (count_over_time(DCGM_FI_DEV_GPU_UTIL[1d] offset 7d))
  range: 672h
  step: 24h
- name: 95th percentile by cluster
  query: quantile by (cluster) (0.95, quantile_over_time(0.95, DCGM_FI_DEV_GPU_UTIL[1d]))
  range: 672h
  step: 24h
- name: peak power by series
  query: max_over_time(DCGM_FI_DEV_POWER_USAGE[1d])
  range: 672h
  step: 24h
- name: samples by cluster
  query: sum by (cluster) (count_over_time(DCGM_FI_DEV_GPU_UTIL[1d]))
  range: 672h
  step: 24h
- name: plain selector, hourly
  query: DCGM_FI_DEV_GPU_UTIL
  range: 672h
  step: 1h
- name: power from energy, hourly
  query: sum by (cluster) (rate(DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION[1h30s])) / 1e3
  range: 672h
  step: 1h
- name: power throttling by series
  query: increase(DCGM_FI_DEV_POWER_VIOLATION[all]) / 1e9 / 60
- name: minimum free memory by team
  query: min by (namespace) (min_over_time(DCGM_FI_DEV_FB_FREE{pod!=""}[all]))
- name: energy by team
  query: sum by (namespace) (increase(DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION{namespace!=""}[all])) / 3.6e9
- name: idle GPU-hours by team
  query: sum by (cluster, namespace) (sum_over_time((DCGM_FI_DEV_GPU_UTIL{pod!=""} < bool 5)[all:1m])) / 60
