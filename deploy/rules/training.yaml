# Alerts on training job logs in the `ml-platform` namespace. Tests: tests/training.yaml.
groups:
- name: training
  rules:
  - alert: TrainingJobOOM
    expr: sum by (app, pod) (count_over_time({namespace="ml-platform"} |= "OOMKilled" [5m])) > 0
    labels:
      severity: warning
    annotations:
      summary: "{{ $labels.app }}: a training job was OOM-killed"
      lines: "{{ samples 3 }}"
  - alert: TrainingJobOutOfGpuMemory
    expr: sum by (app, pod) (count_over_time({namespace="ml-platform"} |= "CUDA out of memory" [5m])) > 0
    labels:
      severity: warning
    annotations:
      summary: "{{ $labels.app }}: a training job ran out of GPU memory"
      lines: "{{ samples 3 }}"
  - alert: TrainingLossIsNaN
    expr: |-
      sum by (app, pod) (count_over_time({namespace="ml-platform"} |~ `(?i)loss["'=: ]+nan` [5m])) > 0
    for: 2m
    labels:
      severity: warning
    annotations:
      summary: "{{ $labels.app }}: training loss is NaN; the job has diverged"
      lines: "{{ samples 3 }}"
