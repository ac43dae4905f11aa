# Two pods that keep 30 days in a bucket. The source of deploy/kubernetes/logging-stack.yaml.
loki:
  limits_config:
    retention_period: 720h
singleBinary:
  replicas: 2
  resources:
    requests: {cpu: 250m, memory: 512Mi}
    limits: {memory: 3Gi}
# For a bucket of your own, turn this off and set loki.storage.
objectStore:
  enabled: true
networkPolicy:
  enabled: true
