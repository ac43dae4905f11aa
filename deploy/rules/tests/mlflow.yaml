# The lines are recorded from MLflow 3.19.
rule_files: [../mlflow.yaml]
evaluation_interval: 1m
tests:
- name: fires on server errors under uvicorn
  input_series:
  - series: '{namespace="ml-platform", app="mlflow"}'
    values:
    - line: "2027/01/04 15:26:53 INFO:     127.0.0.1:56510 - \"PUT /api/2.0/mlflow-artifacts/artifacts/models/churn/model.pkl HTTP/1.1\" 500 Internal Server Error"
      count: 3
      steps: 10
  alert_rule_test:
  - {eval_time: 1m, alertname: MLflowServerErrors}
  - {eval_time: 9m, alertname: MLflowServerErrors, exp_alerts: [{exp_labels: {severity: warning}}]}
- name: fires on server errors under gunicorn
  input_series:
  - series: '{namespace="ml-platform", app="mlflow"}'
    values:
    - line: "127.0.0.1 - - [04/Jan/2027:15:27:10 +0000] \"POST /api/2.0/mlflow/experiments/search HTTP/1.1\" 503 835 \"-\" \"Python-urllib/3.11\""
      count: 3
      steps: 10
  alert_rule_test:
  - {eval_time: 1m, alertname: MLflowServerErrors}
  - {eval_time: 9m, alertname: MLflowServerErrors, exp_alerts: [{exp_labels: {severity: warning}}]}
- name: is quiet on other responses
  input_series:
  - series: '{namespace="ml-platform", app="mlflow", pod="uvicorn"}'
    values:
    - line: "2027/01/04 15:26:42 INFO:     127.0.0.1:45406 - \"GET /api/2.0/mlflow/experiments/get-by-name?experiment_name=churn HTTP/1.1\" 404 Not Found"
      count: 3
      steps: 10
  - series: '{namespace="ml-platform", app="mlflow", pod="gunicorn"}'
    values:
    - line: "127.0.0.1 - - [04/Jan/2027:15:27:10 +0000] \"GET /health HTTP/1.1\" 200 2 \"-\" \"Python-urllib/3.11\""
      count: 3
      steps: 10
  alert_rule_test:
  - {eval_time: 9m, alertname: MLflowServerErrors}
