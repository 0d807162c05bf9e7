# The questions of the year workload: those of the history workload about a year, with a step and a range of one day, and
# idle GPU-hours. [all] is the whole time.
- name: Q1 utilisation by cluster
  query: sum by (cluster) (sum_over_time(DCGM_FI_DEV_GPU_UTIL[1d])) / sum by (cluster) (count_over_time(DCGM_FI_DEV_GPU_UTIL[1d]))
  range: 8760h
  step: 24h
- name: Q8 peak power by cluster
  query: sum by (cluster) (max_over_time(DCGM_FI_DEV_POWER_USAGE[1d]))
  range: 8760h
  step: 24h
- name: Q20 week over week
  query: >-
    sum by (cluster) (sum_over_time(DCGM_FI_DEV_GPU_UTIL[1d])) / sum by (cluster) (count_over_time(DCGM_FI_DEV_GPU_UTIL[1d]))
    - sum by (cluster) (sum_over_time(DCGM_FI_DEV_GPU_UTIL[1d] offset 7d)) / sum by (cluster) (count_over_time(DCGM_FI_DEV_GPU_UTIL[1d] offset 7d))
  range: 8760h
  step: 24h
- name: 95th percentile by cluster
  query: quantile by (cluster) (0.95, quantile_over_time(0.95, DCGM_FI_DEV_GPU_UTIL[1d]))
  range: 8760h
  step: 24h
- name: Q9 minutes throttled by heat
  query: increase(DCGM_FI_DEV_THERMAL_VIOLATION[all]) / 1e9 / 60
- name: Q9, added up by GPU
  query: sum by (UUID) (increase(DCGM_FI_DEV_THERMAL_VIOLATION[all])) / 1e9 / 60
- name: Q16 least free memory by team
  query: min by (namespace) (min_over_time(DCGM_FI_DEV_FB_FREE{pod!=""}[all]))
- name: Q22 energy by team
  query: sum by (namespace) (increase(DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION{namespace!=""}[all])) / 3.6e9
- name: Q40 exporters that answered
  query: avg by (cluster) (avg_over_time(up{job="dcgm-exporter"}[all]))
- name: Q4 idle GPU-hours by team
  query: sum by (cluster, namespace) (sum_over_time((DCGM_FI_DEV_GPU_UTIL{pod!=""} < bool 5)[all:1m])) / 60
- name: Q4, day by day
  query: sum by (namespace) (sum_over_time((DCGM_FI_DEV_GPU_UTIL{pod!=""} < bool 5)[1d:1m])) / 60
  range: 8760h
  step: 24h
- name: Q4, by days of Berlin
  query: sum by (namespace) (sum_over_time((DCGM_FI_DEV_GPU_UTIL{pod!=""} < bool 5)[1d:1m] offset 1h)) / 60
  range: 8760h
  step: 24h
