# Two pods, with 30 days of retention in object storage, and requests for about 100 GB of logs a day.
# deploy/kubernetes/logging-stack.yaml is generated from these values.
loki:
  limits_config:
    retention_period: 720h
singleBinary:
  replicas: 2
  resources:
    requests: {cpu: 250m, memory: 1Gi}
    limits: {memory: 3Gi}
# For evaluation only. In production, disable this and set loki.storage: see "A bucket for production" in docs/kubernetes.md.
objectStore:
  enabled: true
networkPolicy:
  enabled: true
