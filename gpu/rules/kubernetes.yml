# Each scheduler has a group, so that a tenant can replace its totals alone.
groups:
  - name: varve.gpu.kubernetes
    rules:
      - record: varve:scheduler_gpus
        expr: varve:gpu_model_scheduler_gpus{scheduler="kubernetes"}
