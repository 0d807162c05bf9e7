# Large queries that several queriers can share. See tuned.yaml for the format.
- name: energy by cluster
  kind: panel
  query: sum by (cluster) (rate(DCGM_FI_DEV_TOTAL_ENERGY_CONSUMPTION[$__rate_interval]))
- name: memory ratio by team
  kind: panel
  query: avg by (namespace) (DCGM_FI_DEV_FB_USED / (DCGM_FI_DEV_FB_USED + DCGM_FI_DEV_FB_FREE))
- name: idle GPUs that hold memory
  kind: panel
  query: >-
    count(avg_over_time(DCGM_FI_DEV_GPU_UTIL[$__interval]) < 5
    and on (UUID) avg_over_time(DCGM_FI_DEV_FB_USED[$__interval]) > 1000)
- name: top ten by power
  kind: panel
  query: topk(10, max_over_time(DCGM_FI_DEV_POWER_USAGE[$__interval]))
- name: mean power by cluster, instant
  kind: stat
  query: sum by (cluster) (avg_over_time(DCGM_FI_DEV_POWER_USAGE[$__range]))
- name: top ten by peak power, instant
  kind: stat
  query: topk(10, max_over_time(DCGM_FI_DEV_POWER_USAGE[$__range]))
- name: hottest hour by team, instant
  kind: stat
  query: max by (namespace) (max_over_time(avg_over_time(DCGM_FI_DEV_GPU_TEMP[1h])[$__range:1h]))
