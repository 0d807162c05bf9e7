# Sums of the ledger, which keep reports over years cheap.
groups:
  - name: varve.gpu.ledger
    rules:
      - record: varve:ledger_workload_seconds
        expr: sum without (rack, node, gpu, uuid) (varve:ledger_gpu_seconds{workload!=""})
      - record: varve:ledger_team_seconds
        expr: |
          sum without (rack, node, gpu, uuid, workload, user) (
            varve:ledger_workload_seconds or varve:ledger_gpu_seconds{workload=""})
      - record: varve:ledger_team_joules
        expr: sum without (rack, node, gpu, uuid, workload, user) (varve:ledger_gpu_joules)
      - record: varve:ledger_rack_seconds
        expr: sum by (cluster, model, state, ownership, rack) (varve:ledger_gpu_seconds)
      - record: varve:ledger_stranded_seconds
        expr: |
          sum by (cluster, model) (
            varve:ledger_gpu_seconds{state="free"} == scalar(varve:ledger_recorded_seconds)
            and on (cluster, node) varve:ledger_gpu_seconds{state=~"busy|idle|stalled|blocked"})
