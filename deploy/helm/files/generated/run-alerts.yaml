# Subscriptions to the incidents of runs, and an alert on nodes. Alertmanager gets the labels `run`, `status`, `owner` and `category` to route by.
# The channel `default` hears of runs without this file. Tests: tests/runs.yaml, and `cargo system-test dashboards`.
groups:
- name: runs
  interval: 15s
  query_offset: 5s
  rules:
  # Each of these four leaves out the failures of those before it, because Alertmanager gets the notifications of all rules.
  - alert: AirflowDAGFailure
    expr: '{__event__="run"} |= `"status":"failed"` |= `"by":"dag_run"` or `"by":"dag_file"`'
    labels: {severity: critical}
    annotations: {skald_subscription: all}
  - alert: TrainingJobOOM
    expr: '{__event__="run"} |= `"status":"failed"` !~ `"by":"dag_(run|file)"` |= `"category":"out_of_memory"`'
    labels: {severity: warning}
    annotations: {skald_subscription: all}
  - alert: MLflowExperimentFailed
    expr: '{__event__="run"} |= `"status":"failed"` !~ `"by":"dag_(run|file)"|"category":"out_of_memory"` |= `"MLflow":"`'
    labels: {severity: critical}
    annotations: {skald_subscription: all}
  - alert: RunFailed
    expr: '{__event__="run"} |= `"status":"failed"` !~ `"by":"dag_(run|file)"|"category":"out_of_memory"|"MLflow":"`'
    labels: {severity: warning}
    annotations: {skald_subscription: all}
  - alert: RunStalled
    expr: '{__event__="run"} |~ `"status":"(stalled|lost)"`'
    labels: {severity: warning}
    annotations: {skald_subscription: all}
  - alert: RunDiverged
    expr: '{__event__="run"} |= `"status":"diverged"`'
    labels: {severity: warning}
    annotations: {skald_subscription: all}
  - alert: RunCannotStart
    expr: '{__event__="run"} |= `"status":"waiting"` |= `"incident":`'
    labels: {severity: warning}
    annotations: {skald_subscription: all}
  - alert: RunKeepsCrashing
    expr: '{__event__="run"} |= `"event":"interrupted"` |= `"incident":`'
    labels: {severity: warning}
    annotations: {skald_subscription: all}
  - alert: NodeSuspect
    expr: topk by (node) (1, sum by (node, evidence) (count_over_time({__event__="node"} | json node, evidence [5m]))) > 0
    labels:
      severity: warning
      evidence: ""
    annotations:
      summary: "Node {{ $labels.node }} is suspect"
      description: "In the last 7 days: {{ $labels.evidence }}"
      skald_view: tab=runs&run_group=node&from=now-7d&to=now
