# Queries for the history benchmark. [all] expands to the full data range, and {{offset}} to four weeks or half the
# range, whichever is shorter.
#
# tolerance is the relative difference allowed between targets. It is needed for increase(), where VictoriaMetrics
# uses the sample before the range and does not extrapolate.
- name: utilization by cluster, 30 days
  query: >-
    sum by (cluster) (sum_over_time(DCGM_FI_DEV_GPU_UTIL[30m]))
    / sum by (cluster) (count_over_time(DCGM_FI_DEV_GPU_UTIL[30m]))
  range: 720h
  step: 30m
- name: utilization by cluster, 90 days
  query: >-
    sum by (cluster) (sum_over_time(DCGM_FI_DEV_GPU_UTIL[2h]))
    / sum by (cluster) (count_over_time(DCGM_FI_DEV_GPU_UTIL[2h]))
  range: 2160h
  step: 2h
- name: peak power by cluster, 30 days
  query: sum by (cluster) (max_over_time(DCGM_FI_DEV_POWER_USAGE[30m]))
  range: 720h
  step: 30m
- name: peak power by cluster, 90 days
  query: sum by (cluster) (max_over_time(DCGM_FI_DEV_POWER_USAGE[2h]))
  range: 2160h
  step: 2h
- name: week over week, 30 days
  query: >-
    sum by (cluster) (sum_over_time(DCGM_FI_DEV_GPU_UTIL[30m]))
    / sum by (cluster) (count_over_time(DCGM_FI_DEV_GPU_UTIL[30m]))
    - sum by (cluster) (sum_over_time(DCGM_FI_DEV_GPU_UTIL[30m] offset 7d))
    / sum by (cluster) (count_over_time(DCGM_FI_DEV_GPU_UTIL[30m] offset 7d))
  range: 720h
  step: 30m
- name: week over week, 90 days
  query: >-
    sum by (cluster) (sum_over_time(DCGM_FI_DEV_GPU_UTIL[2h]))
    / sum by (cluster) (count_over_time(DCGM_FI_DEV_GPU_UTIL[2h]))
    - sum by (cluster) (sum_over_time(DCGM_FI_DEV_GPU_UTIL[2h] offset 7d))
    / sum by (cluster) (count_over_time(DCGM_FI_DEV_GPU_UTIL[2h] offset 7d))
  range: 2160h
  step: 2h
- name: 95th percentile, 30 days
  query: quantile by (cluster) (0.95, quantile_over_time(0.95, DCGM_FI_DEV_GPU_UTIL[30m]))
  range: 720h
  step: 30m
- name: 95th percentile, 90 days
  query: quantile by (cluster) (0.95, quantile_over_time(0.95, DCGM_FI_DEV_GPU_UTIL[2h]))
  range: 2160h
  step: 2h
- name: thermal throttling by series, full range
  query: increase(DCGM_FI_DEV_THERMAL_VIOLATION[all]) / 1e9 / 60
  tolerance: 0.05
- name: minimum free memory by team, full range
  query: min by (namespace) (min_over_time(DCGM_FI_DEV_FB_FREE{pod!=""}[all]))
- name: energy by team, full range
  query: sum by (namespace) (increase(DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION{namespace!=""}[all])) / 3.6e9
  tolerance: 0.05
- name: exporter availability, full range
  query: avg by (cluster) (avg_over_time(up{job="dcgm-exporter"}[all]))
- name: one metric, 24 hours
  excludeFromTotal: true
  query: DCGM_FI_DEV_GPU_TEMP
  range: 24h
  step: 2m
- name: one metric, 2 hours, 4 weeks ago
  excludeFromTotal: true
  query: DCGM_FI_DEV_GPU_TEMP offset {{offset}}
  range: 2h
  step: 1m
- name: one node, all metrics, 30 days
  excludeFromTotal: true
  query: '{node="{{node}}"}'
  range: 720h
  step: 1h
- name: label values, 90 days
  excludeFromTotal: true
  label: node
  match: DCGM_FI_DEV_GPU_TEMP
