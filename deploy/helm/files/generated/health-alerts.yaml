# Prometheus alerts on Skald's health. One fault raises one alert, which names its cause. Tests: skald.test.yaml (promtool test rules).
#
# The first alerts are the findings of `skald status`, which every member exports for the whole cluster. The alerts on symptoms follow. They
# wait longer, and stay silent during an outage that one of the first has named. The label `namespace` tells clusters apart.
groups:
- name: skald
  rules:
  # --- Causes
  - alert: SkaldDiskFull
    expr: max by (namespace, member) (skald_health_finding{fault="disk_full"})
    for: 3m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.member }}: the disk is full"
      runbook: docs/runbooks.md#skalddiskfull
  - alert: SkaldWalFailing
    expr: max by (namespace, member) (skald_health_finding{fault="wal_failing"})
    for: 3m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.member }}: the write-ahead log cannot be written, so this ingester rejects pushes"
      runbook: docs/runbooks.md#skaldwalfailing
  - alert: SkaldStoreRefusing
    expr: max by (namespace) (skald_health_finding{fault="store_refusing"})
    for: 3m
    labels: {severity: critical}
    annotations:
      summary: The object store refuses Skald's credentials
      runbook: docs/runbooks.md#skaldstorerefusing
  - alert: SkaldStoreUnavailable
    expr: max by (namespace) (skald_health_finding{fault="store_unavailable"})
    for: 3m
    labels: {severity: critical}
    annotations:
      summary: The object store is down or too slow
      runbook: docs/runbooks.md#skaldstoreunavailable
  - alert: SkaldMemberDown
    # A member that is cut off reports all the others. Only those count that have over half as many reports as the most reported one.
    expr: |
      count by (namespace, member) (skald_health_finding{fault=~"member_hanging|member_down"}) > on (namespace) group_left
        max by (namespace) (count by (namespace, member) (skald_health_finding{fault=~"member_hanging|member_down"})) / 2
    for: 3m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.member }} does not answer the other members: it is down, frozen or cut off"
      runbook: docs/runbooks.md#skaldmemberdown
  - alert: SkaldClockSkew
    expr: max by (namespace, member) (skald_health_finding{fault="clock_skew"})
    for: 3m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.member }}: the clock has jumped, or differs from that of the other members"
      runbook: docs/runbooks.md#skaldclockskew
  - alert: SkaldRoleMissing
    # A cluster that never had a ruler needs none.
    expr: |
      max by (namespace, role) (skald_cluster_members) == 0
        and (max by (namespace, role) (max_over_time(skald_cluster_members[6h])) > 0
          or max by (namespace, role) (skald_cluster_members{role!="ruler"}))
        and on (namespace) skald_health_finding{fault="role_missing"}
    for: 3m
    labels: {severity: critical}
    annotations:
      summary: "The cluster has no {{ $labels.role }}"
      runbook: docs/runbooks.md#skaldrolemissing
  - alert: SkaldFlushesFail
    expr: max by (namespace) (skald_health_finding{fault="flush_failing"})
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: Flushes are failing; pushes will be rejected once the ingesters' memory budget is exhausted
      runbook: docs/runbooks.md#skaldflushesfail
  # 1 while one of the critical alerts above fires, and for the five minutes in which its symptoms fade. Otherwise 0.
  - record: namespace:skald_outage:max5m
    expr: |
      max by (namespace) (max_over_time(ALERTS{alertstate="firing",
          alertname=~"Skald(DiskFull|WalFailing|StoreRefusing|StoreUnavailable|MemberDown|RoleMissing|FlushesFail)"}[5m]))
        or 0 * max by (namespace) (skald_health_findings)
  - alert: SkaldCompactionFailing
    # A compactor that is stuck has no error to report.
    expr: |
      (max by (namespace) (skald_health_finding{fault="compaction_failing"})
        or time() - max by (namespace) (loki_boltdb_shipper_compact_tables_operation_last_successful_run_timestamp_seconds) > 3 * 3600)
        unless on (namespace) namespace:skald_outage:max5m == 1
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: Compaction does not succeed; queries slow down and retention is not applied
      runbook: docs/runbooks.md#skaldcompactionfailing
  - alert: SkaldIngestersMissing
    # This outlasts a slow restart.
    expr: max by (namespace) (skald_health_finding{fault="ingesters_missing"})
    for: 10m
    labels: {severity: critical}
    annotations:
      summary: Too few ingesters are running, so new entries have less redundancy than configured
      runbook: docs/runbooks.md#skaldingestersmissing
  - alert: SkaldMemberStandingDown
    expr: max by (namespace, member) (skald_health_finding{fault="standing_down"})
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.member }} lacks something that its role needs, and leaves its work to other members"
      runbook: docs/runbooks.md#skaldmemberstandingdown
  - alert: SkaldChannelFailing
    # The finding does not name the channel, and these metrics do. A receiver may ask for minutes between two attempts.
    expr: |
      sum by (namespace, user, channel) (rate(skald_ruler_channel_failures_total[2m])) > 0
        or sum by (namespace, user, channel) (skald_ruler_channel_pending_notifications) > 0
          and on (namespace) skald_health_finding{fault="receiver_failing"}
        or sum by (namespace, user, channel) (skald_ruler_channel_dropped_notifications_total
          unless skald_ruler_channel_dropped_notifications_total offset 30m) > 0
        or sum by (namespace, user, channel) (increase(skald_ruler_channel_dropped_notifications_total[30m])) > 0
        or label_replace(sum by (namespace, user) (rate(loki_prometheus_notifications_errors_total[5m])) > 0,
          "channel", "(Alertmanager)", "", "")
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.channel }}: notifications do not reach this channel"
      runbook: docs/runbooks.md#skaldchannelfailing
  - alert: SkaldRateLimited
    expr: |
      sum by (namespace, tenant) (rate(loki_discarded_samples_total{reason=~"rate_limited|per_stream_rate_limit"}[5m])) > 0
        and on (namespace) max_over_time(skald_health_finding{fault="rate_limited"}[5m])
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "Tenant {{ $labels.tenant }} exceeds its rate limit, so its logs arrive late or are dropped"
      runbook: docs/runbooks.md#skaldratelimited
  - alert: SkaldEntriesRejected
    expr: |
      sum by (namespace, tenant, reason) (rate(loki_discarded_samples_total{reason!~"rate_limited|per_stream_rate_limit"}[5m])) > 0
        and on (namespace) max_over_time(skald_health_finding{fault=~"rate_limited|pushes_rejected"}[5m])
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "Tenant {{ $labels.tenant }}: entries are being rejected: {{ $labels.reason }}"
      runbook: docs/runbooks.md#skaldentriesrejected
  - alert: SkaldPushesUnauthorized
    # An agent waits for minutes between its retries. A stranger's single push ends before this fires.
    expr: max by (namespace) (max_over_time(skald_health_finding{fault="pushes_unauthorized"}[5m]))
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: Pushes keep getting 401 or 403, so their logs are not stored; run skald status for the sender
      runbook: docs/runbooks.md#skaldpushesunauthorized
  - alert: SkaldRemoteWriteFailing
    expr: max by (namespace) (skald_health_finding{fault="remote_write_failing"})
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: The samples of recording rules do not reach their endpoint; run skald status for the error
      runbook: docs/runbooks.md#skaldremotewritefailing

  # --- Symptoms, for the faults that no finding explains
  - alert: SkaldProcessDown
    expr: |
      (up == 0 and on (namespace, job, instance) max_over_time(loki_build_info{product="skald"}[6h])
        or max by (namespace, job) (max_over_time(loki_build_info{product="skald"}[6h])) unless on (namespace, job) up)
        unless on (namespace) ALERTS{alertstate="firing", alertname=~"SkaldMemberDown|SkaldRoleMissing"}
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.job }} {{ $labels.instance }}: Skald is down"
      runbook: docs/runbooks.md#skaldprocessdown
  - alert: SkaldStoreErrors
    expr: |
      100 * sum by (namespace) (rate(loki_objstore_bucket_operation_failures_total[5m]))
        / sum by (namespace) (rate(loki_objstore_bucket_operations_total[5m])) > 10
        unless on (namespace) namespace:skald_outage:max5m == 1
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ printf \"%.0f\" $value }}% of the requests to the object store are failing"
      runbook: docs/runbooks.md#skaldstoreerrors
  - alert: SkaldRequestErrors
    expr: |
      100 * sum by (namespace, job, route) (rate(loki_request_duration_seconds_count{route!="ready", status_code=~"5.."}[5m]))
        / sum by (namespace, job, route) (rate(loki_request_duration_seconds_count[5m])) > 10
        unless on (namespace) namespace:skald_outage:max5m == 1
    for: 15m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.job }} {{ $labels.route }}: {{ printf \"%.0f\" $value }}% of requests are failing"
      runbook: docs/runbooks.md#skaldrequesterrors
  - alert: SkaldRequestLatency
    expr: |
      histogram_quantile(0.99, sum by (namespace, job, route, le)
        (rate(loki_request_duration_seconds_bucket{route!~"(?i).*tail.*"}[5m]))) > 1
        unless on (namespace) namespace:skald_outage:max5m == 1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.job }} {{ $labels.route }}: p99 latency is {{ printf \"%.1f\" $value }} s"
      runbook: docs/runbooks.md#skaldrequestlatency
  - alert: SkaldMemoryRejections
    expr: |
      sum by (namespace, job) (rate(skald_ingester_memory_rejections_total[5m])) > 0
        unless on (namespace) namespace:skald_outage:max5m == 1
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.job }}: pushes are being rejected because ingester.memory_budget is exhausted"
      runbook: docs/runbooks.md#skaldmemoryrejections
  - alert: SkaldPushesFail
    expr: |
      max by (namespace) (skald_health_finding{fault="pushes_failing"})
        unless on (namespace) namespace:skald_outage:max5m == 1
        unless on (namespace) ALERTS{alertstate="firing", alertname=~"SkaldRequestErrors|SkaldMemoryRejections"}
    for: 20m
    labels: {severity: warning}
    annotations:
      summary: Some pushes keep failing, so logs arrive late; run skald status for the error
      runbook: docs/runbooks.md#skaldpushesfail
  - alert: SkaldDiskFilling
    expr: |
      100 * loki_storage_bytes_used / loki_storage_bytes_total > 85
        unless on (namespace) ALERTS{alertstate="firing", alertname="SkaldDiskFull"}
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: the disk is {{ printf \"%.0f\" $value }}% full"
      runbook: docs/runbooks.md#skalddiskfilling
  - alert: SkaldAlertingStalled
    expr: |
      (max by (namespace, job, user) (skald_ruler_group_stalled_seconds) > 90
        or max by (namespace, job) (min_over_time(increase(skald_ruler_sync_failures_total[2m])[150s:30s])) > 0)
        unless on (namespace) namespace:skald_outage:max5m == 1
    for: 3m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.job }}: the ruler cannot query logs or read its rules, so alerts on logs cannot start or end"
      runbook: docs/runbooks.md#skaldalertingstalled
  - alert: SkaldRulesNotLoaded
    expr: |
      (min by (namespace, job) (loki_ruler_config_last_reload_successful) == 0
        or on (namespace) max by (namespace) (skald_health_finding{fault="rules_not_loaded"}))
        unless on (namespace) namespace:skald_outage:max5m == 1
        unless on (namespace) ALERTS{alertstate="firing", alertname="SkaldAlertingStalled"}
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ or $labels.job \"Skald\" }}: some rules cannot be loaded, and may not be evaluated"
      runbook: docs/runbooks.md#skaldrulesnotloaded
  - alert: SkaldRulesFail
    expr: |
      sum by (namespace, user, rule_group) (rate(loki_prometheus_rule_evaluation_failures_total[5m])) > 0
        unless on (namespace) namespace:skald_outage:max5m == 1
        unless on (namespace) ALERTS{alertstate="firing", alertname="SkaldAlertingStalled"}
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.rule_group }}: rule evaluations are failing; see /prometheus/api/v1/rules for the error"
      runbook: docs/runbooks.md#skaldrulesfail
  - alert: SkaldRunMonitorLagging
    expr: |
      max by (namespace, job) (skald_run_monitor_lag_seconds) > 300
        unless on (namespace) namespace:skald_outage:max5m == 1
        unless on (namespace) ALERTS{alertstate="firing", alertname="SkaldAlertingStalled"}
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.job }}: failures and hangs of runs are reported over five minutes late"
      runbook: docs/runbooks.md#skaldrunmonitorlagging
  - alert: SkaldTenantNotErased
    expr: |
      sum by (namespace) (increase(skald_tenant_notice_failures_total[10m])) > 0
        unless on (namespace) namespace:skald_outage:max5m == 1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: A server cannot catch up with a deleted or restored tenant
      runbook: docs/runbooks.md#skaldtenantnoterased
  - alert: SkaldAggregatesFail
    expr: |
      increase(skald_query_frontend_aggregate_failures_total[30m]) > 0
        unless on (namespace) namespace:skald_outage:max5m == 1
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: stored aggregates are failing, so dashboards and rules read their logs again"
      runbook: docs/runbooks.md#skaldaggregatesfail
  - alert: SkaldCollectorStalled
    # Lines wait in their files, or a client sends nothing, or it keeps retrying some that it has spooled.
    expr: |
      max without (host) (
        skald_collector_oldest_unacknowledged_seconds > 300
          or min_over_time(skald_collector_backlog_entries[5m]) > 0 unless rate(promtail_sent_entries_total[5m]) > 0
          or min_over_time(skald_collector_spool_bytes[5m]) > 0 and ignoring (tenant) rate(promtail_batch_retries_total[5m]) > 0)
        unless on (namespace) namespace:skald_outage:max5m == 1
        unless on (namespace) ALERTS{alertstate="firing", alertname="SkaldProcessDown"}
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: the collector cannot deliver entries"
      runbook: docs/runbooks.md#skaldcollectorstalled

  # --- Losses, which the end of an outage does not undo
  - alert: SkaldEntriesLost
    # A server that starts before its predecessor has stopped suspects a loss for some seconds.
    expr: max by (namespace) (skald_health_finding{fault="entries_lost"})
    for: 3m
    labels: {severity: critical}
    annotations:
      summary: Acknowledged entries may have been lost with a write-ahead log; run skald status for the period
      runbook: docs/runbooks.md#skaldentrieslost
  - alert: SkaldRulesMissed
    expr: sum by (user, rule_group) (increase(loki_prometheus_rule_group_iterations_missed_total[10m])) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.rule_group }}: rule evaluations were missed, so alerts may not have fired"
      runbook: docs/runbooks.md#skaldrulesmissed
  - alert: SkaldAuditEventsDropped
    expr: sum by (namespace, job, instance, class) (increase(skald_audit_events_dropped_total[15m])) > 0
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }}: audit events of the class {{ $labels.class }} were not stored"
      runbook: docs/runbooks.md#skaldauditeventsdropped
  - alert: SkaldCollectorDropsEntries
    expr: sum by (namespace, job, instance, reason) (increase(promtail_dropped_entries_total[15m])) > 0
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }}: the collector has dropped entries: {{ $labels.reason }}"
      runbook: docs/runbooks.md#skaldcollectordropsentries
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

  # --- Faults of their own
  - alert: SkaldPanics
    expr: sum by (namespace, job) (increase(loki_panic_total[10m])) > 0
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.job }}: Skald panicked; search its log for panic"
      runbook: docs/runbooks.md#skaldpanics
  - alert: SkaldDuplicateProcesses
    expr: max by (namespace, job) (skald_duplicate_processes) > 0
    for: 3m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.job }}: two processes use the same store or ingester name; stop one of them"
      runbook: docs/runbooks.md#skaldduplicateprocesses
  - alert: SkaldReplicasShareNode
    expr: count by (namespace, job, node) (skald_ingester_wal_disk_bytes{node!=""}) > 1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.job }}: {{ $value }} ingesters run on {{ $labels.node }}, so its loss can lose unflushed entries"
      runbook: docs/runbooks.md#skaldreplicassharenode
  - alert: SkaldMembersLeftBehind
    expr: max by (namespace) (skald_cluster_members_behind) > 0
    for: 1h
    labels: {severity: warning}
    annotations:
      summary: "{{ $value }} members still run an older release"
      runbook: docs/runbooks.md#skaldmembersleftbehind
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
