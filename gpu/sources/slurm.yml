# Varve's job-info.sh, and Slurm's exporters. Only the script says which job has which GPUs, and for which account.
source: slurm
scheduler: slurm
labels:
  job: [job_id]
  user: [user]
  resource: [gres_type, profile]
  profile: [profile]
  model: [gpu_type, profile, gres_type]
  index: [indexes]
  title: [name]
  queue: [partition]
  state: [exported_state, state]
fields:
  list_timestamp_seconds: [{metric: slurm_job_list_timestamp_seconds}]
  workload_info: [{metric: slurm_job_info}]
  workload_running: [{metric: slurm_job_info}]
  workload_submit_timestamp_seconds: [{metric: slurm_job_submit_timestamp_seconds}]
  workload_start_timestamp_seconds: [{metric: slurm_job_start_timestamp_seconds}]
  workload_end_timestamp_seconds: [{metric: slurm_job_end_timestamp_seconds}]
  workload_requested_gpus: [{metric: slurm_job_gpus}, {metric: 'slurm_job_gpu_shares{profile!=""}'}]
  workload_needs_gpu: [{metric: 'slurm_job_gpu_shares{profile=""}'}, {metric: 'slurm_job_info{gpus!~"|0"}'}]
  node_info: [{metric: 'slurm_node_status{status!=""}'}]
  node_capacity_gpus: [{metric: slurm_node_gpus}, {metric: 'slurm_node_gres_total{gres_type=~"gpu(:.*)?"}'}]
  # slurm_exporter has the states of sinfo; some versions only as a label of other metrics. The suffix * means not
  # responding, $ maintenance, and ~ % # ^ that the node is powered down, or on its way down or up.
  node_ready:
    - metric: slurm_node_status{status!~"(?i)|(down|unknown|no_respond|power).*|.*[*~%#^]"}
    - metric: slurm_node_cpu_total{status!~"(?i)|(down|unknown|no_respond|power).*|.*[*~%#^]"}
    - metric: slurm_node_status{status=~"(?i)(down|no_respond).*|.*[*]"}
      if: == bool 0
    - metric: slurm_node_cpu_total{status=~"(?i)(down|no_respond).*|.*[*]"}
      if: == bool 0
  node_closed:
    - metric: slurm_node_status{status=~"(?i)(.*[+])?(drain|drng|fail|maint|inval|power|reboot).*|.*[$~%#^]"}
      reason: $status
    - metric: slurm_node_cpu_total{status=~"(?i)(.*[+])?(drain|drng|fail|maint|inval|power|reboot).*|.*[$~%#^]"}
      reason: $status
    - metric: slurm_node_drain_reason_info{reason!~"(?i)|none|not responding|reboot requested"}
      reason: $reason
  node_empty:
    - metric: slurm_node_status{status=~"(?i)(idle|drained|planned).*", status!~"(?i).*comp.*"}
    - metric: slurm_node_cpu_total{status=~"(?i)(idle|drained|planned).*", status!~"(?i).*comp.*"}
  # Every drain reason is a fault, unless it is also listed as maintenance.
  node_fault:
    - metric: slurm_node_drain_reason_info{reason!~"(?i)|none|unknown|.?null.?"}
      reason: $reason
  node_maintenance:
    # The fixed texts of Slurm's power saving, and of Slinky's operator when it replaces a node's pod.
    - metric: slurm_node_drain_reason_info{reason=~"POWER_DOWN.*|slurm-operator:.Pod.*(terminat|cordon|scale).*"}
      reason: $reason
    - metric: slurm_node_drain_reason_info{reason=~"(?i)maint.*"}
      reason: $reason
    # (\b|[_0-9]) finds the start of a word. [^a-z] would take milliseconds to compile, in each evaluation.
    - metric: >-
        slurm_node_drain_reason_info{
          reason=~"(?i)reboot.*|.*(maint|upgrad|updat|patching|reimag|reinstall|planned|scheduled|reserv|decommis).*",
          reason!~"(?i).*(\\b|[_0-9])(nhc|error|fail|fault|un(expected|planned|scheduled)|time.{0,2}out|xid|ecc).*",
          reason!~"(?i).*(\\b|[_0-9])(bad|broken|dead|defect|fell|lost|missing|crash|hung|stuck|replac|repair|rma).*"}
      reason: $reason
    - metric: slurm_node_status{status=~"(?i)(.*[+])?(maint|power|reboot).*|.*[$~%#^]"}
      reason: $status
    - metric: slurm_node_cpu_total{status=~"(?i)(.*[+])?(maint|power|reboot).*|.*[$~%#^]"}
      reason: $status
  scheduler_capacity_gpus: [{metric: slurm_gpus_total}, {metric: slurm_node_gpus, per: [node]}]
  scheduler_allocated_gpus:
    - {metric: slurm_gpus_alloc}
    - {metric: slurm_jobs_gpus_alloc}
    - {metric: slurm_job_gpus, per: [job_id, node]}
  # Slurm counts queued jobs, not GPUs. Each needs at least one, if it needs any.
  scheduler_queued_jobs: [{metric: slurm_jobs_pending}, {metric: slurm_queue_pending, per: [user, partition, reason]}]
