rule_files: [skald.yaml]
evaluation_interval: 1m
tests:
- interval: 1m
  input_series:
  - series: 'loki_request_duration_seconds_count{job="skald", route="loki_api_v1_push", status_code="204"}'
    values: "0+80x60"
  - series: 'loki_request_duration_seconds_count{job="skald", route="loki_api_v1_push", status_code="500"}'
    values: "0+20x60"
  - series: 'loki_request_duration_seconds_bucket{job="skald", route="loki_api_v1_query", le="1"}'
    values: "0+90x60"
  - series: 'loki_request_duration_seconds_bucket{job="skald", route="loki_api_v1_query", le="+Inf"}'
    values: "0+100x60"
  - series: 'loki_request_duration_seconds_bucket{job="skald", route="loki_api_v1_query", le="5"}'
    values: "0+100x60"
  - series: 'loki_panic_total{job="skald"}'
    values: "0x20 1x40"
  - series: 'loki_boltdb_shipper_compact_tables_operation_last_successful_run_timestamp_seconds{job="skald"}'
    values: "0x400"
  - series: 'loki_discarded_samples_total{tenant="t", reason="rate_limited"}'
    values: "0+5x60"
  - series: 'loki_discarded_samples_total{tenant="u", reason="line_too_long"}'
    values: "0+5x60"
  - series: 'skald_health_finding{fault="rate_limited"}'
    values: "1x60"
  - series: 'skald_health_finding{fault="pushes_rejected"}'
    values: "1x60"
  - series: 'skald_ingester_memory_rejections_total{job="skald"}'
    values: "0+1x60"
  - series: 'loki_prometheus_rule_evaluation_failures_total{user="t", rule_group="g"}'
    values: "0+1x60"
  - series: 'loki_prometheus_rule_group_iterations_missed_total{user="t", rule_group="g"}'
    values: "0x20 3x40"
  - series: 'loki_prometheus_notifications_errors_total{user="t", alertmanager="http://a"}'
    values: "0+1x60"
  alert_rule_test:
  - {eval_time: 10m, alertname: SkaldRequestErrors}
  - eval_time: 30m
    alertname: SkaldRequestErrors
    exp_alerts:
    - exp_labels: {severity: critical, job: skald, route: loki_api_v1_push}
      exp_annotations:
        summary: "skald loki_api_v1_push: 20% of requests are failing"
        runbook: docs/runbooks.md#skaldrequesterrors
  - eval_time: 30m
    alertname: SkaldRequestLatency
    exp_alerts:
    - exp_labels: {severity: warning, job: skald, route: loki_api_v1_query}
      exp_annotations:
        summary: "skald loki_api_v1_query: p99 latency is 4.6 s"
        runbook: docs/runbooks.md#skaldrequestlatency
  - {eval_time: 15m, alertname: SkaldPanics}
  - eval_time: 25m
    alertname: SkaldPanics
    exp_alerts:
    - exp_labels: {severity: critical, job: skald}
      exp_annotations:
        summary: "skald: Skald panicked; search its log for panic"
        runbook: docs/runbooks.md#skaldpanics
  - {eval_time: 2h, alertname: SkaldCompactionFailing}
  - eval_time: 5h
    alertname: SkaldCompactionFailing
    exp_alerts:
    - exp_labels: {severity: warning}
      exp_annotations:
        summary: Compaction does not succeed; queries slow down and retention is not applied
        runbook: docs/runbooks.md#skaldcompactionfailing
  - eval_time: 30m
    alertname: SkaldRateLimited
    exp_alerts:
    - exp_labels: {severity: warning, tenant: t}
      exp_annotations:
        summary: Tenant t exceeds its rate limit, so its logs arrive late or are dropped
        runbook: docs/runbooks.md#skaldratelimited
  - eval_time: 30m
    alertname: SkaldEntriesRejected
    exp_alerts:
    - exp_labels: {severity: warning, tenant: u, reason: line_too_long}
      exp_annotations:
        summary: "Tenant u: entries are being rejected: line_too_long"
        runbook: docs/runbooks.md#skaldentriesrejected
  - eval_time: 30m
    alertname: SkaldMemoryRejections
    exp_alerts:
    - exp_labels: {severity: warning, job: skald}
      exp_annotations:
        summary: "skald: pushes are being rejected because ingester.memory_budget is exhausted"
        runbook: docs/runbooks.md#skaldmemoryrejections
  - eval_time: 30m
    alertname: SkaldRulesFail
    exp_alerts:
    - exp_labels: {severity: warning, user: t, rule_group: g}
      exp_annotations:
        summary: "g: rule evaluations are failing; see /prometheus/api/v1/rules for the error"
        runbook: docs/runbooks.md#skaldrulesfail
  - eval_time: 25m
    alertname: SkaldRulesMissed
    exp_alerts:
    - exp_labels: {severity: warning, user: t, rule_group: g}
      exp_annotations:
        summary: "g: rule evaluations were missed, so alerts may not have fired"
        runbook: docs/runbooks.md#skaldrulesmissed
  - eval_time: 30m
    alertname: SkaldChannelFailing
    exp_alerts:
    - exp_labels: {severity: critical, user: t, channel: (Alertmanager)}
      exp_annotations:
        summary: "(Alertmanager): notifications do not reach this channel"
        runbook: docs/runbooks.md#skaldchannelfailing
