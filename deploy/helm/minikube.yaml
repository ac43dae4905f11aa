# One pod on NodePort 30508, with 7 days of retention on a persistent volume.
# deploy/minikube/logging-stack.yaml is generated from these values.
loki:
  limits_config:
    retention_period: 168h
service:
  type: NodePort
  nodePort: 30508
  # Only the machine that runs minikube can reach its node.
  protectedBy: nodeNetwork
