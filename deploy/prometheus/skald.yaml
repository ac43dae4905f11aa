# Alerts on Skald's own health, for Prometheus. The first four are those that Loki's dashboards come with, on the same metrics.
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
      summary: "{{ $labels.job }} {{ $labels.route }}: {{ printf \"%.0f\" $value }} % of the requests fail"
      runbook_url: https://github.com/skald-logs/skald/blob/main/docs/runbooks.md#skaldrequesterrors
  - alert: SkaldRequestLatency
    expr: |
      histogram_quantile(0.99, sum by (namespace, job, route, le)
        (rate(loki_request_duration_seconds_bucket{route!~"(?i).*tail.*"}[5m]))) > 1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.job }} {{ $labels.route }}: one request in a hundred takes {{ printf \"%.1f\" $value }} s or more"
      runbook_url: https://github.com/skald-logs/skald/blob/main/docs/runbooks.md#skaldrequestlatency
  - alert: SkaldPanics
    expr: sum by (namespace, job) (increase(loki_panic_total[10m])) > 0
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.job }}: a part of Skald has ended by an error of its own; look for panic in its log"
      runbook_url: https://github.com/skald-logs/skald/blob/main/docs/runbooks.md#skaldpanics
  - alert: SkaldCompactorDoesNotRun
    expr: time() - max(loki_boltdb_shipper_compact_tables_operation_last_successful_run_timestamp_seconds) > 3 * 3600
    for: 1h
    labels: {severity: critical}
    annotations:
      summary: Tables have not been compacted for 3 hours; queries get slower, and nothing expires
      runbook_url: https://github.com/skald-logs/skald/blob/main/docs/runbooks.md#skaldcompactordoesnotrun
  - alert: SkaldEntriesRefused
    expr: sum by (tenant, reason) (rate(loki_discarded_samples_total[5m])) > 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "entries of tenant {{ $labels.tenant }} are refused: {{ $labels.reason }}"
      runbook_url: https://github.com/skald-logs/skald/blob/main/docs/runbooks.md#skaldentriesrefused
  - alert: SkaldMemoryRefusals
    expr: sum by (namespace, job) (rate(skald_ingester_memory_refusals_total[5m])) > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.job }}: pushes are refused, because the ingester has no memory left (ingester.memory_budget)"
      runbook_url: https://github.com/skald-logs/skald/blob/main/docs/runbooks.md#skaldmemoryrefusals
  - alert: SkaldRulesFail
    expr: sum by (user, rule_group) (rate(loki_prometheus_rule_evaluation_failures_total[5m])) > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "rules of {{ $labels.rule_group }} fail; /prometheus/api/v1/rules says why"
      runbook_url: https://github.com/skald-logs/skald/blob/main/docs/runbooks.md#skaldrulesfail
  - alert: SkaldRulesMissed
    expr: sum by (user, rule_group) (increase(loki_prometheus_rule_group_iterations_missed_total[10m])) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.rule_group }} was not evaluated for so long that alerts may be missing"
      runbook_url: https://github.com/skald-logs/skald/blob/main/docs/runbooks.md#skaldrulesmissed
  - alert: SkaldAlertsDoNotArrive
    expr: sum by (user, alertmanager) (rate(loki_prometheus_notifications_errors_total[5m])) > 0
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.alertmanager }} does not take alerts"
      runbook_url: https://github.com/skald-logs/skald/blob/main/docs/runbooks.md#skaldalertsdonotarrive
  - alert: SkaldCorruptObjects
    expr: sum by (namespace, job) (increase(skald_storage_corruptions_total[1h])) > 0
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.job }}: stored objects are missing or corrupt; run skald table check"
      runbook_url: https://github.com/skald-logs/skald/blob/main/docs/runbooks.md#skaldcorruptobjects
  - alert: SkaldQuarantinedBlocks
    expr: max by (namespace, job) (skald_compactor_quarantined_files) > 0
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.job }}: unreferenced blocks hold entries that their table lacks; run skald table check"
      runbook_url: https://github.com/skald-logs/skald/blob/main/docs/runbooks.md#skaldquarantinedblocks
  - alert: SkaldClockJumped
    expr: max by (namespace, job) (skald_retention_clock_jump_seconds) > 0
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.job }}: the clock has jumped ahead, and retention is paused"
      runbook_url: https://github.com/skald-logs/skald/blob/main/docs/runbooks.md#skaldclockjumped
  - alert: SkaldDuplicateProcesses
    expr: max by (namespace, job) (skald_duplicate_processes) > 0
    for: 3m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.job }}: two processes use one store or one ingester name; stop one of them"
      runbook_url: https://github.com/skald-logs/skald/blob/main/docs/runbooks.md#skaldduplicateprocesses
  - alert: SkaldProcessDown
    expr: |
      up == 0 and on (namespace, job, instance) max_over_time(loki_build_info{product="skald"}[6h])
        or max by (namespace, job) (max_over_time(loki_build_info{product="skald"}[6h])) unless on (namespace, job) up
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.job }} {{ $labels.instance }}: Skald is down"
      runbook_url: https://github.com/skald-logs/skald/blob/main/docs/runbooks.md#skaldprocessdown
  - alert: SkaldDiskFilling
    expr: 100 * loki_storage_bytes_used / loki_storage_bytes_total > 85
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: the disk is {{ printf \"%.0f\" $value }} % full"
      runbook_url: https://github.com/skald-logs/skald/blob/main/docs/runbooks.md#skalddiskfilling
  - alert: SkaldFlushesFail
    expr: sum by (namespace, job, instance) (rate(skald_ingester_flushes_total{outcome="error"}[5m])) > 0
    for: 10m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }}: flushes fail; pushes are refused once the ingester's memory is full"
      runbook_url: https://github.com/skald-logs/skald/blob/main/docs/runbooks.md#skaldflushesfail
  - alert: SkaldCollectorDown
    expr: up == 0 and on (namespace, job, instance) max_over_time(promtail_build_info{product="skald-collector"}[6h])
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: the collector is down"
      runbook_url: https://github.com/skald-logs/skald/blob/main/docs/runbooks.md#skaldcollectordown
  - alert: SkaldCollectorStalled
    expr: skald_collector_oldest_unacknowledged_seconds > 300
    for: 5m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.instance }}: the collector cannot deliver its entries"
      runbook_url: https://github.com/skald-logs/skald/blob/main/docs/runbooks.md#skaldcollectorstalled
  - alert: SkaldCollectorDropsEntries
    expr: sum by (namespace, job, instance, reason) (increase(promtail_dropped_entries_total[15m])) > 0
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.instance }}: the collector has dropped entries: {{ $labels.reason }}"
      runbook_url: https://github.com/skald-logs/skald/blob/main/docs/runbooks.md#skaldcollectordropsentries