- interval: 1m
  input_series:
  - series: 'skald_storage_corruptions_total{job="skald"}'
    values: "0x5 1x20"
  - series: 'skald_compactor_quarantined_files{job="skald"}'
    values: "0x5 1x20"
  - series: 'skald_duplicate_processes{job="skald"}'
    values: "0x5 1x20"
  alert_rule_test:
  - eval_time: 15m
    alertname: SkaldCorruptObjects
    exp_alerts:
    - exp_labels: {job: skald, severity: critical}
      exp_annotations:
        summary: "skald: stored objects are missing or corrupt; run skald table check"
        runbook: docs/runbooks.md#skaldcorruptobjects
  - eval_time: 15m
    alertname: SkaldQuarantinedBlocks
    exp_alerts:
    - exp_labels: {job: skald, severity: critical}
      exp_annotations:
        summary: "skald: unreferenced blocks contain entries that are missing from their table; run skald table check"
        runbook: docs/runbooks.md#skaldquarantinedblocks
  - eval_time: 15m
    alertname: SkaldDuplicateProcesses
    exp_alerts:
    - exp_labels: {job: skald, severity: critical}
      exp_annotations:
        summary: "skald: two processes use the same store or ingester name; stop one of them"
        runbook: docs/runbooks.md#skaldduplicateprocesses
- interval: 1m
  input_series:
  - series: 'up{job="skald", instance="a"}'
    values: "1x5 0x30"
  - series: 'loki_build_info{job="skald", instance="a", product="skald"}'
    values: "1x5 stale"
  - series: 'up{job="gone", instance="b"}'
    values: "1x5 stale"
  - series: 'loki_build_info{job="gone", instance="b", product="skald"}'
    values: "1x5 stale"
  # Neither a replaced pod nor an unrelated target may fire the alert.
  - series: 'loki_build_info{job="skald", instance="old", product="skald"}'
    values: "1x5 stale"
  - series: 'up{job="other", instance="c"}'
    values: "0x35"
  - series: 'up{job="collector", instance="d"}'
    values: "1x5 0x30"
  - series: 'promtail_build_info{job="collector", instance="d", product="skald-collector"}'
    values: "1x5 stale"
  - series: 'loki_storage_bytes_used{instance="a"}'
    values: "50x5 90x30"
  - series: 'loki_storage_bytes_total{instance="a"}'
    values: "100x35"
  - series: 'promtail_dropped_entries_total{instance="d", reason="rate_limited"}'
    values: "0x15 7x20"
  - series: 'skald_collector_oldest_unacknowledged_seconds{namespace="other", instance="d"}'
    values: "0+60x35"
  alert_rule_test:
  - {eval_time: 5m, alertname: SkaldProcessDown}
  - eval_time: 20m
    alertname: SkaldProcessDown
    exp_alerts:
    - exp_labels: {severity: critical, job: skald, instance: a}
      exp_annotations:
        summary: "skald a: Skald is down"
        runbook: docs/runbooks.md#skaldprocessdown
    - exp_labels: {severity: critical, job: gone}
      exp_annotations:
        summary: "gone : Skald is down"
        runbook: docs/runbooks.md#skaldprocessdown
  - {eval_time: 5m, alertname: SkaldDiskFilling}
  - eval_time: 20m
    alertname: SkaldDiskFilling
    exp_alerts:
    - exp_labels: {severity: warning, instance: a}
      exp_annotations:
        summary: "a: the disk is 90% full"
        runbook: docs/runbooks.md#skalddiskfilling
  - {eval_time: 5m, alertname: SkaldCollectorDown}
  - eval_time: 20m
    alertname: SkaldCollectorDown
    exp_alerts:
    - exp_labels: {severity: warning, job: collector, instance: d}
      exp_annotations:
        summary: "d: the collector is down"
        runbook: docs/runbooks.md#skaldcollectordown
  - {eval_time: 5m, alertname: SkaldCollectorStalled}
  - eval_time: 20m
    alertname: SkaldCollectorStalled
    exp_alerts:
    - exp_labels: {severity: warning, namespace: other, instance: d}
      exp_annotations:
        summary: "d: the collector cannot deliver entries"
        runbook: docs/runbooks.md#skaldcollectorstalled
  - {eval_time: 5m, alertname: SkaldCollectorDropsEntries}
  - eval_time: 20m
    alertname: SkaldCollectorDropsEntries
    exp_alerts:
    - exp_labels: {severity: critical, instance: d, reason: rate_limited}
      exp_annotations:
        summary: "d: the collector has dropped entries: rate_limited"
        runbook: docs/runbooks.md#skaldcollectordropsentries
