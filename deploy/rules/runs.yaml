# Alerts on the events of runs and nodes: one for each run, with `owner` and `category` to route by. Tests: tests/runs.yaml.
#
# The fields of an event get the prefix `e_`, because its stream has the labels of the run's logs, which may include `node` or `owner`.
groups:
- name: runs
  interval: 15s
  query_offset: 5s
  rules:
  - alert: RunFailed
    expr: |-
      topk by (e_run) (1, sum by (e_run, e_id, e_by, e_job, e_owner, e_status, e_category, e_cause, e_node, e_gpus, e_hours, e_start, e_query) (
        count_over_time({__event__="run"} |= `"event":"ended"` |= `"status":"failed"`
          | json e_run="run", e_id="id", e_by="by", e_job="job_name", e_owner="owner", e_status="status", e_category="category",
            e_cause="cause", e_node="node", e_gpus="gpus", e_hours="gpu_hours", e_start="first_second", e_query="locator" [5m])
      )) > 0
    labels: &labels
      severity: warning
      run: "{{ $labels.e_id }}"
      # IDs need not be unique, but the labels of alerts must be.
      run_key: "{{ $labels.e_run }}"
      owner: "{{ $labels.e_owner }}"
      category: "{{ $labels.e_category }}"
      # An empty value removes a label. These fields are only for the text.
      e_run: ""
      e_id: ""
      e_by: ""
      e_job: ""
      e_owner: ""
      e_status: ""
      e_category: ""
      e_cause: ""
      e_node: ""
      e_gpus: ""
      e_hours: ""
      e_start: ""
      e_query: ""
    annotations: &annotations
      summary: "Run {{ $labels.e_id }}{{ with $labels.e_job }} ({{ . }}){{ end }} {{ if eq $labels.e_status `lost` }}is{{ else }}has{{ end }} {{ $labels.e_status }}"
      description: |-
        {{ with $labels.e_cause }}Cause: {{ . }}
        {{ end }}{{ with $labels.e_category }}Category: {{ . }}
        {{ end }}{{ with $labels.e_owner }}Owner: {{ . }}
        {{ end }}{{ with $labels.e_node }}Node: {{ . }}
        {{ end }}{{ if ne $labels.e_gpus "0" }}GPU hours: {{ $labels.e_hours }}{{ end }}
      skald_view: "tab=runs&run={{ urlquery $labels.e_by }}%3D{{ urlquery $labels.e_id }}&query={{ urlquery $labels.e_query }}&from={{ $labels.e_start }}000000000&to=now"
  - alert: RunStalled
    expr: |-
      topk by (e_run) (1, sum by (e_run, e_id, e_by, e_job, e_owner, e_status, e_category, e_cause, e_node, e_gpus, e_hours, e_start, e_query) (
        count_over_time({__event__="run"} |= `"event":"stalled"`
          | json e_run="run", e_id="id", e_by="by", e_job="job_name", e_owner="owner", e_status="status", e_category="category",
            e_cause="cause", e_node="node", e_gpus="gpus", e_hours="gpu_hours", e_start="first_second", e_query="locator" [5m])
      )) > 0
    labels: *labels
    annotations: *annotations
  - alert: RunDiverged
    expr: |-
      topk by (e_run) (1, sum by (e_run, e_id, e_by, e_job, e_owner, e_status, e_category, e_cause, e_node, e_gpus, e_hours, e_start, e_query) (
        count_over_time({__event__="run"} |~ `"event":"(diverged|ended)"` |= `"status":"diverged"`
          | json e_run="run", e_id="id", e_by="by", e_job="job_name", e_owner="owner", e_status="status", e_category="category",
            e_cause="cause", e_node="node", e_gpus="gpus", e_hours="gpu_hours", e_start="first_second", e_query="locator" [5m])
      )) > 0
    labels: *labels
    annotations: *annotations
  - alert: NodeSuspect
    expr: topk by (node) (1, sum by (node, evidence) (count_over_time({__event__="node"} | json node, evidence [5m]))) > 0
    labels:
      severity: warning
      evidence: ""
    annotations:
      summary: "Node {{ $labels.node }} is suspect"
      description: "In the last 7 days: {{ $labels.evidence }}"
      skald_view: tab=runs&sums=node&from=now-7d&to=now
