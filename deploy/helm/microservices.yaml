# One workload per component, with 30 days in a bucket. The source of deploy/kubernetes/microservices.yaml.
deploymentMode: Distributed
loki:
  limits_config:
    retention_period: 720h
singleBinary:
  replicas: 0
distributor:
  autoscaling: {enabled: true}
querier:
  autoscaling: {enabled: true}
queryFrontend:
  autoscaling: {enabled: true}
gateway:
  autoscaling: {enabled: true}
# For a bucket of your own, turn this off and set loki.storage.
objectStore:
  enabled: true
networkPolicy:
  enabled: true
