# Alerts on the ML platform's logs, keyed by the name suffix of their PrometheusRule. Their tests are in deploy/rules.
# Loki setup guides commonly define an object named `loki-alerts`, and applying one replaces all of its groups. The
# other alerts therefore use a separate object.
alerts:
  groups:
    - name: loki
      rules:
        - alert: HighErrorRate
          expr: |
            sum(rate({namespace="airflow"} | detected_level=~"error|critical|fatal" [5m])) > 1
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
        - alert: MLflowServerErrors
          expr: |
            sum(count_over_time({namespace="ml-platform", app="mlflow"} |~ `HTTP/[0-9.]+" 5[0-9][0-9] ` [5m])) > 5
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: "MLflow is returning server errors"
            description: "{{ $value }} requests failed in the last 5 minutes."
            lines: "{{ samples 3 }}"
