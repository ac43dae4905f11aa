# Names follow Grafana's charts for Loki and Promtail. A value that is unknown or would have no effect is an error.
# docs/kubernetes.md describes the layouts. The defaults are one pod that keeps 7 days on its volume.

# SingleBinary: each pod runs all components. Distributed (or Microservices): one workload per component, behind a gateway.
deploymentMode: SingleBinary

# The prefix of all object names; by default the name of the release.
fullnameOverride: ""
nameOverride: ""

imagePullSecrets: []

# For all pods of the server, in addition to the values of the same name in each component.
global:
  extraArgs: []
  extraEnv: []
  extraEnvFrom: []
  extraVolumes: []
  extraVolumeMounts: []
  # Also for the gateway, the collector and the object store.
  priorityClassName: ""

loki:
  # deploy/image.sh builds the image, and loads it into a local cluster or pushes it to your registry.
  image:
    registry: ""
    repository: skald
    # By default the chart's appVersion.
    tag: ""
    pullPolicy: IfNotPresent
  # Whether each request must name its tenant in the header X-Scope-OrgID.
  auth_enabled: false
  # `replication_factor` is by default the number of ingesters, at most 3.
  commonConfig: {}
  storage:
    # filesystem (one pod only), s3, gcs or azure.
    type: filesystem
    # `chunks` is the bucket of the tables; `ruler` an optional one for rules.
    bucketNames: {}
    # endpoint, region, s3ForcePathStyle, insecure, accessKeyId, secretAccessKey. Prefer a workload identity
    # (serviceAccount.annotations), or global.extraEnvFrom with a Secret that has AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
    s3: {}
    # accountName, accountKey
    azure: {}
  # Sections of the configuration (docs/configuration.md). Also accepted: server, distributor, ingester, pattern_ingester, querier,
  # frontend, query_range, storage_config, tracing, analytics and schemaConfig.
  limits_config:
    ingestion_rate_mb: 10
    ingestion_burst_size_mb: 20
    max_streams_per_user: 10000
    retention_period: 168h
  compactor:
    retention_enabled: true
  # For example `alertmanager_url: http://alertmanager-operated.monitoring:9093`.
  rulerConfig: {}
  # Merged over everything else.
  structuredConfig: {}
  # Limits of single tenants, reloaded without a restart: `overrides: {team-a: {ingestion_rate_mb: 50}}`.
  runtimeConfig: {}
  podAnnotations: {}
  podLabels: {}

# The tenant of the collector, of Grafana's data source, of PrometheusRules, and of all requests while auth_enabled is off.
tenant: fake

# Skald's accounts (docs/operations.md): `users` and `tokens` as in its auth file, or a Secret with that file as `users.yaml`.
auth:
  users: []
  tokens: []
  existingSecret: ""

# The account of the collector and of Grafana's data source, if `auth` or gateway.basicAuth is set. By default that of
# gateway.basicAuth.
clientAuth:
  username: ""
  password: ""
  # A Secret with the key `password`.
  existingSecret: ""

tls:
  # A Secret with tls.crt, tls.key and ca.crt. It turns on TLS for HTTP and mutual TLS for gRPC. The certificate must name
  # RELEASE.NAMESPACE.svc and allow both server and client authentication.
  existingSecret: ""

gossip:
  # A Secret whose key `key` signs gossip. By default Kubernetes generates one.
  existingSecret: ""

serviceAccount:
  create: true
  name: ""
  annotations: {}

# The address of all clients. Its name and port 3100 are the same in every layout.
service:
  type: ClusterIP
  annotations: {}
  # nodePort: 30508

ingress:
  enabled: false
  ingressClassName: ""
  annotations: {}
  hosts: []
  tls: []

# Restricts incoming traffic. Outgoing traffic, such as to the bucket, is not restricted.
networkPolicy:
  enabled: false
  # The NetworkPolicy peers that may use the API, beside the collector and monitoring.namespace. Empty: all.
  clients: []