- interval: 1m
  input_series:
  - series: 'skald_audit_events_dropped_total{instance="a", class="read"}'
    values: "0x10 7x20"
  alert_rule_test:
  - {eval_time: 5m, alertname: SkaldAuditEventsDropped}
  - eval_time: 20m
    alertname: SkaldAuditEventsDropped
    exp_alerts:
    - exp_labels: {severity: critical, instance: a, class: read}
      exp_annotations:
        summary: "a: audit events of the class read were not stored"
        runbook: docs/runbooks.md#skaldauditeventsdropped
- interval: 1m
  input_series:
  - series: 'skald_auth_file_last_reload_successful{instance="a"}'
    values: "1x10 0x10"
  alert_rule_test:
  - {eval_time: 5m, alertname: SkaldUsersFileInvalid}
  - eval_time: 15m
    alertname: SkaldUsersFileInvalid
    exp_alerts:
    - exp_labels: {severity: critical, instance: a}
      exp_annotations:
        summary: "a: auth.file failed to reload, so revoked access still applies"
        runbook: docs/runbooks.md#skaldusersfileinvalid
- interval: 1m
  input_series:
  - {series: 'skald_ruler_group_stalled_seconds{namespace="a", job="skald", rule_group="g"}', values: "0+60x20"}
  - {series: 'loki_ruler_config_last_reload_successful{job="skald"}', values: "0x20"}
  - {series: 'skald_run_monitor_lag_seconds{job="skald"}', values: "0+60x20"}
  - {series: 'skald_cluster_members{namespace="b", role="distributor"}', values: "1 0x20"}
  # A cluster that never had a ruler needs none.
  - {series: 'skald_cluster_members{namespace="b", role="ruler"}', values: "0x20"}
  - {series: 'skald_health_finding{namespace="b", fault="role_missing"}', values: "_ 1x20"}
  - {series: 'loki_runtime_config_last_reload_successful{instance="a"}', values: "0x20"}
  alert_rule_test:
  - {eval_time: 4m, alertname: SkaldAlertingStalled}
  - eval_time: 5m
    alertname: SkaldAlertingStalled
    exp_alerts:
    - exp_labels: {severity: critical, namespace: a, job: skald}
      exp_annotations:
        summary: "skald: the ruler cannot query logs or read its rules, so alerts on logs cannot start or end"
        runbook: docs/runbooks.md#skaldalertingstalled
  - eval_time: 12m
    alertname: SkaldRulesNotLoaded
    exp_alerts:
    - exp_labels: {severity: warning, job: skald}
      exp_annotations:
        summary: "skald: some rules cannot be loaded, and may not be evaluated"
        runbook: docs/runbooks.md#skaldrulesnotloaded
  - eval_time: 12m
    alertname: SkaldRunMonitorLagging
    exp_alerts:
    - exp_labels: {severity: warning, job: skald}
      exp_annotations:
        summary: "skald: failures and hangs of runs are reported over five minutes late"
        runbook: docs/runbooks.md#skaldrunmonitorlagging
  - eval_time: 4m
    alertname: SkaldRoleMissing
    exp_alerts:
    - exp_labels: {severity: critical, namespace: b, role: distributor}
      exp_annotations:
        summary: "The cluster has no distributor"
        runbook: docs/runbooks.md#skaldrolemissing
  - eval_time: 5m
    alertname: SkaldOverridesInvalid
    exp_alerts:
    - exp_labels: {severity: warning, instance: a}
      exp_annotations:
        summary: "a: runtime_config.file is invalid, so changed limits do not apply"
        runbook: docs/runbooks.md#skaldoverridesinvalid
