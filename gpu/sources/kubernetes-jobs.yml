# kube-state-metrics' Jobs, and custom resources such as PyTorchJobs. Their series name the workload where others name a
# pod.
source: kubernetes-jobs
scheduler: kubernetes
labels:
  pod: [job_name]
  namespace: [exported_namespace, namespace]
fields:
  workload_create_timestamp_seconds: [{metric: kube_job_created}, {metric: kube_customresource_job_created}]
