rule_files: [../airflow.yaml]
evaluation_interval: 1m
tests:
- name: fires on sustained error rate
  input_series:
  - series: '{namespace="airflow", app="scheduler"}'
    values: [{line: "ERROR - task {n} failed", count: 90, steps: 12}, {steps: 10}]
  alert_rule_test:
  - {eval_time: 4m, alertname: HighErrorRate}
  - eval_time: 12m
    alertname: HighErrorRate
    exp_alerts: [{exp_labels: {severity: warning}}]
  - {eval_time: 20m, alertname: HighErrorRate}
- name: fires on DAG failure with sample line
  input_series:
  - series: '{namespace="airflow", app="scheduler"}'
    values: ["INFO - DAG etl started", "ERROR - DAG etl has failed", {line: "INFO - heartbeat", steps: 20}]
  alert_rule_test:
  - {eval_time: 0m, alertname: AirflowDAGFailure}
  - eval_time: 2m
    alertname: AirflowDAGFailure
    exp_alerts:
    - exp_labels: {severity: critical}
      exp_annotations: {summary: A DAG has failed, lines: "ERROR - DAG etl has failed"}
  - {eval_time: 12m, alertname: AirflowDAGFailure}
- name: fires on absent logs
  input_series:
  - series: '{namespace="airflow", app="scheduler"}'
    values: ["INFO - heartbeat"]
  alert_rule_test:
  - {eval_time: 15m, alertname: AirflowSilent}
  - eval_time: 21m
    alertname: AirflowSilent
    exp_alerts: [{exp_labels: {namespace: airflow, severity: warning}}]
