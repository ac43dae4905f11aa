# Prometheus alerts on Skald's health. The first four correspond to Loki's standard alerts and use the same metrics.
# Tests: skald.test.yaml (promtool test rules).
groups:
- name: skald
  rules:
  - alert: SkaldRequestErrors
    expr: |
      100 * sum by (namespace, job, route) (rate(loki_request_duration_seconds_count{status_code=~"5.."}[5m]))
        / sum by (namespace, job, route) (rate(loki_request_duration_seconds_count[5m])) > 10
    for: 15m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.job }} {{ $labels.route }}: {{ printf \"%.0f\" $value }}% of requests are failing"
      runbook: docs/runbooks.md#skaldrequesterrors
  - alert: SkaldRequestLatency
    expr: |
      histogram_quantile(0.99, sum by (namespace, job, route, le)
        (rate(loki_request_duration_seconds_bucket{route!~"(?i).*tail.*"}[5m]))) > 1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.job }} {{ $labels.route }}: p99 latency is {{ printf \"%.1f\" $value }} s"
      runbook: docs/runbooks.md#skaldrequestlatency
  - alert: SkaldPanics
    expr: sum by (namespace, job) (increase(loki_panic_total[10m])) > 0
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.job }}: Skald panicked; search its log for panic"
      runbook: docs/runbooks.md#skaldpanics
  - alert: SkaldCompactorNotRunning
    expr: time() - max(loki_boltdb_shipper_compact_tables_operation_last_successful_run_timestamp_seconds) > 3 * 3600
    for: 1h
    labels: {severity: critical}
    annotations:
      summary: Compaction has not succeeded for 3 hours; queries slow down and retention is not applied
      runbook: docs/runbooks.md#skaldcompactornotrunning
  - alert: SkaldEntriesRejected
    expr: sum by (tenant, reason) (rate(loki_discarded_samples_total[5m])) > 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "tenant {{ $labels.tenant }}: entries are being rejected: {{ $labels.reason }}"
      runbook: docs/runbooks.md#skaldentriesrejected
  - alert: SkaldMemoryRejections
    expr: sum by (namespace, job) (rate(skald_ingester_memory_rejections_total[5m])) > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.job }}: pushes are being rejected because ingester.memory_budget is exhausted"
      runbook: docs/runbooks.md#skaldmemoryrejections
  - alert: SkaldAlertingStalled
    expr: |
      max by (namespace, job, user) (skald_ruler_group_stalled_seconds) > 90
        or max by (namespace, job) (min_over_time(increase(skald_ruler_sync_failures_total[2m])[150s:30s])) > 0
    for: 1m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.job }}: the ruler cannot query logs or read its rules, so alerts on logs cannot start or end"
      runbook: docs/runbooks.md#skaldalertingstalled
  - alert: SkaldRulesNotLoaded
    expr: min by (namespace, job) (loki_ruler_config_last_reload_successful) == 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.job }}: some rules cannot be loaded, and may not be evaluated"
      runbook: docs/runbooks.md#skaldrulesnotloaded
  - alert: SkaldRulesFail
    expr: sum by (user, rule_group) (rate(loki_prometheus_rule_evaluation_failures_total[5m])) > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.rule_group }}: rule evaluations are failing; see /prometheus/api/v1/rules for the error"
      runbook: docs/runbooks.md#skaldrulesfail
  - alert: SkaldRulesMissed
    expr: sum by (user, rule_group) (increase(loki_prometheus_rule_group_iterations_missed_total[10m])) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.rule_group }}: rule evaluations were missed, so alerts may not have fired"
      runbook: docs/runbooks.md#skaldrulesmissed
  - alert: SkaldRunMonitorFailing
    expr: sum by (namespace, job) (rate(skald_run_monitor_failures_total[5m])) > 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.job }}: runs cannot be examined, so the events of failures and hangs are late"
      runbook: docs/runbooks.md#skaldrunmonitorfailing
  - alert: SkaldRunMonitorLagging
    expr: max by (namespace, job) (skald_run_monitor_lag_seconds) > 300
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.job }}: failures and hangs of runs are reported over five minutes late"
      runbook: docs/runbooks.md#skaldrunmonitorlagging
  - alert: SkaldAlertDeliveryFailing
    expr: sum by (user, alertmanager) (rate(loki_prometheus_notifications_errors_total[5m])) > 0
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.alertmanager }}: sending alerts to this Alertmanager is failing"
      runbook: docs/runbooks.md#skaldalertdeliveryfailing
  - alert: SkaldChannelFailing
    expr: |
      sum by (user, channel) (rate(skald_ruler_channel_failures_total[2m])) > 0
        or sum by (user, channel) (skald_ruler_channel_dropped_notifications_total
          unless skald_ruler_channel_dropped_notifications_total offset 30m) > 0
        or sum by (user, channel) (increase(skald_ruler_channel_dropped_notifications_total[30m])) > 0
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.channel }}: notifications do not reach this channel"
      runbook: docs/runbooks.md#skaldchannelfailing
  - alert: SkaldCorruptObjects
    expr: sum by (namespace, job) (increase(skald_storage_corruptions_total{kind!~"day_index|aggregate"}[1h])) > 0
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.job }}: stored objects are missing or corrupt; run skald table check"
      runbook: docs/runbooks.md#skaldcorruptobjects
  - alert: SkaldQuarantinedBlocks
    expr: max by (namespace, job) (skald_compactor_quarantined_files) > 0
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.job }}: unreferenced blocks contain entries that are missing from their table; run skald table check"
      runbook: docs/runbooks.md#skaldquarantinedblocks
  - alert: SkaldClockJumped
    expr: max by (namespace, job) (skald_retention_clock_jump_seconds) > 0
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.job }}: the clock jumped forward; retention is paused"
      runbook: docs/runbooks.md#skaldclockjumped
  - alert: SkaldDuplicateProcesses
    expr: max by (namespace, job) (skald_duplicate_processes) > 0
    for: 3m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.job }}: two processes use the same store or ingester name; stop one of them"
      runbook: docs/runbooks.md#skaldduplicateprocesses
  - alert: SkaldProcessDown
    expr: |
      up == 0 and on (namespace, job, instance) max_over_time(loki_build_info{product="skald"}[6h])
        or max by (namespace, job) (max_over_time(loki_build_info{product="skald"}[6h])) unless on (namespace, job) up
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.job }} {{ $labels.instance }}: Skald is down"
      runbook: docs/runbooks.md#skaldprocessdown
  - alert: SkaldRoleMissing
    expr: |
      max by (namespace, role) (skald_cluster_members) == 0
        and max by (namespace, role) (max_over_time(skald_cluster_members[6h])) > 0
        or max by (namespace, role) (skald_cluster_members{role=~"querier|compactor"}) == 0
    for: 3m
    labels: {severity: critical}
    annotations:
      summary: "the cluster has no {{ $labels.role }}"
      runbook: docs/runbooks.md#skaldrolemissing
  - alert: SkaldIngesterMissing
    expr: max by (namespace) (skald_cluster_missing_ingesters) > 0
    for: 3m
    labels: {severity: critical}
    annotations:
      summary: "{{ $value }} ingesters with unflushed entries are missing from the ring"
      runbook: docs/runbooks.md#skaldingestermissing
  - alert: SkaldReplicasShareNode
    expr: count by (namespace, job, node) (skald_ingester_wal_disk_bytes{node!=""}) > 1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.job }}: {{ $value }} ingesters run on {{ $labels.node }}, so its loss can lose unflushed entries"
      runbook: docs/runbooks.md#skaldreplicassharenode
  - alert: SkaldMemberStandingDown
    expr: max by (namespace, instance, role) (skald_cluster_standing_down) > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }} cannot work as a {{ $labels.role }}, and leaves that to other members"
      runbook: docs/runbooks.md#skaldmemberstandingdown
  - alert: SkaldMembersLeftBehind
    expr: max by (namespace) (skald_cluster_members_behind) > 0
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: "{{ $value }} members still run an older release"
      runbook: docs/runbooks.md#skaldmembersleftbehind
  - alert: SkaldTenantNotErased
    expr: sum by (namespace) (increase(skald_tenant_notice_failures_total[10m])) > 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: A server cannot catch up with a deleted or restored tenant
      runbook: docs/runbooks.md#skaldtenantnoterased
  - alert: SkaldDiskFilling
    expr: 100 * loki_storage_bytes_used / loki_storage_bytes_total > 85
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: the disk is {{ printf \"%.0f\" $value }}% full"
      runbook: docs/runbooks.md#skalddiskfilling
  - alert: SkaldFlushesFail
    expr: sum by (namespace, job, instance) (rate(skald_ingester_flushes_total{outcome="error"}[5m])) > 0
    for: 10m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }}: flushes are failing; pushes will be rejected once the ingester's memory budget is exhausted"
      runbook: docs/runbooks.md#skaldflushesfail
  - alert: SkaldAggregatesFail
    expr: increase(skald_query_frontend_aggregate_failures_total[30m]) > 0
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: stored aggregates are failing, so dashboards and rules read their logs again"
      runbook: docs/runbooks.md#skaldaggregatesfail
  - alert: SkaldAuditEventsDropped
    expr: sum by (namespace, job, instance, class) (increase(skald_audit_events_dropped_total[15m])) > 0
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }}: audit events of the class {{ $labels.class }} were not stored"
      runbook: docs/runbooks.md#skaldauditeventsdropped
  - alert: SkaldUsersFileInvalid
    expr: skald_auth_file_last_reload_successful == 0
    for: 2m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }}: auth.file failed to reload, so revoked access still applies"
      runbook: docs/runbooks.md#skaldusersfileinvalid
  - alert: SkaldOverridesInvalid
    expr: loki_runtime_config_last_reload_successful == 0 or skald_runtime_config_invalid_tenants > 0
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: runtime_config.file is invalid, so changed limits do not apply"
      runbook: docs/runbooks.md#skaldoverridesinvalid
  - alert: SkaldCollectorDown
    expr: up == 0 and on (namespace, job, instance) max_over_time(promtail_build_info{product="skald-collector"}[6h])
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: the collector is down"
      runbook: docs/runbooks.md#skaldcollectordown
  - alert: SkaldCollectorStalled
    # Lines wait in their files, or a client sends nothing, or it keeps retrying some that it has spooled.
    expr: |
      max without (host) (
        skald_collector_oldest_unacknowledged_seconds > 300
          or min_over_time(skald_collector_backlog_entries[5m]) > 0 unless rate(promtail_sent_entries_total[5m]) > 0
          or min_over_time(skald_collector_spool_bytes[5m]) > 0 and ignoring (tenant) rate(promtail_batch_retries_total[5m]) > 0)
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: the collector cannot deliver entries"
      runbook: docs/runbooks.md#skaldcollectorstalled
  - alert: SkaldCollectorDropsEntries
    expr: sum by (namespace, job, instance, reason) (increase(promtail_dropped_entries_total[15m])) > 0
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }}: the collector has dropped entries: {{ $labels.reason }}"
      runbook: docs/runbooks.md#skaldcollectordropsentries