- interval: 1m
  input_series:
  - {series: 'skald_collector_backlog_entries{instance="stuck", host="h"}', values: "0+9x20"}
  - {series: 'skald_collector_backlog_entries{instance="busy", host="h"}', values: "9x20"}
  - {series: 'promtail_sent_entries_total{instance="busy", host="h"}', values: "0+9x20"}
  alert_rule_test:
  - eval_time: 12m
    alertname: SkaldCollectorStalled
    exp_alerts:
    - exp_labels: {severity: warning, instance: stuck}
      exp_annotations:
        summary: "stuck: the collector cannot deliver entries"
        runbook: docs/runbooks.md#skaldcollectorstalled
- interval: 1m
  input_series:
  - {series: 'skald_health_finding{fault="standing_down", member="lasting"}', values: "1x10"}
  - {series: 'skald_health_finding{fault="standing_down", member="brief"}', values: "_ _ _ _ 1 1 1 stale"}
  alert_rule_test:
  - eval_time: 6m
    alertname: SkaldMemberStandingDown
    exp_alerts:
    - exp_labels: {severity: warning, member: lasting}
      exp_annotations:
        summary: "lasting lacks something that its role needs, and leaves its work to other members"
        runbook: docs/runbooks.md#skaldmemberstandingdown
- interval: 1m
  input_series:
  - series: 'skald_query_frontend_aggregate_failures_total{instance="once"}'
    values: "0x10 1x70"
  - series: 'skald_query_frontend_aggregate_failures_total{instance="a"}'
    values: "0+1x80"
  alert_rule_test:
  - eval_time: 75m
    alertname: SkaldAggregatesFail
    exp_alerts:
    - exp_labels: {severity: warning, instance: a}
      exp_annotations:
        summary: "a: stored aggregates are failing, so dashboards and rules read their logs again"
        runbook: docs/runbooks.md#skaldaggregatesfail
- interval: 1m
  input_series:
  - series: 'skald_ruler_channel_failures_total{user="t", channel="down"}'
    values: "1+2x20"
  - series: 'skald_ruler_channel_failures_total{user="t", channel="recovered"}'
    values: "1 3x20"
  - series: 'skald_ruler_channel_dropped_notifications_total{user="t", channel="refusing"}'
    values: "1x20"
  - series: 'skald_ruler_channel_pending_notifications{user="t", channel="throttling"}'
    values: "1x20"
  - series: 'skald_health_finding{fault="receiver_failing"}'
    values: "1x20"
  alert_rule_test:
  - eval_time: 10m
    alertname: SkaldChannelFailing
    exp_alerts:
    - exp_labels: {severity: critical, user: t, channel: throttling}
      exp_annotations: {summary: "throttling: notifications do not reach this channel", runbook: "docs/runbooks.md#skaldchannelfailing"}
    - exp_labels: {severity: critical, user: t, channel: down}
      exp_annotations: {summary: "down: notifications do not reach this channel", runbook: "docs/runbooks.md#skaldchannelfailing"}
    - exp_labels: {severity: critical, user: t, channel: refusing}
      exp_annotations: {summary: "refusing: notifications do not reach this channel", runbook: "docs/runbooks.md#skaldchannelfailing"}
