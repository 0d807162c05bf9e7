groups:
  - name: varve.gpu.slurm
    rules:
      - record: varve:scheduler_gpus
        expr: varve:gpu_model_scheduler_gpus{scheduler="slurm"}
      - record: varve:scheduler_queued_jobs
        expr: varve:gpu_model_scheduler_queued_jobs{scheduler="slurm"}
