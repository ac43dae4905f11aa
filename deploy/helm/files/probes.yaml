# The default probes of each workload. Values of the same name are merged into them.
server:
  readinessProbe: {httpGet: {path: /ready, port: http}, periodSeconds: 2, timeoutSeconds: 3, failureThreshold: 6}
  # A TCP probe, because /ready fails during a long WAL replay, migration or flush.
  livenessProbe: {tcpSocket: {port: http}, initialDelaySeconds: 10, periodSeconds: 10, failureThreshold: 6}
gateway:
  # A new gateway waits for its upstreams. After startup, an upstream failure must not remove it from the Service.
  startupProbe: {httpGet: {path: /ready, port: http}, periodSeconds: 2, timeoutSeconds: 3, failureThreshold: 1800}
  readinessProbe: {tcpSocket: {port: http}, periodSeconds: 2}
  livenessProbe: {tcpSocket: {port: http}}
collector:
  readinessProbe: {httpGet: {path: /ready, port: http}, periodSeconds: 5, timeoutSeconds: 3, failureThreshold: 5}
  livenessProbe: {tcpSocket: {port: http}, initialDelaySeconds: 10, periodSeconds: 10, failureThreshold: 6}
object-store:
  readinessProbe: {exec: {command: [sh, /etc/object-store/ready.sh]}, periodSeconds: 5, timeoutSeconds: 5}
  livenessProbe:
    exec: {command: [wget, -q, -O, /dev/null, "http://127.0.0.1:8334/healthz"]}
    initialDelaySeconds: 120
    timeoutSeconds: 10
object-store-proxy:
  readinessProbe: {httpGet: {path: /healthz, port: s3}, periodSeconds: 2}
  livenessProbe: {tcpSocket: {port: s3}}
grafana:
  readinessProbe: {httpGet: {path: /api/health, port: http}, periodSeconds: 5}
  livenessProbe: {tcpSocket: {port: http}, initialDelaySeconds: 60}
prometheus:
  readinessProbe: {httpGet: {path: /-/ready, port: http}, periodSeconds: 5}
  livenessProbe: {httpGet: {path: /-/healthy, port: http}, initialDelaySeconds: 30}
