# Slurm's exporters do not map jobs to accounts. A site can export slurm_job_info{job_id, account, user} to do so.
source: slurm
labels:
  job: [job_id]
  user: [user]
fields:
  workload_info: [{metric: slurm_job_info}]
