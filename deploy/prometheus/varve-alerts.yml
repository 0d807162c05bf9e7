# When to look after Varve itself. docs/operations.md and docs/guides/cluster.md say what each means.
groups:
  - name: varve
    rules:
      # Samples are refused or may be missing.
      - alert: VarveWritesFail
        expr: sum(rate(varve_distributor_request_duration_seconds_count{code=~"5.."}[5m])) > 0.05 * sum(rate(varve_distributor_request_duration_seconds_count[5m]))
        for: 5m
        labels: {severity: critical}
        annotations: {summary: 'Of all write requests {{ $value | printf "%.2g" }} a second are answered 5xx: senders keep their samples for a while only.'}
      - alert: VarveQueriesFail
        expr: sum(rate(varve_query_duration_seconds_count{code=~"5.."}[5m])) > 0.05 * sum(rate(varve_query_duration_seconds_count[5m]))
        for: 5m
        labels: {severity: warning}
        annotations: {summary: 'Queries are answered 5xx: ingesters or the bucket are away.'}
      - alert: VarveDiscardsSamples
        expr: sum by (reason) (rate(varve_discarded_samples_total[5m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: 'Samples are refused for good: {{ $labels.reason }}. The answers to their senders say which.'}
      - alert: VarveLosesCount
        expr: increase(varve_distributor_unaccounted_samples_total[1h]) > 0
        labels: {severity: warning}
        annotations: {summary: 'Samples were neither stored nor refused: a bug, please report it.'}

      # One process.
      - alert: VarveDiskFull
        expr: varve_ingester_disk_full == 1
        for: 1m
        labels: {severity: critical}
        annotations: {summary: '{{ $labels.instance }} takes no writes: its disk is full, or its folder is gone.'}
      - alert: VarveMemoryFull
        expr: varve_ingester_memory_full == 1
        for: 2m
        labels: {severity: critical}
        annotations: {summary: '{{ $labels.instance }} takes no new series: its memory is full.'}
      - alert: VarveTenantFailed
        expr: varve_ingester_tenants_failed > 0
        for: 5m
        labels: {severity: critical}
        annotations: {summary: '{{ $labels.instance }} cannot write or open {{ $value }} tenants: its log says why.'}
      - alert: VarveDiskLostSamples
        expr: increase(varve_ingester_wal_corruptions_total{kind!="torn tail"}[1h]) > 0 or increase(varve_ingester_block_corruptions_total[1h]) > 0
        labels: {severity: critical}
        annotations: {summary: 'The disk of {{ $labels.instance }} has lost acknowledged samples: copies may have them.'}
      - alert: VarveDayUnreadable
        expr: varve_bucket_store_blocks_unreadable > 0
        for: 15m
        labels: {severity: critical}
        annotations: {summary: 'Samples in the bucket cannot be read, and queries of their days fail: the log of {{ $labels.instance }} names the files.'}
      - alert: VarveBucketLosesBlocks
        expr: increase(varve_ingester_shipper_missing_blocks_total[1h]) > 0
        labels: {severity: critical}
        annotations: {summary: 'Objects have disappeared from the bucket: look for lifecycle rules, and who else deletes there.'}
      - alert: VarveBucketTakesNoBlocks
        expr: varve_ingester_blocks_pending_upload > 0
        for: 3h
        labels: {severity: warning}
        annotations: {summary: '{{ $labels.instance }} has had blocks for three hours that are not in the bucket.'}
      - alert: VarveCompactorIsStuck
        expr: time() - max(varve_compactor_last_success_timestamp_seconds > 0) > 6 * 3600
        for: 15m
        labels: {severity: warning}
        annotations: {summary: 'No compactor has got through for {{ $value | humanizeDuration }}: queries of long ranges get slower.'}

      # A cluster.
      - alert: VarveClockIsWrong
        expr: abs(varve_cluster_clock_behind_seconds) > 30
        for: 10m
        labels: {severity: warning}
        annotations: {summary: 'The clock of {{ $labels.instance }} is {{ $value | humanizeDuration }} off those of most members: beyond minutes it takes no writes.'}
      - alert: VarveIngesterVanished
        expr: max(varve_cluster_ingesters_unreachable) > 0
        for: 15m
        labels: {severity: critical}
        annotations: {summary: '{{ $value }} ingesters are gone and did not leave: if one more of the same slots goes, writes and queries fail.'}
      - alert: VarveIngesterWithLoss
        expr: max(varve_cluster_ingesters_with_data_loss) > 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: '{{ $value }} ingesters have lost samples with their disks: restart no others until what they have is in the bucket.'}
      - alert: VarveIngesterMissesWrites
        expr: sum by (ingester) (rate(varve_distributor_owner_failures_total[5m]) + rate(varve_distributor_owner_queue_full_total[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations: {summary: '{{ $labels.ingester }} does not take its copies.'}
