# The lines are recorded from Airflow 2.11 and 3.4.
rule_files: [../airflow.yaml]
evaluation_interval: 1m
tests:
- name: fires on a sustained error rate of Airflow 2
  input_series:
  - series: '{namespace="airflow", app="airflow"}'
    values:
    - line: "[2027-01-04T15:23:58.189+0000] {dagrun.py:823} ERROR - Marking run <DagRun no_retries @ 2027-01-04 15:23:52.796974+00:00: manual__2027-01-04T15:23:52.796974+00:00, state:running, queued_at: 2027-01-04 15:23:52.809048+00:00. externally triggered: True> failed"
      count: 90
      steps: 12
    - {steps: 10}
  alert_rule_test:
  - {eval_time: 4m, alertname: HighErrorRate}
  - {eval_time: 12m, alertname: HighErrorRate, exp_alerts: [{exp_labels: {severity: warning}}]}
  - {eval_time: 20m, alertname: HighErrorRate}
- name: fires on a sustained error rate of Airflow 3
  input_series:
  - series: '{namespace="airflow", app="airflow"}'
    values:
    - line: "2027-01-04 15:22:51.786119+00:00 [error    ] Task failed with exception     [task] dag_id=no_retries error_detail=[{'exc_type': 'ValueError', 'exc_value': 'Input contains NaN in column age', 'exc_notes': [], 'syntax_error': None, 'is_cause': False, 'frames': [{'filename': '/opt/airflow/dags/situations.py', 'lineno': 46, 'name': 'fail', 'line': 'raise __builtins__[kind](message)'}], 'is_group': False, 'exceptions': []}] loc=task_runner.py:1777 map_index=-1 run_id=manual__2027-01-04T15:22:43.080901+00:00 task_id=train ti_id=01a2e14b-ae45-7b3f-9683-ba4fe770f83d try_number=1"
      count: 90
      steps: 12
    - {steps: 10}
  alert_rule_test:
  - {eval_time: 4m, alertname: HighErrorRate}
  - {eval_time: 12m, alertname: HighErrorRate, exp_alerts: [{exp_labels: {severity: warning}}]}
  - {eval_time: 20m, alertname: HighErrorRate}
- name: fires on a sustained error rate of Airflow 3 in JSON
  input_series:
  - series: '{namespace="airflow", app="airflow"}'
    values:
    - line: "{\"timestamp\":\"2027-01-04T15:31:12.076902Z\",\"level\":\"error\",\"event\":\"Task failed with exception\",\"map_index\":-1,\"ti_id\":\"01a2e153-4389-7a96-b0e3-e0e141f8fafd\",\"run_id\":\"manual__2027-01-04T15:31:00.048936+00:00\",\"task_id\":\"train\",\"dag_id\":\"no_retries\",\"try_number\":1,\"logger\":\"task\",\"filename\":\"task_runner.py\",\"lineno\":1777,\"error_detail\":[{\"exc_type\":\"ValueError\",\"exc_value\":\"Input contains NaN in column age\",\"exc_notes\":[],\"syntax_error\":null,\"is_cause\":false,\"frames\":[{\"filename\":\"/opt/airflow/dags/situations.py\",\"lineno\":48,\"name\":\"fail\",\"line\":\"raise getattr(builtins, kind)(message)\"}],\"is_group\":false,\"exceptions\":[]}]}"
      count: 90
      steps: 12
    - {steps: 10}
  alert_rule_test:
  - {eval_time: 4m, alertname: HighErrorRate}
  - {eval_time: 12m, alertname: HighErrorRate, exp_alerts: [{exp_labels: {severity: warning}}]}
  - {eval_time: 20m, alertname: HighErrorRate}
- name: is quiet while Airflow is healthy
  input_series:
  - series: '{namespace="airflow", pod="scheduler-2"}'
    values:
    - line: "[2027-01-04T15:23:41.922+0000] {scheduler_job_runner.py:1993} INFO - Adopting or resetting orphaned tasks for active dag runs"
      count: 90
      steps: 25
  - series: '{namespace="airflow", pod="scheduler-3"}'
    values:
    - line: "2027-01-04T15:22:37.940074Z [info     ] Adopting or resetting orphaned tasks for active dag runs [airflow.jobs.scheduler_job_runner.SchedulerJobRunner] loc=scheduler_job_runner.py:3784"
      count: 90
      steps: 25
  - series: '{namespace="airflow", pod="dag-processor"}'
    values:
    - line: "Bundle       File Path        PID  Current Duration      # DAGs    # Errors  Last Duration    Last Run At"
      count: 90
      steps: 25
  alert_rule_test:
  - {eval_time: 24m, alertname: HighErrorRate}
  - {eval_time: 24m, alertname: AirflowSilent}
- name: fires on absent logs
  input_series:
  - series: '{namespace="airflow", app="airflow"}'
    values: ["2027-01-04T15:22:37.940074Z [info     ] Adopting or resetting orphaned tasks for active dag runs [airflow.jobs.scheduler_job_runner.SchedulerJobRunner] loc=scheduler_job_runner.py:3784"]
  alert_rule_test:
  - {eval_time: 15m, alertname: AirflowSilent}
  - eval_time: 21m
    alertname: AirflowSilent
    exp_alerts: [{exp_labels: {namespace: airflow, severity: warning}}]
- name: is quiet without Airflow
  input_series: []
  alert_rule_test:
  - {eval_time: 21m, alertname: AirflowSilent}
