# One pod on NodePort 30508, with 7 days of retention on a persistent volume.
# deploy/minikube/logging-stack.yaml is generated from these values.
service:
  type: NodePort
  nodePort: 30508
