# Megatron's metrics as OTLP translates them, and generic names for those of other training code.
source: training
labels:
  job: [slurm_job_id_raw, slurm_job_id, hpc_job, job_id]
  pod: [exported_pod, pod, k8s_pod_name, kubernetes_pod_name, pod_name]
  namespace: [exported_namespace, namespace, k8s_namespace_name, kubernetes_namespace, pod_namespace]
  host: [host_name]
  index: [gpu]
  replica: [rank]
# These pods pass on the metrics of others.
exporter_pods: .*(node-exporter|pushgateway|collector).*
fields:
  workload_step_seconds:
    - {metric: megatron_training_step_duration_ms_milliseconds, function: histogram_mean, factor: 0.001}
    - {metric: train_step_seconds, function: histogram_mean}
  # Each rank that reports the throughput reports that of the whole job.
  workload_tokens_per_second:
    - {metric: megatron_training_tokens_per_sec_per_second}
    - {metric: train_tokens_per_second}
  workload_loss:
    - {metric: megatron_training_loss, combine: mean}
    - {metric: train_loss, combine: mean}
  workload_gradient_norm: [{metric: megatron_training_grad_norm}, {metric: train_grad_norm}]
  workload_checkpoint_seconds: [{metric: train_checkpoint_duration_seconds, function: histogram_mean}]
  # The global step resumes from a checkpoint. The other counts begin at zero in each process.
  workload_global_step: [{metric: train_step_total}]
  workload_steps_total:
    - {metric: train_step_seconds, function: histogram_count}
    - {metric: megatron_training_step_duration_ms_milliseconds, function: histogram_count}
  workload_checkpoints_total: [{metric: train_checkpoint_duration_seconds, function: histogram_count}]
  workload_checkpoint_seconds_total: [{metric: train_checkpoint_duration_seconds, function: histogram_sum}]
