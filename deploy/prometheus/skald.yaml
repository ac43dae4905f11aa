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
  - alert: SkaldRequestLatency
    expr: |
      histogram_quantile(0.99, sum by (namespace, job, route, le)
        (rate(loki_request_duration_seconds_bucket{route!~"(?i).*tail.*"}[5m]))) > 1
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.job }} {{ $labels.route }}: one request in a hundred takes {{ printf \"%.1f\" $value }} s or more"
  - alert: SkaldPanics
    expr: sum by (namespace, job) (increase(loki_panic_total[10m])) > 0
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.job }}: a part of Skald has ended by an error of its own; look for panic in its log"
  - alert: SkaldCompactorDoesNotRun
    expr: time() - max(loki_boltdb_shipper_compact_tables_operation_last_successful_run_timestamp_seconds) > 3 * 3600
    for: 1h
    labels: {severity: critical}
    annotations:
      summary: Tables have not been compacted for 3 hours; queries get slower, and nothing expires
  - alert: SkaldEntriesRefused
    expr: sum by (tenant, reason) (rate(loki_discarded_samples_total[5m])) > 0
    for: 15m
    labels: {severity: warning}
    annotations:
      summary: "entries of tenant {{ $labels.tenant }} are refused: {{ $labels.reason }}"
  - alert: SkaldMemoryRefusals
    expr: sum by (namespace, job) (rate(skald_ingester_memory_refusals_total[5m])) > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.job }}: pushes are refused, because the ingester has no memory left (ingester.memory_budget)"
  - alert: SkaldRulesFail
    expr: sum by (user, rule_group) (rate(loki_prometheus_rule_evaluation_failures_total[5m])) > 0
    for: 10m
    labels: {severity: warning}
    annotations:
      summary: "rules of {{ $labels.rule_group }} fail; /prometheus/api/v1/rules says why"
  - alert: SkaldRulesMissed
    expr: sum by (user, rule_group) (increase(loki_prometheus_rule_group_iterations_missed_total[10m])) > 0
    labels: {severity: warning}
    annotations:
      summary: "{{ $labels.rule_group }} was not evaluated for so long that alerts may be missing"
  - alert: SkaldAlertsDoNotArrive
    expr: sum by (user, alertmanager) (rate(loki_prometheus_notifications_errors_total[5m])) > 0
    for: 5m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.alertmanager }} does not take alerts"
  - alert: SkaldCorruptObjects
    expr: sum by (namespace, job) (increase(skald_storage_corruptions_total[1h])) > 0
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.job }}: stored objects are missing or corrupt; run skald table check"
  - alert: SkaldQuarantinedBlocks
    expr: max by (namespace, job) (skald_compactor_quarantined_files) > 0
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.job }}: unreferenced blocks hold entries that their table lacks; run skald table check"
  - alert: SkaldClockJumped
    expr: max by (namespace, job) (skald_retention_clock_jump_seconds) > 0
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.job }}: the clock has jumped ahead, and retention is paused"
  - alert: SkaldDuplicateProcesses
    expr: max by (namespace, job) (skald_duplicate_processes) > 0
    for: 3m
    labels: {severity: critical}
    annotations:
      summary: "{{ $labels.job }}: two processes use one store or one ingester name; stop one of them"
