rule_files: [../mlflow.yaml]
evaluation_interval: 1m
tests:
- name: fires on failed experiment
  input_series:
  - series: '{namespace="ml-platform", app="mlflow"}'
    values: ["run 7: experiment failed: no such table", {line: "GET /health 200", steps: 9}]
  alert_rule_test:
  - eval_time: 1m
    alertname: MLflowExperimentFailed
    exp_alerts:
    - exp_labels: {severity: critical}
      exp_annotations:
        summary: An MLflow experiment has failed
        lines: "run 7: experiment failed: no such table"
  - {eval_time: 6m, alertname: MLflowExperimentFailed}
- name: fires on internal server errors
  input_series:
  - series: '{namespace="ml-platform", app="mlflow"}'
    values: [{line: "POST /api/2.0/mlflow/runs/create: Internal Server Error", count: 3, steps: 10}]
  alert_rule_test:
  - {eval_time: 1m, alertname: MLflowServerErrors}
  - eval_time: 9m
    alertname: MLflowServerErrors
    exp_alerts: [{exp_labels: {severity: warning}}]
