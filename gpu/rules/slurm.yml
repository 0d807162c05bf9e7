# job-info.sh, slurm_exporter, and Slurm's own metrics.
groups:
  - name: varve.gpu.slurm
    rules:
      - record: varve:scheduler_gpus
        labels: {scheduler: slurm, state: capacity}
        expr: max by (cluster) (slurm_gpus_total) or sum by (cluster) (max by (cluster, node) (slurm_node_gpus))
      - record: varve:scheduler_gpus
        labels: {scheduler: slurm, state: allocated}
        expr: |
          max by (cluster) (slurm_gpus_alloc or slurm_jobs_gpus_alloc)
          or sum by (cluster) (max by (cluster, job_id, node, exported_node) (slurm_job_gpus))
      # Slurm counts queued jobs, not GPUs. Each needs at least one, if it needs any.
      - record: varve:scheduler_queued_jobs
        labels: {scheduler: slurm}
        expr: |
          max by (cluster) (slurm_jobs_pending)
          or sum by (cluster) (max by (cluster, user, partition, reason) (slurm_queue_pending))
