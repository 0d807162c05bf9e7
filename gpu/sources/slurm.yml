# Slurm's exporters do not map jobs to accounts. A site can export slurm_job_info{job_id, account, user} to do so.
source: slurm
labels:
  job: [job_id]
  user: [user]
fields:
  workload_info: [{metric: slurm_job_info}]
  workload_running: [{metric: slurm_job_info}]
  # slurm_exporter has the states of sinfo. The suffix * means not responding, $ maintenance, and ~ % # ^ that the node
  # is powered down, or on its way down or up.
  node_ready:
    - {metric: 'slurm_node_status{status!~"(?i)(down|unknown|no_respond|power).*|.*[*~%#^]"}'}
    - {metric: 'slurm_node_status{status=~"(?i)(down|no_respond).*|.*[*]"}', if: == bool 0}
  node_closed:
    - metric: 'slurm_node_status{status=~"(?i)(.*[+])?(drain|drng|fail|maint|inval|power|reboot).*|.*[$~%#^]"}'
  node_empty: [{metric: 'slurm_node_status{status=~"(?i)(idle|drained|planned).*", status!~"(?i).*comp.*"}'}]