- interval: 1m
  input_series:
  - {series: skald_cluster_members_behind, values: 2x70}
  alert_rule_test:
  - {eval_time: 30m, alertname: SkaldMembersLeftBehind}
  - eval_time: 65m
    alertname: SkaldMembersLeftBehind
    exp_alerts:
    - exp_labels: {severity: warning}
      exp_annotations: {summary: "2 members still run an older release", runbook: "docs/runbooks.md#skaldmembersleftbehind"}
- name: a server keeps failing to erase a tenant
  interval: 1m
  input_series:
  - {series: skald_tenant_notice_failures_total, values: 0+1x30}
  alert_rule_test:
  - eval_time: 20m
    alertname: SkaldTenantNotErased
    exp_alerts:
    - exp_labels: {severity: warning}
      exp_annotations: {summary: A server cannot catch up with a deleted or restored tenant, runbook: "docs/runbooks.md#skaldtenantnoterased"}
- interval: 1m
  input_series:
  - {series: 'skald_ingester_wal_disk_bytes{job="loki", instance="a", node="shared"}', values: "0x20"}
  - {series: 'skald_ingester_wal_disk_bytes{job="loki", instance="b", node="shared"}', values: "0x20"}
  - {series: 'skald_ingester_wal_disk_bytes{job="loki", instance="c", node="own"}', values: "0x20"}
  - {series: 'skald_ingester_wal_disk_bytes{job="unknown-nodes", instance="d"}', values: "0x20"}
  - {series: 'skald_ingester_wal_disk_bytes{job="unknown-nodes", instance="e"}', values: "0x20"}
  alert_rule_test:
  - eval_time: 16m
    alertname: SkaldReplicasShareNode
    exp_alerts:
    - exp_labels: {severity: warning, job: loki, node: shared}
      exp_annotations:
        summary: "loki: 2 ingesters run on shared, so its loss can lose unflushed entries"
        runbook: docs/runbooks.md#skaldreplicassharenode
- name: two hours without the store raise one alert, during the outage and after it
  interval: 1m
  input_series:
  - {series: 'skald_health_finding{instance="a", fault="store_unavailable"}', values: "1x120 stale"}
  - {series: 'skald_health_finding{instance="b", fault="store_unavailable"}', values: "1x120 stale"}
  - {series: 'loki_objstore_bucket_operations_total', values: "0+60x160"}
  - {series: 'loki_objstore_bucket_operation_failures_total', values: "0+60x120 7200x40"}
  - {series: 'loki_request_duration_seconds_count{route="loki_api_v1_query", status_code="503"}', values: "0+60x120 7200x40"}
  - {series: 'loki_request_duration_seconds_bucket{route="loki_api_v1_query", le="1"}', values: "0x160"}
  - {series: 'loki_request_duration_seconds_bucket{route="loki_api_v1_query", le="5"}', values: "0+60x120 7200x40"}
  - {series: 'loki_request_duration_seconds_bucket{route="loki_api_v1_query", le="+Inf"}', values: "0+60x120 7200x40"}
  - {series: 'skald_ingester_memory_rejections_total', values: "0+60x120 7200x40"}
  - {series: 'loki_discarded_samples_total{reason="rate_limited"}', values: "0+60x120 7200x40"}
  - {series: 'skald_ruler_group_stalled_seconds', values: "0+60x120 0x40"}
  - {series: 'skald_ruler_sync_failures_total', values: "0+60x120 7200x40"}
  - {series: 'loki_ruler_config_last_reload_successful', values: "0x120 1x40"}
  - {series: 'loki_prometheus_rule_evaluation_failures_total', values: "0+60x120 7200x40"}
  - {series: 'skald_run_monitor_lag_seconds', values: "0+60x120 0x40"}
  - {series: 'skald_tenant_notice_failures_total', values: "0+60x120 7200x40"}
  - {series: 'skald_query_frontend_aggregate_failures_total', values: "0+60x120 7200x40"}
  - {series: 'skald_collector_oldest_unacknowledged_seconds', values: "0+60x120 0x40"}
  promql_expr_test:
  - eval_time: 122m
    expr: count by (alertname, member) (ALERTS{alertstate="firing"})
  - eval_time: 160m
    expr: count by (alertname) (max_over_time(ALERTS{alertstate="firing"}[3h]))
    exp_samples: [{labels: '{alertname="SkaldStoreUnavailable"}', value: 1}]
