# Alerts for Varve itself. Each has an entry in docs/guides/runbook.md, and a test in
# deploy/testdata/alerts_test.yml. Evaluate them outside Varve, or they fail together with it.
#
# increase() misses what a counter has counted before its first scrape, so alerts on single events also look for
# counters that are new.
groups:
  - name: varve
    rules:
      # Missing processes, for which no other alert can fire.
      - alert: VarveDown
        expr: up{job="varve"} == 0 or (up == 0 and on (job, instance) last_over_time(varve_build_info[1d]))
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: A Varve process is down.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varvedown
          description: >-
            {{ $labels.instance }} cannot be scraped.
      - alert: VarveAbsent
        expr: |
          group by (job, namespace) (last_over_time(varve_build_info[1d])) unless on (job, namespace) varve_build_info
          or on () absent(varve_build_info)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: No Varve process is reporting.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varveabsent
          description: >-
            Varve has stopped, or Prometheus no longer scrapes it.
      - alert: VarveRoleAbsent
        expr: |
          group by (job, namespace, role) (last_over_time(varve_role{role!="compactor"}[1d]))
          unless on (job, namespace, role) varve_role
          and on (job, namespace) varve_build_info
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: All processes of a role are gone.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varveroleabsent
          description: >-
            The cluster no longer has any {{ $labels.role }}.
      - alert: VarveRestarting
        expr: changes(process_start_time_seconds[1h]) > 3 and on (job, instance) last_over_time(varve_build_info[1h])
        labels: {severity: warning}
        annotations:
          summary: A Varve process keeps restarting.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varverestarting
          description: >-
            {{ $labels.instance }} has restarted {{ $value }} times in the last hour.

      # Failed requests and discarded samples.
      - alert: VarveWriteErrors
        expr: |
          sum by (instance) (rate(varve_distributor_request_duration_seconds_count{code=~"5.."}[5m]))
          > 0.05 * sum by (instance) (rate(varve_distributor_request_duration_seconds_count[5m]))
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: More than 5% of write requests fail.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varvewriteerrors
          description: >-
            {{ $value | printf "%.2g" }} write requests per second fail with a 5xx status on {{ $labels.instance }}.
            Senders buffer samples for a limited time only.
      - alert: VarveQueryErrors
        expr: |
          sum by (instance) (rate(varve_query_duration_seconds_count{code=~"5.."}[5m]))
          > 0.05 * sum by (instance) (rate(varve_query_duration_seconds_count[5m]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: More than 5% of queries fail.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varvequeryerrors
          description: >-
            Queries fail with a 5xx status on {{ $labels.instance }}. Ingesters or the bucket may be unavailable.
      - alert: VarveSamplesDiscarded
        expr: sum by (reason) (rate(varve_discarded_samples_total{reason!="too_old"}[5m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Samples are being discarded.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varvesamplesdiscarded
          description: >-
            Samples are permanently rejected with reason {{ $labels.reason }}. The error responses to the senders name
            the affected series.
      - alert: VarveSamplesTooOld
        expr: |
          sum(
            varve_discarded_samples_total{reason="too_old"} > 0
              unless last_over_time(varve_discarded_samples_total{reason="too_old"}[15m] offset 1h)
            or increase(varve_discarded_samples_total{reason="too_old"}[1h]) > 0
          )
        labels: {severity: warning}
        annotations:
          summary: Samples were rejected as too old, which leaves a hole in the data.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varvesamplestooold
          description: >-
            {{ $value | humanize }} samples were rejected in the last hour. The status page shows their time range.
      - alert: VarveSamplesUnaccounted
        expr: |
          varve_distributor_unaccounted_samples_total > 0
            unless last_over_time(varve_distributor_unaccounted_samples_total[15m] offset 1h)
          or increase(varve_distributor_unaccounted_samples_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: Samples were neither stored nor rejected.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varvesamplesunaccounted
          description: >-
            This is a bug in Varve. Please report it.

      # Configuration.
      - alert: VarveConfigReloadFailed
        expr: varve_config_last_reload_successful == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A configuration file cannot be reloaded.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varveconfigreloadfailed
          description: >-
            {{ $labels.instance }} still uses the previous {{ $labels.file }} file, and would fail to start. Its log
            gives the line and the reason.

      # Storage and resources.
      - alert: VarveIngesterDiskFull
        expr: varve_ingester_disk_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: An ingester is out of disk space.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varveingesterdiskfull
          description: >-
            {{ $labels.instance }} rejects writes because its disk is full or its data directory is missing.
      - alert: VarveIngesterMemoryFull
        expr: varve_ingester_memory_full == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: An ingester has reached its memory limit.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varveingestermemoryfull
          description: >-
            {{ $labels.instance }} rejects new series until memory is freed.
      # New series also miss, after a restart or when pods are replaced, but a cache with room admits them. Ended series
      # leave the cache every 15 minutes, so a cache that is too small is not full all the time.
      - alert: VarveDistributorCacheFull
        expr: |
          sum without (result) (rate(varve_distributor_label_cache_lookups_total{result="miss"}[10m]))
            / sum without (result) (rate(varve_distributor_label_cache_lookups_total[10m])) > 0.1
          and ignoring (cache)
          max_over_time(varve_cache_bytes{cache="labels"}[15m]) > 0.95 * varve_cache_limit_bytes
        for: 45m
        labels: {severity: warning}
        annotations:
          summary: A distributor's label cache is too small for its series.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varvedistributorcachefull
          description: >-
            {{ $value | humanizePercentage }} of the series that {{ $labels.instance }} receives miss its label cache.
            Their samples take four times the usual CPU.
      - alert: VarveIngesterTenantFailed
        expr: varve_ingester_tenants_failed > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: An ingester cannot open or write to a tenant's head.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varveingestertenantfailed
          description: >-
            The heads of {{ $value }} tenants have failed on {{ $labels.instance }}. See its log for the cause.
      - alert: VarveIngesterHeadStuck
        expr: increase(varve_ingester_head_failures_total[10m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: An ingester cannot move samples out of its head.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varveingesterheadstuck
          description: >-
            Each {{ $labels.operation }} of a tenant fails on {{ $labels.instance }}. See its log for the cause.
      - alert: VarveIngesterCorruption
        expr: |
          varve_ingester_wal_corruptions_total{kind!="torn tail"} > 0
            unless last_over_time(varve_ingester_wal_corruptions_total{kind!="torn tail"}[15m] offset 1h)
          or increase(varve_ingester_wal_corruptions_total{kind!="torn tail"}[1h]) > 0
          or varve_ingester_wal_corruptions_total{kind!="torn tail"} > 0
            and on (job, instance) changes(process_start_time_seconds[1h]) > 0
          or varve_ingester_block_corruptions_total > 0
            unless last_over_time(varve_ingester_block_corruptions_total[15m] offset 1h)
          or increase(varve_ingester_block_corruptions_total[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: An ingester found damaged files on its disk.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varveingestercorruption
          description: >-
            {{ $labels.instance }} has lost acknowledged samples. Other replicas may still have them.
      - alert: VarveCommitsStopped
        expr: varve_bucket_commits_stopped == 1
        labels: {severity: critical}
        annotations:
          summary: The object store lacks atomic conditional writes.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varvecommitsstopped
          description: >-
            {{ $labels.instance }} commits no uploads, compactions or deletions. Ingesters accept writes until their
            disks are full.
      - alert: VarveCatalogDamaged
        expr: increase(varve_catalog_damaged_reads_total[15m]) > 0 # Compactors read each catalog every five minutes.
        labels: {severity: critical}
        annotations:
          summary: A tenant's catalog is missing, corrupt or rolled back.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varvecatalogdamaged
          description: >-
            Its queries, uploads and compaction fail. The log of {{ $labels.instance }} names the tenant and the damage.
      - alert: VarveBlocksUnreadable
        expr: varve_bucket_store_blocks_unreadable > 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: Blocks in the bucket cannot be read.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varveblocksunreadable
          description: >-
            Queries that overlap these blocks fail. The log of {{ $labels.instance }} names the affected files.
      - alert: VarveUploadedBlocksMissing
        expr: |
          varve_ingester_shipper_missing_blocks_total > 0
            unless last_over_time(varve_ingester_shipper_missing_blocks_total[15m] offset 1h)
          or increase(varve_ingester_shipper_missing_blocks_total[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: Uploaded blocks have disappeared from the bucket.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varveuploadedblocksmissing
          description: >-
            Check for lifecycle rules and other clients that delete objects from the bucket.
      - alert: VarveBucketStalling
        expr: sum by (instance) (rate(varve_bucket_operation_failures_total{reason="stalled"}[15m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Requests to the bucket keep hanging.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varvebucketstalling
          description: >-
            The log of {{ $labels.instance }} names the operations and objects.
      - alert: VarveIngesterNotShippingBlocks
        expr: last_over_time(varve_ingester_blocks_pending_upload[15m]) > 0 # A failed scrape must not restart the wait.
        for: 3h
        labels: {severity: warning}
        annotations:
          summary: An ingester is not uploading its blocks.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varveingesternotshippingblocks
          description: >-
            {{ $labels.instance }} has had blocks pending upload for 3 hours.
      # A restore or a change of replica labels makes old days due at once, so the compactor gets time to catch up.
      - alert: VarveCompactionOverdue
        expr: varve_compactor_overdue_days > 0
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: Some days have not been compacted.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varvecompactionoverdue
          description: >-
            {{ $value }} days are still not compacted after three days. The log of {{ $labels.instance }} names the
            tenants.
      - alert: VarveErasureOverdue
        expr: varve_compactor_overdue_erasures > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A deletion has not completed.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varveerasureoverdue
          description: >-
            {{ $value }} deletions have not completed three days after their undo window ended, or were made while a
            clock was ahead and reject current samples. The log of {{ $labels.instance }} names the tenants.
      # The timestamp is zero after each start, which counts once the compactor has existed for six hours.
      - alert: VarveCompactorStalled
        expr: |
          time() - max_over_time(varve_compactor_last_success_timestamp_seconds[6h]) > 6 * 3600
          and varve_compactor_last_success_timestamp_seconds
          and on (job, instance) (
            varve_compactor_last_success_timestamp_seconds > 0
            or last_over_time(varve_compactor_last_success_timestamp_seconds[1h] offset 6h)
            or time() - process_start_time_seconds > 6 * 3600
          )
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Compaction is not making progress.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varvecompactorstalled
          description: >-
            {{ $labels.instance }} has not completed a pass for six hours. Long-range queries will slow down.
      - alert: VarveBackupOverdue
        expr: time() - max by (job, namespace) (varve_backup_due_timestamp_seconds > 0) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A backup is overdue.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varvebackupoverdue
          description: >-
            varve bucket backup should have succeeded {{ $value | humanizeDuration }} ago.

      # Cluster health.
      - alert: VarveClockSkew
        expr: abs(varve_cluster_clock_behind_seconds) > 30
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A member's clock is out of sync.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varveclockskew
          description: >-
            The clock of {{ $labels.instance }} differs from the cluster median by {{ $value | humanizeDuration }}. A
            member whose clock is off by several minutes rejects writes.
      - alert: VarveIngesterUnreachable
        expr: max(varve_cluster_ingesters_unreachable) > 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: Ingesters are unreachable.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varveingesterunreachable
          description: >-
            {{ $value }} ingesters stopped responding without leaving the cluster. If another ingester with the same
            series fails, writes and queries will fail.
      - alert: VarveZoneUnreachable
        expr: max(varve_cluster_zones_unreachable) > 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: All ingesters of a zone are unreachable.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varvezoneunreachable
          description: >-
            New samples have fewer replicas than usual until the zone returns or its ingesters are forgotten. The other
            zones do not take over.
      - alert: VarveIngesterDataLoss
        expr: max(varve_cluster_ingesters_with_data_loss) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Ingesters have lost data.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varveingesterdataloss
          description: >-
            {{ $value }} ingesters have lost acknowledged samples. The other ingesters are uploading their copies to
            the bucket. Do not restart them until this alert resolves.
      - alert: VarveReplicationFailing
        expr: |
          sum by (ingester) (rate(varve_distributor_ingester_append_failures_total[5m])) > 0
          or sum by (ingester) (rate(varve_distributor_ingester_queue_full_total[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Writes to an ingester are failing.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varvereplicationfailing
          description: >-
            Distributors cannot replicate writes to {{ $labels.ingester }}.
      - alert: VarveSamplesLost
        expr: |
          max by (job, namespace) (varve_lost_ranges) > 0
          unless max by (job, namespace) (varve_lost_ranges)
            <= max by (job, namespace) (last_over_time(varve_lost_ranges[15m] offset 1h))
        labels: {severity: critical}
        annotations:
          summary: Acknowledged samples may be permanently lost.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varvesampleslost
          description: >-
            The disks that held them were lost before they were uploaded. Queries over their time range carry a warning.

      # Rules.
      - alert: VarveRulerNotEvaluating
        expr: |
          sum by (instance) (varve_ruler_groups) > 0
          unless sum by (instance) (rate(varve_ruler_evaluations_total[15m])) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: A ruler does not evaluate its groups.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varverulernotevaluating
          description: >-
            {{ $labels.instance }} owns {{ $value }} rule groups, but has not evaluated any for 15 minutes.
      - alert: VarveRulesFailing
        expr: sum by (tenant) (rate(varve_ruler_rule_failures_total[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Rules are failing.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varverulesfailing
          description: >-
            Rules of tenant {{ $labels.tenant }} fail, so their alerts can neither fire nor resolve.
      - alert: VarveRuleGroupQuarantined
        expr: sum by (tenant) (varve_ruler_quarantined_groups) > 0
        labels: {severity: critical}
        annotations:
          summary: A rule group has crashed a ruler and is quarantined.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varverulegroupquarantined
          description: >-
            {{ $value }} rule groups of tenant {{ $labels.tenant }} are not evaluated, so their alerts can neither fire
            nor resolve.
      - alert: VarveRulerMissedEvaluations
        expr: sum by (tenant) (rate(varve_ruler_missed_evaluations_total[5m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Rule groups take longer than their interval.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varverulermissedevaluations
          description: >-
            Groups of tenant {{ $labels.tenant }} skip evaluations, which delays their alerts.
      - alert: VarveRulerOperationsFailing
        expr: sum by (operation) (rate(varve_ruler_operation_failures_total[10m])) > 0
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: A background operation of the ruler keeps failing.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varveruleroperationsfailing
          description: >-
            The operation {{ $labels.operation }} has been failing for 20 minutes.
      - alert: VarveRulerNotificationsFailing
        expr: |
          sum by (instance, alertmanager) (rate(prometheus_notifications_dropped_total[5m])) > 0
          and on (instance) varve_ruler_groups
          or sum by (instance, alertmanager) (varve_ruler_alertmanager_up) == 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: Alerts do not reach an Alertmanager.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varverulernotificationsfailing
          description: >-
            {{ $labels.instance }} fails to send alerts to {{ $labels.alertmanager }}.
      - alert: VarveRulerHasNoAlertmanager
        expr: |
          prometheus_notifications_alertmanagers_discovered == 0
          and on (instance) varve_ruler_groups > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A ruler sends its alerts nowhere.
          runbook_url: https://github.com/varvedb/varve/blob/main/docs/guides/runbook.md#varverulerhasnoalertmanager
          description: >-
            {{ $labels.instance }} evaluates rules, but knows no Alertmanager.
