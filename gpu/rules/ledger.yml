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
      # The control total, by which bills tell a recomputation from a deletion.
      - record: varve:ledger_total_seconds
        expr: sum(varve:ledger_team_seconds)
      - record: varve:ledger_team_joules
        expr: sum without (rack, node, gpu, uuid, workload, user) (varve:ledger_gpu_joules)
      - record: varve:ledger_rack_seconds
        expr: sum by (cluster, model, state, ownership, rack) (varve:ledger_gpu_seconds)
      - record: varve:ledger_stranded_seconds
        expr: |
          sum by (cluster, model) (
            varve:ledger_gpu_seconds{state="free"} == scalar(varve:ledger_recorded_seconds)
            and on (cluster, node) varve:ledger_gpu_seconds{state=~"busy|idle|stalled|blocked"})
      - record: varve:ledger_unowned_seconds
        expr: sum by (cluster) (varve:ledger_node_unowned_seconds)
      # In the totals of a check, too much on one node cancels too little on another. That is right for a job that one
      # side sees a minute late, but not for a difference that lasts.
      - record: varve:ledger_unaccounted_seconds
        expr: |
          sum by (cluster, check) (
            min_over_time(varve:node_unaccounted_gpus{larger="scheduler"}[15m])
            and count_over_time(varve:node_unaccounted_gpus[15m]) * scalar(varve:ledger_recorded_seconds) >= 15 * 60
          ) * scalar(varve:ledger_recorded_seconds)
      # Tokens, and the time and energy of just those steps in which they were counted. A trainer that pauses keeps
      # reporting the throughput of its last step, which must not count.
      - record: varve:ledger_tokens
        expr: |
          varve:workload_tokens_per_second * scalar(varve:ledger_recorded_seconds)
          unless on (cluster, namespace, workload) varve:run_pause_seconds{late="true"}
          unless on (cluster, namespace, workload) (
            (varve:ledger_workload_seconds{state=~"stalled|blocked"} or varve:run_pause_seconds > 0)
            unless on (cluster, namespace, workload) varve:ledger_workload_seconds{state="busy"})
      - record: varve:ledger_token_seconds
        expr: |
          sum without (served_model) (varve:ledger_served_seconds)
          or on (cluster, namespace, workload) sum without (state, ownership) (
            varve:ledger_workload_seconds{state=~"busy|idle|stalled"}
            and on (cluster, namespace, workload) varve:workload_tokens_per_second)
      - record: varve:ledger_token_joules
        expr: |
          sum without (served_model) (varve:ledger_served_joules)
          or on (cluster, namespace, workload) sum without (rack, node, gpu, uuid, state, ownership) (
            varve:ledger_gpu_joules{state=~"busy|idle|stalled"}
            and on (cluster, namespace, workload) varve:workload_tokens_per_second)
      # For GPUWorkloadStalled. It must follow the sums that it reads.
      - record: varve:workload_ignores_stalls
        expr: |
          group by (cluster, namespace, workload) (
            varve:gpu_workload_share_ratio and on (namespace, pod) label_replace(label_replace(label_join(
              kube_pod_labels{label_varve_ignore_stalls="true"}, "target", "/", "namespace", "pod"),
              "namespace", "$1", "exported_namespace", "(.+)"), "pod", "$1", "exported_pod", "(.+)")
            or varve:ledger_workload_seconds and on (workload) varve_ignore_stalls != 0
            or varve:ledger_workload_seconds and on (team) label_replace(label_join(
              varve_ignore_stalls{workload="", team!=""} != 0, "target", "", "team"),
              "team", "$1", "exported_team", "(.+)"))