- name: a frozen ingester raises one alert, also when it is later taken for dead
  interval: 1m
  input_series:
  - {series: 'skald_health_finding{instance="a", fault="member_hanging", member="c"}', values: "1x5 stale"}
  - {series: 'skald_health_finding{instance="a", fault="member_down", member="c"}', values: "_x6 1x30"}
  - {series: 'up{instance="c"}', values: "0x30"}
  - {series: 'loki_build_info{instance="c", product="skald"}', values: "1 stale"}
  promql_expr_test:
  - eval_time: 7m
    expr: count by (alertname, member) (ALERTS{alertstate="firing"})
    exp_samples:
    - {labels: '{alertname="SkaldMemberDown", member="c"}', value: 1}
  - eval_time: 30m
    expr: count by (alertname) (max_over_time(ALERTS{alertstate="firing"}[3h]))
    exp_samples: [{labels: '{alertname="SkaldMemberDown"}', value: 1}]
- name: a member that is cut off does not accuse the others
  interval: 1m
  input_series:
  - {series: 'skald_health_finding{instance="a", fault="member_down", member="c"}', values: "1x5"}
  - {series: 'skald_health_finding{instance="b", fault="member_down", member="c"}', values: "1x5"}
  - {series: 'skald_health_finding{instance="c", fault="member_down", member="a"}', values: "1x5"}
  - {series: 'skald_health_finding{instance="c", fault="member_down", member="b"}', values: "1x5"}
  promql_expr_test:
  - eval_time: 5m
    expr: count by (alertname, member) (ALERTS{alertstate="firing"})
    exp_samples:
    - {labels: '{alertname="SkaldMemberDown", member="c"}', value: 1}
- name: a full disk silences only the alerts that repeat it
  interval: 1m
  input_series:
  - {series: 'skald_health_finding{instance="a", fault="disk_full", member="a"}', values: "1x20"}
  - {series: 'loki_storage_bytes_used', values: "100x20"}
  - {series: 'loki_storage_bytes_total', values: "100x20"}
  - {series: 'skald_health_finding{instance="a", fault="clock_skew", member="b"}', values: "1x20"}
  - {series: 'skald_auth_file_last_reload_successful', values: "0x20"}
  promql_expr_test:
  - eval_time: 20m
    expr: count by (alertname, member) (ALERTS{alertstate="firing"})
    exp_samples:
    - {labels: '{alertname="SkaldDiskFull", member="a"}', value: 1}
    - {labels: '{alertname="SkaldClockSkew", member="b"}', value: 1}
    - {labels: '{alertname="SkaldUsersFileInvalid"}', value: 1}
- name: the other findings have their alerts
  interval: 1m
  input_series:
  - {series: 'skald_health_finding{instance="a", fault="wal_failing", member="a"}', values: "1x10"}
  - {series: 'skald_health_finding{instance="a", fault="store_refusing"}', values: "1x10"}
  - {series: 'skald_health_finding{instance="a", fault="flush_failing", member="b"}', values: "1x10"}
  - {series: 'skald_health_finding{instance="a", fault="flush_failing", member="c"}', values: "1x10"}
  - {series: 'skald_health_finding{namespace="other", fault="compaction_failing"}', values: "1x70"}
  promql_expr_test:
  - eval_time: 2m
    expr: count by (alertname, member) (ALERTS{alertstate="firing"})
  - eval_time: 10m
    expr: count by (alertname, member) (ALERTS{alertstate="firing"})
    exp_samples:
    - {labels: '{alertname="SkaldWalFailing", member="a"}', value: 1}
    - {labels: '{alertname="SkaldStoreRefusing"}', value: 1}
    - {labels: '{alertname="SkaldFlushesFail"}', value: 1}
  - eval_time: 65m
    expr: count by (alertname, member) (ALERTS{alertstate="firing"})
    exp_samples:
    - {labels: '{alertname="SkaldCompactionFailing"}', value: 1}
