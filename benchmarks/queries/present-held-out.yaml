# Queries of the present command that are only measured, and never profiled. See tuned.yaml for the format.
- name: hot GPUs by cluster now
  kind: rule
  query: count by (cluster) (DCGM_FI_DEV_GPU_TEMP > 40)
- name: least used racks now
  kind: rule
  query: bottomk(10, avg by (rack) (avg_over_time(DCGM_FI_DEV_GPU_UTIL[15m])))
- name: temperature of busy GPUs now
  kind: rule
  query: avg(DCGM_FI_DEV_GPU_TEMP and on (UUID) (DCGM_FI_DEV_GPU_UTIL > 50))
- name: busy GPUs of some teams
  kind: panel
  query: count by (namespace) (DCGM_FI_DEV_GPU_UTIL{namespace=~"$namespace"} > 5)
- name: energy of a cluster
  kind: panel
  query: sum(increase(DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION{cluster="$cluster"}[$__rate_interval]))
- name: temperature by position
  kind: panel
  query: stddev by (gpu) (DCGM_FI_DEV_GPU_TEMP)
