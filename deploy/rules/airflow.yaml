# Alerts on Airflow logs in the `airflow` namespace. Tests: tests/airflow.yaml.
groups:
- name: airflow
  rules:
  - alert: HighErrorRate
    expr: sum(rate({namespace="airflow"} |= "ERROR" [5m])) > 1
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: High error rate in Airflow
      description: Airflow is logging {{ $value | printf "%.1f" }} errors per second.
      lines: "{{ samples 3 }}"
  - alert: AirflowDAGFailure
    expr: sum(count_over_time({namespace="airflow"} |~ "DAG.*failed" [10m])) > 0
    labels:
      severity: critical
    annotations:
      summary: A DAG has failed
      lines: "{{ samples 3 }}"
  - alert: AirflowSilent
    # The scheduler logs every heartbeat. Silence means that it is stuck or that its logs are not being delivered.
    expr: absent_over_time({namespace="airflow"}[15m])
    for: 5m
    labels:
      severity: warning
    annotations:
      summary: No Airflow logs received for 15 minutes
