# The queries for run --histograms, where every metric is a histogram. See tuned.yaml for the format.
- name: observations
  kind: rule
  query: histogram_count(sum(DCGM_FI_DEV_GPU_UTIL))
- name: p99 by cluster
  kind: rule
  query: histogram_quantile(0.99, sum by (cluster) (rate(DCGM_FI_DEV_GPU_UTIL[5m])))
- name: mean, full range
  kind: rule
  query: histogram_avg(sum(increase(DCGM_FI_DEV_GPU_UTIL[$__range])))
