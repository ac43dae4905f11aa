# Always fires, as long as Skald can query logs and deliver alerts. Route it to a dead man's switch: a service that
# notifies you when the alert stops arriving. See docs/alerting.md.
groups:
- name: heartbeat
  interval: 1m
  rules:
  - alert: SkaldHeartbeat
    # An hour reaches past the ingesters, to the queriers and the object store.
    expr: (sum(count_over_time({service_name=~".+"}[1h])) or vector(0)) >= 0
    labels:
      severity: none
      # Other alerts are kept firing during an outage. One with this label is not.
      heartbeat: "true"
    annotations:
      summary: Alerting on logs works. This alert always fires.