# Each component also takes: extraArgs, extraEnv, extraEnvFrom, extraVolumes, extraVolumeMounts, podAnnotations, podLabels,
# nodeSelector, tolerations, affinity, topologySpreadConstraints, priorityClassName, terminationGracePeriodSeconds, and
# maxUnavailable for its PodDisruptionBudget. Skald derives its memory budgets from resources.limits.memory.

singleBinary:
  replicas: 1
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 2Gi}
  persistence:
    size: 10Gi
    storageClass: ""

ingester:
  replicas: 3
  resources:
    requests: {cpu: 100m, memory: 512Mi}
    limits: {memory: 2Gi}
  # The volumes of singleBinary become those of the ingesters, so both must have the same values.
  persistence:
    size: 10Gi
    storageClass: ""
  # Spreads the ingesters over zones, and the replicas of each stream with them. Needs Kubernetes 1.35.
  zoneAwareReplication:
    enabled: false

distributor:
  replicas: 2
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 1Gi}
  # Replaces `replicas`. Needs the metrics server.
  autoscaling: &autoscaling
    enabled: false
    minReplicas: 2
    maxReplicas: 6
    # In percent of the CPU request, which is small so that every layout fits on a laptop.
    targetCPUUtilizationPercentage: 500

querier:
  replicas: 2
  resources:
    requests: {cpu: 100m, memory: 512Mi}
    limits: {memory: 2Gi}
  autoscaling: *autoscaling

queryFrontend:
  replicas: 2
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 1Gi}
  autoscaling: *autoscaling

compactor:
  replicas: 1
  resources:
    requests: {cpu: 50m, memory: 256Mi}
    limits: {memory: 1Gi}

ruler:
  replicas: 1
  resources:
    requests: {cpu: 50m, memory: 128Mi}
    limits: {memory: 1Gi}

# nginx, which routes each path to its component. It runs in Distributed mode, and with `enabled: true` or basicAuth.
gateway:
  replicas: 2
  image:
    registry: docker.io
    repository: nginxinc/nginx-unprivileged
    tag: 1.28-alpine
    pullPolicy: IfNotPresent
  resources:
    requests: {cpu: 50m, memory: 64Mi}
    limits: {memory: 256Mi}
  autoscaling: *autoscaling
  basicAuth:
    enabled: false
    username: ""
    password: ""
    # A Secret with the key `.htpasswd`.
    existingSecret: ""

# SeaweedFS as the bucket, for clusters that have none; in place of `minio` in Loki's chart. Its data is on one volume.
objectStore:
  enabled: false
  image:
    registry: docker.io
    repository: chrislusf/seaweedfs
    tag: "4.48"
    pullPolicy: IfNotPresent
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 2Gi}
  persistence:
    size: 50Gi
    storageClass: ""
  accessKeyId: skald
  secretAccessKey: only-for-this-cluster

monitoring:
  # Where Prometheus and Grafana run.
  namespace: monitoring
  # Objects that the sidecars of Grafana's chart find by these labels.
  dashboards:
    enabled: true
    labels:
      grafana_dashboard: "1"
  datasource:
    enabled: true
    labels:
      grafana_datasource: "1"
  # PrometheusRules with alerts on the platform's logs, which Skald evaluates.
  rules:
    enabled: true
    labels: {}
  # A PrometheusRule with alerts on Skald's own health, which Prometheus evaluates. `labels` must match its ruleSelector.
  alerts:
    enabled: true
    labels: {}
  # A PodMonitor for the Prometheus Operator. The pods also have prometheus.io annotations.
  serviceMonitor:
    enabled: false
    interval: 15s
    labels: {}
  # Grafana (NodePort 30504, login admin/admin) and Prometheus, for test clusters that have neither.
  stack:
    enabled: false

# The collector. It also takes the pod settings of the components above.
promtail:
  enabled: true
  resources:
    requests: {cpu: 25m, memory: 64Mi}
    limits: {cpu: 100m, memory: 128Mi}
  tolerations:
    - operator: Exists
  config:
    # By default this release.
    clients: []
    snippets:
      # Stages that follow those which parse the format of the container runtime.
      pipelineStages: []
      extraRelabelConfigs: []
      extraScrapeConfigs: []
