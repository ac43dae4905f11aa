# Values for deploy/helm when one of the agents in this directory reads the logs. See docs/agents.md.

# Skald's collector reads no log files, but still sends events and container terminations, such as OOMKilled.
promtail:
  enabled: true
  podLogs: false

# Only the OpenTelemetry Collector needs this. Its labels would otherwise become structured metadata.
# Helm replaces lists: if you have your own attributes_config, add its entries here.
loki:
  limits_config:
    otlp_config:
      resource_attributes:
        attributes_config:
          - action: index_label
            attributes: [namespace, pod, container, app, job, job_name, stream, filename]
