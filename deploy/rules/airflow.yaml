# Alerts on Airflow logs in the `airflow` namespace. AirflowDAGFailure is in runs.yaml. Tests: tests/airflow.yaml.
groups:
- name: airflow
  rules:
  - alert: HighErrorRate
    # Airflow 2 writes `ERROR`, and Airflow 3 `[error    ]` or JSON.
    expr: sum(rate({namespace="airflow"} | detected_level=~"error|critical|fatal" [5m])) > 1
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: High error rate in Airflow
      description: Airflow is logging {{ $value | printf "%.1f" }} errors per second.
      lines: "{{ samples 3 }}"
  - alert: AirflowSilent
    # An idle scheduler logs every five minutes. Silence means that it is stuck or that its logs are not being delivered.
    # The first half keeps a deployment without Airflow quiet.
    expr: |-
      sum by (namespace) (count_over_time({namespace="airflow"}[1d])) > 0
        unless sum by (namespace) (count_over_time({namespace="airflow"}[15m]))
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: No Airflow logs received for 15 minutes
