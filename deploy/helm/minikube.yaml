# One pod that keeps 7 days on its volume, on NodePort 30508. The source of deploy/minikube/logging-stack.yaml.
service:
  type: NodePort
  nodePort: 30508
