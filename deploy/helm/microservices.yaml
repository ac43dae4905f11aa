# One workload per component, with 30 days of retention in object storage.
# deploy/kubernetes/microservices.yaml is generated from these values.
deploymentMode: Distributed
loki:
  limits_config:
    retention_period: 720h
distributor:
  autoscaling: {enabled: true}
querier:
  autoscaling: {enabled: true}
queryFrontend:
  autoscaling: {enabled: true}
# For evaluation only. In production, disable this and set loki.storage: see "A bucket for production" in docs/kubernetes.md.
objectStore:
  enabled: true
networkPolicy:
  enabled: true
