rule_files: [../runs.yaml]
evaluation_interval: 1m
tests:
- name: a node is suspect
  input_series:
  - series: '{__event__="node"}'
    values: ['{"event":"suspect","node":"gpu7","evidence":"4 failures"}']
  alert_rule_test:
  - {eval_time: 1m, alertname: NodeSuspect, exp_alerts: [{exp_labels: {node: gpu7, severity: warning}}]}
