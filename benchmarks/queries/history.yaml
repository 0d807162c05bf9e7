# Queries for the 90d ranges, whose data set has one metric. See tuned.yaml for the format.
- name: average utilization
  kind: panel
  query: avg(DCGM_FI_DEV_GPU_UTIL)
- name: busy GPUs
  kind: panel
  query: count(DCGM_FI_DEV_GPU_UTIL > 50)
- name: utilization by team
  kind: panel
  query: avg by (namespace) (DCGM_FI_DEV_GPU_UTIL)
- name: 95th percentile
  kind: panel
  query: quantile(0.95, DCGM_FI_DEV_GPU_UTIL)
- name: ratio
  kind: panel
  query: avg(DCGM_FI_DEV_GPU_UTIL / (DCGM_FI_DEV_GPU_UTIL + 1))
- name: distinct GPUs
  kind: panel
  query: count(count by (UUID) (DCGM_FI_DEV_GPU_UTIL))
- name: join by pod
  kind: panel
  query: count(DCGM_FI_DEV_GPU_UTIL > 10 and on (pod, gpu) DCGM_FI_DEV_GPU_UTIL < 90)
- name: one team
  kind: panel
  query: avg(DCGM_FI_DEV_GPU_UTIL{namespace="speech"})
- name: mean utilization by team
  kind: panel
  query: avg by (namespace) (avg_over_time(DCGM_FI_DEV_GPU_UTIL[$__interval]))
- name: mean utilization
  kind: panel
  query: avg(avg_over_time(DCGM_FI_DEV_GPU_UTIL[$__interval]))
- name: rate over ten minutes
  kind: panel
  query: sum(rate(DCGM_FI_DEV_GPU_UTIL[10m]))
- name: current utilization
  kind: stat
  query: avg(DCGM_FI_DEV_GPU_UTIL)
- name: whole range, mean by team
  kind: stat
  query: avg by (namespace) (avg_over_time(DCGM_FI_DEV_GPU_UTIL[$__range]))
- name: whole range, top ten by peak
  kind: stat
  query: topk(10, max_over_time(DCGM_FI_DEV_GPU_UTIL[$__range]))
- name: one node
  kind: panel
  query: DCGM_FI_DEV_GPU_UTIL{node="$node"}
- name: one GPU by UUID
  kind: panel
  query: avg(DCGM_FI_DEV_GPU_UTIL{UUID="GPU-7110541c-e6d7-4c1d-9a3e-000000000000"})
- name: nodes
  kind: labels
  label: node
  query: DCGM_FI_DEV_GPU_UTIL
- name: teams in a cluster
  kind: labels
  label: namespace
  query: DCGM_FI_DEV_GPU_UTIL{cluster="$cluster"}
- name: pods of a node
  kind: labels
  label: pod
  query: DCGM_FI_DEV_GPU_UTIL{node="$node"}
- name: series of a node
  kind: series
  query: DCGM_FI_DEV_GPU_UTIL{node="$node"}
