# Alerts on the ML platform's logs, keyed by the name suffix of their PrometheusRule. See deploy/rules for more.
# Loki setup guides commonly define an object named `loki-alerts`, and applying one replaces all of its groups. The
# other alerts therefore use a separate object.
alerts:
  groups:
    - name: loki
      rules:
        - alert: HighErrorRate
          expr: |
            sum(rate({namespace="airflow"} |= "ERROR" [5m])) > 1
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: "High error rate in Airflow"
            description: "Airflow error rate is {{ $value }} errors/sec"
            lines: "{{ samples 3 }}"
platform-alerts:
  groups:
    - name: ml-platform
      rules:
        - alert: MLflowExperimentFailed
          expr: |
            sum by (app) (count_over_time({namespace="ml-platform", app="mlflow"} |= "experiment failed" [5m])) > 0
          labels:
            severity: critical
          annotations:
            summary: "An MLflow experiment failed"
            lines: "{{ samples 3 }}"
        - alert: AirflowDAGFailure
          expr: |
            sum by (job) (count_over_time({namespace="airflow"} |~ "DAG.*failed" [10m])) > 0
          labels:
            severity: critical
          annotations:
            summary: "An Airflow DAG failed: {{ $labels.job }}"
            lines: "{{ samples 3 }}"
        - alert: TrainingJobOOM
          expr: |
            sum by (job) (count_over_time({namespace="ml-platform"} |= "OOMKilled" [5m])) > 0
          labels:
            severity: warning
          annotations:
            summary: "A training job ran out of memory: {{ $labels.job }}"
            lines: "{{ samples 3 }}"
