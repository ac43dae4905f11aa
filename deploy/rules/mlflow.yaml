# An alert on MLflow's server in the `ml-platform` namespace. MLflowExperimentFailed is in runs.yaml. Tests: tests/mlflow.yaml.
groups:
- name: mlflow
  rules:
  - alert: MLflowServerErrors
    # uvicorn logs each request. gunicorn needs `--gunicorn-opts "--access-logfile -"`.
    expr: sum(count_over_time({namespace="ml-platform", app="mlflow"} |~ `HTTP/[0-9.]+" 5[0-9][0-9] ` [5m])) > 5
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: MLflow is returning server errors
      description: "{{ $value }} requests failed in the last 5 minutes."
      lines: "{{ samples 3 }}"
