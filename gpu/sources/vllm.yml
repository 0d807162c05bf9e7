# vLLM. Some collectors replace the colon in its names.
source: vllm
prefixes: ["vllm:", vllm_]
labels:
  job: [slurm_job_id, hpc_job, job_id]
  pod: [exported_pod, pod, k8s_pod_name, kubernetes_pod_name, pod_name]
  namespace: [exported_namespace, namespace, k8s_namespace_name, kubernetes_namespace, pod_namespace]
  host: [host_name]
  index: [gpu]
  replica: [engine, model_name]
  engine: [engine]
  served_model: [model_name]
# These pods pass on the metrics of others.
exporter_pods: .*(node-exporter|pushgateway|collector).*
fields:
  workload_tokens_per_second: [{metric: generation_tokens_total, function: rate, combine: sum}]
  workload_prompt_tokens_per_second: [{metric: prompt_tokens_total, function: rate, combine: sum}]
  workload_generated_tokens_total: [{metric: generation_tokens_total}]
  workload_prompt_tokens_total: [{metric: prompt_tokens_total}]
  workload_requests_total: [{metric: e2e_request_latency_seconds, function: histogram_count}]
  workload_first_token_seconds: [{metric: time_to_first_token_seconds, function: histogram_mean}]
  workload_request_seconds: [{metric: e2e_request_latency_seconds, function: histogram_mean}]
  workload_first_token_p95_seconds: [{metric: time_to_first_token_seconds, function: histogram_p95}]
  workload_first_token_p99_seconds: [{metric: time_to_first_token_seconds, function: histogram_p99}]
  workload_request_p95_seconds: [{metric: e2e_request_latency_seconds, function: histogram_p95}]
  workload_request_p99_seconds: [{metric: e2e_request_latency_seconds, function: histogram_p99}]
  workload_running_requests: [{metric: num_requests_running, combine: sum}]
  workload_waiting_requests: [{metric: num_requests_waiting, combine: sum}]
  # Despite their names, these are ratios. The second is that of older releases.
  workload_kv_cache_ratio: [{metric: kv_cache_usage_perc}, {metric: gpu_cache_usage_perc}]
