# job-info.sh, slurm_exporter, and Slurm's own metrics. kubernetes.yml explains the labels exported_node and target.
groups:
  - name: varve.gpu.slurm
    rules:
      - record: varve:scheduler_gpus
        labels: {scheduler: slurm, state: capacity}
        expr: |
          max by (cluster) (slurm_gpus_total)
          or sum by (cluster) (max by (cluster, node) (label_replace(label_join(
            slurm_node_gpus, "target", "", "node"), "node", "$1", "exported_node", "(.+)")))
      - record: varve:scheduler_gpus
        labels: {scheduler: slurm, state: allocated}
        expr: |
          max by (cluster) (slurm_gpus_alloc or slurm_jobs_gpus_alloc)
          or sum by (cluster) (max by (cluster, job_id, node) (label_replace(label_join(
            slurm_job_gpus, "target", "", "node"), "node", "$1", "exported_node", "(.+)")))
      # Slurm counts queued jobs, not GPUs. Each needs at least one, if it needs any.
      - record: varve:scheduler_queued_jobs
        labels: {scheduler: slurm}
        expr: |
          max by (cluster) (slurm_jobs_pending)
          or sum by (cluster) (
            max by (cluster, user, exported_user, partition, exported_partition, reason) (slurm_queue_pending))