- name: errors of the store that no finding explains raise an alert
  interval: 1m
  input_series:
  - {series: 'skald_health_findings', values: "0x20"}
  - {series: 'loki_objstore_bucket_operations_total', values: "0+100x20"}
  - {series: 'loki_objstore_bucket_operation_failures_total', values: "0+20x20"}
  - {series: 'skald_health_finding{instance="a", fault="member_down", member="brief"}', values: "_x4 1 1 stale"}
  promql_expr_test:
  - eval_time: 12m
    expr: count by (alertname, member) (ALERTS{alertstate="firing"})
    exp_samples:
    - {labels: '{alertname="SkaldStoreErrors"}', value: 1}
- name: a stalled ruler raises one alert
  interval: 1m
  input_series:
  - {series: 'skald_ruler_group_stalled_seconds', values: "0+60x30"}
  - {series: 'loki_ruler_config_last_reload_successful', values: "0x30"}
  - {series: 'loki_prometheus_rule_evaluation_failures_total', values: "0+1x30"}
  - {series: 'skald_run_monitor_lag_seconds', values: "0+60x30"}
  promql_expr_test:
  - eval_time: 30m
    expr: count by (alertname) (max_over_time(ALERTS{alertstate="firing"}[3h]))
    exp_samples: [{labels: '{alertname="SkaldAlertingStalled"}', value: 1}]
- name: failures of the monitor raise no alert while it keeps up with the runs
  interval: 1m
  input_series:
  - {series: 'skald_run_monitor_failures_total', values: "0+6x30"}
  - {series: 'skald_run_monitor_lag_seconds', values: "10x30"}
  promql_expr_test:
  - eval_time: 30m
    expr: count by (alertname, member) (ALERTS{alertstate="firing"})
- name: failing pushes raise an alert unless another names their cause
  interval: 1m
  input_series:
  - {series: 'skald_health_finding{namespace="a", fault="pushes_failing"}', values: "1x30"}
  - {series: 'skald_health_finding{namespace="b", fault="pushes_failing"}', values: "1x30"}
  - {series: 'skald_ingester_memory_rejections_total{namespace="b"}', values: "0+1x30"}
  promql_expr_test:
  - eval_time: 30m
    expr: count by (alertname, namespace) (ALERTS{alertstate="firing"})
    exp_samples:
    - {labels: '{alertname="SkaldPushesFail", namespace="a"}', value: 1}
    - {labels: '{alertname="SkaldMemoryRejections", namespace="b"}', value: 1}
- name: a finding that lasts raises its alert
  interval: 1m
  input_series:
  - {series: 'skald_health_finding{fault="ingesters_missing"}', values: "1x30"}
  - {series: 'skald_health_finding{fault="entries_lost"}', values: "1x30"}
  - {series: 'skald_health_finding{fault="rules_not_loaded"}', values: "1x30"}
  - {series: 'skald_health_finding{fault="remote_write_failing"}', values: "1x30"}
  - {series: 'skald_health_finding{fault="pushes_unauthorized"}', values: "1x30"}
  promql_expr_test:
  - eval_time: 30m
    expr: count by (alertname) (ALERTS{alertstate="firing"})
    exp_samples:
    - {labels: '{alertname="SkaldIngestersMissing"}', value: 1}
    - {labels: '{alertname="SkaldEntriesLost"}', value: 1}
    - {labels: '{alertname="SkaldRulesNotLoaded"}', value: 1}
    - {labels: '{alertname="SkaldRemoteWriteFailing"}', value: 1}
    - {labels: '{alertname="SkaldPushesUnauthorized"}', value: 1}
- name: a slow restart, an overlapping start and a stray push raise no alert
  interval: 1m
  input_series:
  - {series: 'skald_health_finding{fault="ingesters_missing"}', values: "1x5 stale"}
  - {series: 'skald_health_finding{fault="entries_lost"}', values: "1 stale"}
  - {series: 'skald_health_finding{fault="pushes_unauthorized"}', values: "1 1 stale"}
  promql_expr_test:
  - eval_time: 30m
    expr: count by (alertname) (max_over_time(ALERTS{alertstate="firing"}[1h]))
