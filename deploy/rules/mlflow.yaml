# Alerts on MLflow logs in the `ml-platform` namespace. Tests: tests/mlflow.yaml.
groups:
- name: mlflow
  rules:
  - alert: MLflowExperimentFailed
    expr: sum(count_over_time({namespace="ml-platform", app="mlflow"} |= "experiment failed" [5m])) > 0
    labels:
      severity: critical
    annotations:
      summary: An MLflow experiment has failed
      lines: "{{ samples 3 }}"
  - alert: MLflowServerErrors
    expr: sum(count_over_time({namespace="ml-platform", app="mlflow"} |~ "(?i)internal server error" [5m])) > 5
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: MLflow is returning internal server errors
      description: "{{ $value }} requests failed in the last 5 minutes."
      lines: "{{ samples 3 }}"
