# Run by TestAlertsWithPromtool. Each check lists all alerts that fire. The instance b is always healthy.
rule_files: [../prometheus/varve-alerts.yml]
evaluation_interval: 1m
tests:
  - name: Varve was never scraped
    interval: 1m
    input_series:
      - {series: 'up{job="varve", instance="a"}', values: 0x10}
    promql_expr_test:
      - eval_time: 6m
        expr: &firing count by (alertname, instance, namespace, role) (ALERTS{alertstate="firing"})
        exp_samples:
          - {labels: '{alertname="VarveAbsent"}', value: 1}
          - {labels: '{alertname="VarveDown", instance="a"}', value: 1}

  - name: a backup is overdue only where one is expected
    interval: 1m
    input_series:
      - {series: 'varve_build_info', values: 1x30}
      - {series: 'varve_backup_due_timestamp_seconds{namespace="late"}', values: 600x30}
      - {series: 'varve_backup_due_timestamp_seconds{namespace="punctual"}', values: 600x8 9000x21}
      - {series: 'varve_backup_due_timestamp_seconds{namespace="none"}', values: 0x30}
    promql_expr_test:
      - eval_time: 30m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="VarveBackupOverdue", namespace="late"}', value: 1}

  - name: the only process stops for twelve minutes
    interval: 1m
    input_series:
      - {series: 'up{job="metrics", instance="a"}', values: 1x4 0x11 1x5}
      - {series: 'varve_build_info{job="metrics", instance="a"}', values: 1x4 stale _x11 1x5}
      - {series: 'up{job="metrics", instance="other"}', values: 0x22}
    promql_expr_test:
      - eval_time: 8m
        expr: *firing
        exp_samples: []
      - eval_time: 11m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="VarveAbsent"}', value: 1}
          - {labels: '{alertname="VarveDown", instance="a"}', value: 1}
      - eval_time: 18m
        expr: *firing
        exp_samples: []

  - name: one cluster vanishes, and another loses its rulers and replaces a querier
    interval: 1m
    input_series:
      - {series: 'varve_build_info{namespace="x"}', values: 1 stale}
      - {series: 'varve_role{namespace="x", role="ruler"}', values: 1 stale}
      - {series: 'varve_build_info{namespace="y"}', values: 1x10}
      - {series: 'varve_role{namespace="y", role="ruler"}', values: 1 stale}
      - {series: 'varve_role{namespace="y", role="querier", instance="old"}', values: 1 stale}
      - {series: 'varve_role{namespace="y", role="querier", instance="b"}', values: _ _ 1x8}
    promql_expr_test:
      - eval_time: 8m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="VarveAbsent", namespace="x"}', value: 1}
          - {labels: '{alertname="VarveRoleAbsent", namespace="y", role="ruler"}', value: 1}

  - name: a crash loop
    interval: 1m
    input_series:
      - {series: 'varve_build_info{instance="a"}', values: 1x10}
      - {series: 'varve_build_info{instance="b"}', values: 1x10}
      - {series: 'process_start_time_seconds{instance="a"}', values: 0+60x10}
      - {series: 'process_start_time_seconds{instance="b"}', values: 0 60x9}
    promql_expr_test:
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="VarveRestarting", instance="a"}', value: 1}

  - name: one process fails its small share of the requests
    interval: 1m
    input_series:
      - {series: 'varve_build_info', values: 1x100}
      - {series: 'varve_distributor_request_duration_seconds_count{instance="a", code="503"}', values: 0+10x30}
      - {series: 'varve_distributor_request_duration_seconds_count{instance="b", code="503"}', values: 0+10x30}
      - {series: 'varve_distributor_request_duration_seconds_count{instance="b", code="200"}', values: 0+1000x30}
      - {series: 'varve_query_duration_seconds_count{instance="a", code="503"}', values: 0+10x30}
      - {series: 'varve_query_duration_seconds_count{instance="b", code="503"}', values: 0+10x30}
      - {series: 'varve_query_duration_seconds_count{instance="b", code="200"}', values: 0+1000x30}
    promql_expr_test:
      - eval_time: 4m
        expr: *firing
        exp_samples: []
      - eval_time: 10m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="VarveWriteErrors", instance="a"}', value: 1}
          - {labels: '{alertname="VarveQueryErrors", instance="a"}', value: 1}

  - name: events before the first scrape
    interval: 5m
    input_series:
      - {series: 'varve_build_info', values: 1x100}
      - {series: 'varve_discarded_samples_total{instance="a", reason="too_old"}', values: _x14 1x16}
      - {series: 'varve_distributor_unaccounted_samples_total{instance="a"}', values: _x14 1x16}
      - {series: 'varve_ingester_shipper_missing_blocks_total{instance="a"}', values: _x14 1x16}
      - {series: 'varve_ingester_block_corruptions_total{instance="a"}', values: _x14 1x16}
      - {series: 'varve_ingester_wal_corruptions_total{instance="c", kind="checksum"}', values: _x14 1x16}
      - {series: 'varve_ingester_wal_corruptions_total{instance="b", kind="torn tail"}', values: _x14 1x16}
      - {series: 'varve_lost_ranges{namespace="x"}', values: _x14 1x16}
      - {series: 'varve_lost_ranges{namespace="y"}', values: 5x30}
    promql_expr_test:
      - eval_time: 65m
        expr: *firing
        exp_samples: []
      - eval_time: 75m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="VarveSamplesTooOld"}', value: 1}
          - {labels: '{alertname="VarveSamplesUnaccounted", instance="a"}', value: 1}
          - {labels: '{alertname="VarveUploadedBlocksMissing", instance="a"}', value: 1}
          - {labels: '{alertname="VarveIngesterCorruption", instance="a"}', value: 1}
          - {labels: '{alertname="VarveIngesterCorruption", instance="c"}', value: 1}
          - {labels: '{alertname="VarveSamplesLost", namespace="x"}', value: 1}
      - eval_time: 135m
        expr: *firing
        exp_samples: []

  - name: events after earlier ones
    interval: 5m
    input_series:
      - {series: 'varve_build_info', values: 1x100}
      - {series: 'varve_discarded_samples_total{instance="a", reason="too_old"}', values: 1x13 2x16}
      - {series: 'varve_distributor_unaccounted_samples_total{instance="a"}', values: 1x13 2x16}
      - {series: 'varve_ingester_shipper_missing_blocks_total{instance="a"}', values: 1x13 2x16}
      - {series: 'varve_ingester_block_corruptions_total{instance="a"}', values: 1x13 2x16}
      - {series: 'varve_ingester_wal_corruptions_total{instance="c", kind="checksum"}', values: 1x13 2x16}
      - {series: 'varve_ingester_wal_corruptions_total{instance="b", kind="torn tail"}', values: 1x13 2x16}
      - {series: 'varve_lost_ranges{namespace="x"}', values: 1x13 2x16}
      - {series: 'varve_lost_ranges{namespace="y"}', values: 5x30}
    promql_expr_test:
      - eval_time: 65m
        expr: *firing
        exp_samples: []
      - eval_time: 75m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="VarveSamplesTooOld"}', value: 1}
          - {labels: '{alertname="VarveSamplesUnaccounted", instance="a"}', value: 1}
          - {labels: '{alertname="VarveUploadedBlocksMissing", instance="a"}', value: 1}
          - {labels: '{alertname="VarveIngesterCorruption", instance="a"}', value: 1}
          - {labels: '{alertname="VarveIngesterCorruption", instance="c"}', value: 1}
          - {labels: '{alertname="VarveSamplesLost", namespace="x"}', value: 1}
      - eval_time: 135m
        expr: *firing
        exp_samples: []

  - name: the WAL is corrupt again after a restart
    interval: 5m
    input_series:
      - {series: 'varve_build_info', values: 1x100}
      - {series: 'varve_ingester_wal_corruptions_total{instance="a"}', values: 1x16}
      - {series: 'varve_ingester_wal_corruptions_total{instance="b"}', values: 1x13 0x2}
      - {series: 'process_start_time_seconds{instance="a"}', values: 0x13 4200x2}
      - {series: 'process_start_time_seconds{instance="b"}', values: 0x13 4200x2}
    promql_expr_test:
      - eval_time: 75m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="VarveIngesterCorruption", instance="a"}', value: 1}

  - name: faults that last
    interval: 1m
    input_series:
      - {series: 'varve_build_info', values: 1x100}
      - {series: 'varve_ingester_disk_full{instance="a"}', values: 1x20}
      - {series: 'varve_ingester_disk_full{instance="b"}', values: 1 0x19}
      - {series: 'varve_ingester_memory_full{instance="a"}', values: 1x20}
      - {series: 'varve_ingester_memory_full{instance="b"}', values: 1 0x19}
      - {series: 'varve_ingester_head_failures_total{instance="a"}', values: 0+1x20}
      - {series: 'varve_ingester_head_failures_total{instance="b"}', values: 0 1x19}
      - {series: 'varve_ingester_tenants_failed{instance="a"}', values: 1x20}
      - {series: 'varve_ingester_tenants_failed{instance="b"}', values: 1 0x19}
      - {series: 'varve_bucket_store_blocks_unreadable{instance="a"}', values: 1x20}
      - {series: 'varve_bucket_store_blocks_unreadable{instance="b"}', values: 1 0x19}
      - {series: 'varve_cluster_ingesters_unreachable{instance="a"}', values: 1x20}
      - {series: 'varve_cluster_ingesters_unreachable{instance="b"}', values: 1 0x19}
      - {series: 'varve_cluster_zones_unreachable{instance="a"}', values: 1x20}
      - {series: 'varve_cluster_zones_unreachable{instance="b"}', values: 1 0x19}
      - {series: 'varve_cluster_ingesters_with_data_loss{instance="a"}', values: 1x20}
      - {series: 'varve_cluster_ingesters_with_data_loss{instance="b"}', values: 1 0x19}
      - {series: 'varve_config_last_reload_successful{instance="a"}', values: 0x20}
      - {series: 'varve_config_last_reload_successful{instance="b"}', values: 0 1x19}
      - {series: 'varve_cluster_clock_behind_seconds{instance="a"}', values: -40x20}
      - {series: 'varve_cluster_clock_behind_seconds{instance="b"}', values: 5x20}
    promql_expr_test:
      - eval_time: 0m
        expr: *firing
        exp_samples: []
      - eval_time: 16m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="VarveIngesterDiskFull", instance="a"}', value: 1}
          - {labels: '{alertname="VarveIngesterMemoryFull", instance="a"}', value: 1}
          - {labels: '{alertname="VarveIngesterHeadStuck", instance="a"}', value: 1}
          - {labels: '{alertname="VarveIngesterTenantFailed", instance="a"}', value: 1}
          - {labels: '{alertname="VarveBlocksUnreadable", instance="a"}', value: 1}
          - {labels: '{alertname="VarveIngesterUnreachable"}', value: 1}
          - {labels: '{alertname="VarveZoneUnreachable"}', value: 1}
          - {labels: '{alertname="VarveIngesterDataLoss"}', value: 1}
          - {labels: '{alertname="VarveConfigReloadFailed", instance="a"}', value: 1}
          - {labels: '{alertname="VarveClockSkew", instance="a"}', value: 1}

  - name: only a label cache that stays too small is reported
    interval: 1m
    input_series:
      - {series: 'varve_build_info', values: 1x90}
      # A fifth of the series do not fit. Each sweep makes room for a while.
      - {series: 'varve_distributor_label_cache_lookups_total{instance="small", result="miss"}',
         values: 0+20x90}
      - {series: 'varve_distributor_label_cache_lookups_total{instance="small", result="predicted"}',
         values: 0+80x90}
      - {series: 'varve_cache_bytes{instance="small", cache="labels"}', values: 100x13 90 100x13 90 100x13 90 100x45}
      - {series: 'varve_cache_limit_bytes{instance="small", cache="labels"}', values: 100x90}
      # All series just fit. After a restart, all of them miss once.
      - {series: 'varve_distributor_label_cache_lookups_total{instance="restarted", result="miss"}',
         values: 500x9 0 200 400 500x77}
      - {series: 'varve_distributor_label_cache_lookups_total{instance="restarted", result="predicted"}',
         values: 0+100x9 0 0 0 0+100x77}
      - {series: 'varve_cache_bytes{instance="restarted", cache="labels"}', values: 99x9 0 40 80 99x77}
      - {series: 'varve_cache_limit_bytes{instance="restarted", cache="labels"}', values: 100x90}
      # Pods are replaced all the time, and the cache has room for their series. Another cache is full.
      - {series: 'varve_distributor_label_cache_lookups_total{instance="churn", result="miss"}',
         values: 0+30x90}
      - {series: 'varve_distributor_label_cache_lookups_total{instance="churn", result="predicted"}',
         values: 0+70x90}
      - {series: 'varve_cache_bytes{instance="churn", cache="labels"}', values: 60x90}
      - {series: 'varve_cache_limit_bytes{instance="churn", cache="labels"}', values: 100x90}
      - {series: 'varve_cache_bytes{instance="churn", cache="pages"}', values: 100x90}
      - {series: 'varve_cache_limit_bytes{instance="churn", cache="pages"}', values: 100x90}
      # All pods are replaced at once. Their ended series fill the cache for half an hour.
      - {series: 'varve_distributor_label_cache_lookups_total{instance="rollout", result="miss"}',
         values: 0x9 0+50x30 1500x49}
      - {series: 'varve_distributor_label_cache_lookups_total{instance="rollout", result="predicted"}',
         values: 0+50x90}
      - {series: 'varve_cache_bytes{instance="rollout", cache="labels"}', values: 70x9 100x30 70x49}
      - {series: 'varve_cache_limit_bytes{instance="rollout", cache="labels"}', values: 100x90}
      # The cache is full, but few series are left out.
      - {series: 'varve_distributor_label_cache_lookups_total{instance="snug", result="miss"}',
         values: 0+2x90}
      - {series: 'varve_distributor_label_cache_lookups_total{instance="snug", result="predicted"}',
         values: 0+98x90}
      - {series: 'varve_cache_bytes{instance="snug", cache="labels"}', values: 100x90}
      - {series: 'varve_cache_limit_bytes{instance="snug", cache="labels"}', values: 100x90}
    promql_expr_test:
      - eval_time: 40m
        expr: *firing
        exp_samples: []
      - eval_time: 90m
        expr: count by (alertname, instance) (last_over_time(ALERTS{alertstate="firing"}[90m]))
        exp_samples:
          - {labels: '{alertname="VarveDistributorCacheFull", instance="small"}', value: 1}

  - name: failures that repeat, and then end
    interval: 1m
    input_series:
      - {series: 'varve_build_info', values: 1x100}
      - {series: 'varve_discarded_samples_total{reason="invalid"}', values: 0+1x25 25x20}
      - {series: 'varve_distributor_ingester_append_failures_total', values: 0+1x25 25x20}
      - {series: 'varve_ruler_rule_failures_total', values: 0+1x25 25x20}
      - {series: 'varve_ruler_missed_evaluations_total', values: 0+1x25 25x20}
      - {series: 'varve_ruler_operation_failures_total', values: 0+1x25 25x20}
      - {series: 'varve_bucket_operation_failures_total{instance="a", reason="stalled"}', values: 0+1x25 25x20}
      - {series: 'varve_bucket_operation_failures_total{instance="b", reason="stalled"}', values: 0 1x45}
    promql_expr_test:
      - eval_time: 5m
        expr: *firing
        exp_samples: []
      - eval_time: 25m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="VarveSamplesDiscarded"}', value: 1}
          - {labels: '{alertname="VarveReplicationFailing"}', value: 1}
          - {labels: '{alertname="VarveRulesFailing"}', value: 1}
          - {labels: '{alertname="VarveRulerMissedEvaluations"}', value: 1}
          - {labels: '{alertname="VarveRulerOperationsFailing"}', value: 1}
          - {labels: '{alertname="VarveBucketStalling", instance="a"}', value: 1}
      - eval_time: 45m
        expr: *firing
        exp_samples: []

  - name: the store fails the probe, and is repaired
    interval: 5m
    input_series:
      - {series: 'varve_build_info', values: 1x20}
      - {series: 'varve_bucket_commits_stopped{instance="a"}', values: 0 1 1 0x10}
      - {series: 'varve_bucket_commits_stopped{instance="b"}', values: 0x20}
    promql_expr_test:
      - eval_time: 6m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="VarveCommitsStopped", instance="a"}', value: 1}
      - eval_time: 16m
        expr: *firing
        exp_samples: []

  - name: a catalog is damaged, and then rebuilt
    interval: 5m
    input_series:
      - {series: 'varve_build_info', values: 1x20}
      - {series: 'varve_catalog_damaged_reads_total{instance="a"}', values: 1+1x4 5x10}
      - {series: 'varve_catalog_damaged_reads_total{instance="b"}', values: 0x20}
    promql_expr_test:
      - eval_time: 6m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="VarveCatalogDamaged", instance="a"}', value: 1}
      - eval_time: 41m
        expr: *firing
        exp_samples: []

  - name: uploads fail, and so does one scrape
    interval: 5m
    input_series:
      - {series: 'varve_build_info', values: 1x100}
      - {series: 'varve_ingester_blocks_pending_upload{instance="a"}', values: 1x20 stale 1x20}
      - {series: 'varve_ingester_blocks_pending_upload{instance="b"}', values: 1x20 0 1x20}
    promql_expr_test:
      - eval_time: 170m
        expr: *firing
        exp_samples: []
      - eval_time: 190m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="VarveIngesterNotShippingBlocks", instance="a"}', value: 1}

  - name: some compactors stall
    interval: 5m
    input_series:
      - {series: 'varve_build_info', values: 1x100}
      - {series: 'varve_compactor_last_success_timestamp_seconds{instance="b"}', values: 0+300x80}
      - {series: 'varve_compactor_last_success_timestamp_seconds{instance="stuck"}', values: 1x80}
      - {series: 'varve_compactor_last_success_timestamp_seconds{instance="never"}', values: 0x80}
      - {series: 'varve_compactor_last_success_timestamp_seconds{instance="restarted"}', values: 1x40 0x40}
      - {series: 'varve_compactor_last_success_timestamp_seconds{instance="recovering"}', values: 0+300x70 0x10}
      - {series: 'varve_compactor_last_success_timestamp_seconds{instance="new"}', values: _x60 0x20}
      - {series: 'varve_compactor_last_success_timestamp_seconds{instance="removed"}', values: 1x40 stale}
    promql_expr_test:
      - eval_time: 355m
        expr: *firing
        exp_samples: []
      - eval_time: 380m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="VarveCompactorStalled", instance="stuck"}', value: 1}
          - {labels: '{alertname="VarveCompactorStalled", instance="never"}', value: 1}
          - {labels: '{alertname="VarveCompactorStalled", instance="restarted"}', value: 1}

  - name: work is overdue
    interval: 5m
    input_series:
      - {series: 'varve_build_info', values: 1x100}
      - {series: 'varve_compactor_overdue_days{instance="stuck"}', values: 1x80}
      - {series: 'varve_compactor_overdue_days{instance="catching-up"}', values: 30-1x30 0x50}
      - {series: 'varve_compactor_overdue_erasures{instance="stuck"}', values: 0x70 2x10}
    promql_expr_test:
      - eval_time: 120m
        expr: *firing
        exp_samples: []
      - eval_time: 380m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="VarveCompactionOverdue", instance="stuck"}', value: 1}
          - {labels: '{alertname="VarveErasureOverdue", instance="stuck"}', value: 1}

  - name: rulers fail
    interval: 1m
    input_series:
      - {series: 'varve_build_info', values: 1x100}
      - {series: 'varve_ruler_groups{instance="a"}', values: 1x15}
      - {series: 'varve_ruler_groups{instance="b"}', values: 1x15}
      - {series: 'varve_ruler_evaluations_total{instance="b"}', values: 0+1x15}
      - {series: 'varve_ruler_quarantined_groups{instance="a"}', values: 0 1x14}
      - {series: 'varve_ruler_quarantined_groups{instance="b"}', values: 0x15}
      - {series: 'prometheus_notifications_alertmanagers_discovered{instance="a"}', values: 0x15}
      - {series: 'prometheus_notifications_alertmanagers_discovered{instance="b"}', values: 1x15}
      - {series: 'prometheus_notifications_dropped_total{instance="a"}', values: 0+1x15}
      - {series: 'prometheus_notifications_dropped_total{instance="b"}', values: 0x15}
      - {series: 'prometheus_notifications_dropped_total{instance="prometheus"}', values: 0+1x15}
      - {series: 'varve_ruler_alertmanager_up{instance="b"}', values: 1x15}
      - {series: 'varve_ruler_alertmanager_up{instance="idle"}', values: 0x15}
    promql_expr_test:
      - eval_time: 0m
        expr: *firing
        exp_samples: []
      - eval_time: 15m
        expr: *firing
        exp_samples:
          - {labels: '{alertname="VarveRulerNotEvaluating", instance="a"}', value: 1}
          - {labels: '{alertname="VarveRuleGroupQuarantined"}', value: 1}
          - {labels: '{alertname="VarveRulerHasNoAlertmanager", instance="a"}', value: 1}
          - {labels: '{alertname="VarveRulerNotificationsFailing", instance="a"}', value: 1}
          - {labels: '{alertname="VarveRulerNotificationsFailing", instance="idle"}', value: 1}
