rule_files: [../training.yaml]
evaluation_interval: 1m
tests:
- name: fires on host and GPU out-of-memory errors
  input_series:
  - series: '{namespace="ml-platform", app="bert", pod="bert-0"}'
    values: ["Last State: Terminated, Reason: OOMKilled"]
  - series: '{namespace="ml-platform", app="gpt", pod="gpt-1"}'
    values: ["RuntimeError: CUDA out of memory. Tried to allocate 2.00 GiB"]
  alert_rule_test:
  - eval_time: 1m
    alertname: TrainingJobOOM
    exp_alerts: [{exp_labels: {app: bert, pod: bert-0, severity: warning}}]
  - eval_time: 1m
    alertname: TrainingJobOutOfGpuMemory
    exp_alerts: [{exp_labels: {app: gpt, pod: gpt-1, severity: warning}}]
  - {eval_time: 6m, alertname: TrainingJobOOM}
- name: fires on NaN loss
  input_series:
  - series: '{namespace="ml-platform", app="bert", pod="bert-0"}'
    values: ["epoch 1 loss: 0.31", {line: "epoch {n} loss=NaN", steps: 5}]
  alert_rule_test:
  - {eval_time: 1m, alertname: TrainingLossIsNaN}
  - eval_time: 4m
    alertname: TrainingLossIsNaN
    exp_alerts: [{exp_labels: {app: bert, pod: bert-0, severity: warning}}]
