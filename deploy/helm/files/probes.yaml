# The default probes of each workload. Values of the same name are merged into them.
server:
  readinessProbe: {httpGet: {path: /ready, port: http}, periodSeconds: 2, timeoutSeconds: 3, failureThreshold: 6}
  # /live also succeeds during a long WAL replay, migration or outage of the bucket. The kernel would answer a TCP probe
  # for a frozen process. Such a process cannot flush either, so it is not given the time.
  livenessProbe: {httpGet: {path: /live, port: http}, periodSeconds: 10, timeoutSeconds: 10, failureThreshold: 6, terminationGracePeriodSeconds: 15}
collector:
  readinessProbe: {httpGet: {path: /ready, port: http}, periodSeconds: 5, timeoutSeconds: 3, failureThreshold: 5}
  livenessProbe: {httpGet: {path: /metrics, port: http}, periodSeconds: 10, timeoutSeconds: 10, failureThreshold: 6}
# Every member depends on this one pod, and a restart does not make a slow machine faster.
object-store:
  startupProbe: {exec: {command: [sh, /etc/object-store/ready.sh]}, periodSeconds: 5, timeoutSeconds: 30, failureThreshold: 360}
  readinessProbe: {exec: {command: [sh, /etc/object-store/ready.sh]}, periodSeconds: 10, timeoutSeconds: 30, failureThreshold: 6}
  livenessProbe: {httpGet: {path: /healthz, port: 8333}, periodSeconds: 30, timeoutSeconds: 30, failureThreshold: 10}
object-store-proxy:
  readinessProbe: {httpGet: {path: /live, port: s3}, periodSeconds: 5, timeoutSeconds: 30, failureThreshold: 6}
  livenessProbe: {httpGet: {path: /live, port: s3}, periodSeconds: 30, timeoutSeconds: 30, failureThreshold: 10}
grafana:
  readinessProbe: {httpGet: {path: /api/health, port: http}, periodSeconds: 5}
  livenessProbe: {httpGet: {path: /api/health, port: http}, initialDelaySeconds: 60, timeoutSeconds: 30, failureThreshold: 10}
prometheus:
  readinessProbe: {httpGet: {path: /-/ready, port: http}, periodSeconds: 5}
  livenessProbe: {httpGet: {path: /-/healthy, port: http}, initialDelaySeconds: 30}
