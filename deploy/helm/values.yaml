# docs/helm-values.md lists the values that every workload accepts, and docs/from-loki.md maps those of Loki's chart to these.
# docs/kubernetes.md describes the layouts. The default is one pod that keeps all logs on a persistent volume.

# Monolithic: each pod runs all components.
# Distributed: one workload per component. Clients connect to the query frontend.
deploymentMode: Monolithic

# Prefix of all object names. Defaults to the release name.
fullnameOverride: ""
nameOverride: ""

# The chart rejects an upgrade that would hide or delete data, and prints a code. Set it here to allow exactly that change.
confirmUpgrade: ""

imagePullSecrets: []

# Added to every object and pod.
commonLabels: {}
commonAnnotations: {}

# `extraObjects` takes a list or map of further manifests, as objects or strings. They are rendered as templates.

# Applied to all server pods, in addition to each component's values of the same name.
global:
  extraArgs: []
  extraEnv: []
  extraEnvFrom: []
  extraVolumes: []
  extraVolumeMounts: []
  # Also applies to the collector and the object store.
  priorityClassName: ""
  # Replaces the registry of every image.
  imageRegistry: ""

loki:
  # deploy/image.sh builds the image and loads it into a local cluster or pushes it to your registry.
  image:
    registry: ""
    repository: skald
    # Defaults to the chart's appVersion.
    tag: ""
    # sha256:…, which replaces the tag. Every image accepts it.
    digest: ""
    pullPolicy: IfNotPresent
  # Enables multi-tenancy: every request must set the X-Scope-OrgID header.
  auth_enabled: false
  # `replication_factor` defaults to the number of ingesters, capped at 3.
  commonConfig: {}
  storage:
    # filesystem (one pod only), s3, gcs or azure. If empty: s3 if a bucket is named, otherwise filesystem.
    type: ""
    # `chunks` is the bucket for log tables. `ruler` is an optional bucket for rules.
    bucketNames: {}
    # Keys: endpoint, region, s3ForcePathStyle, insecure, sse, http_config, accessKeyId, secretAccessKey. Instead of inline credentials,
    # prefer a workload identity (serviceAccount.annotations), or global.extraEnvFrom with a Secret that contains
    # AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
    s3: {}
    # Keys: accountName, accountKey, userAssignedId, endpointSuffix.
    azure: {}
  # Configuration sections (docs/configuration.md). Also accepted: server, distributor, ingester, pattern_ingester,
  # ingester_client, querier, frontend, query_range, storage_config, tracing and analytics.
  #
  # Without `retention_period`, a new release keeps all logs, and an upgrade keeps the period of the installed release.
  limits_config: {}
  compactor:
    retention_enabled: true
  # For example `alertmanager_url: http://alertmanager-operated.monitoring:9093`, or `channels` and `ui_url` (docs/alerting.md).
  rulerConfig: {}
  # `enabled: true` records who read, deleted or changed what (docs/audit.md).
  audit: {}
  # `enabled: true` lets the X-Prom-Label-Policy header narrow a request. The `selectors` of accounts apply without it.
  lbac: {}
  # Merged into the configuration last, so it overrides all other values.
  structuredConfig: {}
  # Per-tenant limits, reloaded without a restart: `overrides: {team-a: {ingestion_rate_mb: 50}}`.
  runtimeConfig: {}
  podAnnotations: {}
  podLabels: {}
  # For all server pods. Set an ID to null to let the cluster assign it.
  podSecurityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: {type: RuntimeDefault}
  containerSecurityContext: &containerSecurityContext
    allowPrivilegeEscalation: false
    readOnlyRootFilesystem: true
    capabilities: {drop: [ALL]}

# Tenant used by the collector, the Grafana data source and PrometheusRules, and for all requests if auth_enabled is
# false.
tenant: fake
# Further tenants, each with its namespaces (regular expressions), such as `team-a: [training, "team-a-.*"]`. The collector
# sends them the logs and events of those namespaces, and each gets the alerts of monitoring.rules. A PrometheusRule
# in one of those namespaces runs in that tenant.
tenants: {}

# Built-in authentication (docs/access.md; docs/teams.md has an example). Set `users`, `tokens` and `groups` in the
# format of the auth file, or name a Secret that contains that file under the key `users.yaml`.
auth:
  users: []
  tokens: []
  # Grants for the groups of the `oidc` provider.
  groups: []
  existingSecret: ""
  # With accounts, /metrics needs a token, which the chart generates for the PodMonitor and for monitoring.stack. To use
  # your own, name a Secret whose key `token` is a token with the `metrics` permission, in the namespace of each of the two.
  metricsSecret: ""
  # Single sign-on (docs/sso.md). Also accepts the other keys of Skald's `auth.oidc`, such as audiences, client_id,
  # scopes and groups_claim.
  oidc:
    issuer: ""
    # A Secret with the key `client_secret`.
    existingSecret: ""
    # A Secret with the key `ca.crt`, if the provider's certificate is from a private CA.
    existingCaSecret: ""

# Credentials for the collector and the Grafana data source, if `auth` is set.
clientAuth:
  username: ""
  password: ""
  # A Secret with the key `password`.
  existingSecret: ""

tls:
  # A Secret with tls.crt, tls.key and ca.crt. Enables TLS for HTTP and mutual TLS for gRPC. The certificate must be
  # valid for RELEASE.NAMESPACE.svc and allow both server and client authentication.
  existingSecret: ""

gossip:
  # A Secret with the gossip signing key under the key `key`. If unset, a random key is generated.
  existingSecret: ""

# The Job that generates the keys and tokens that you do not provide. It needs sh and curl.
keyGenerator:
  image:
    registry: docker.io
    repository: curlimages/curl
    tag: 8.16.0
    pullPolicy: IfNotPresent

serviceAccount:
  create: true
  name: ""
  # For workload identity, such as eks.amazonaws.com/role-arn.
  annotations: {}
  labels: {}

rbac:
  # If false, you provide the roles and their bindings.
  create: true
  # Needs no cluster-wide permissions, so there is no collector and the ruler does not load PrometheusRule objects.
  namespaced: false

# The Service that clients connect to. Its name and ports (3100, and 4317 for OTLP over gRPC) are the same in every layout.
service:
  type: ClusterIP
  # Without `auth`, a NodePort, a LoadBalancer, an Ingress or a route must say what keeps strangers out: `proxy` if a proxy
  # authenticates every request, or `network` if only people who may read all logs can reach it. `nodeNetwork` says
  # that of the nodes, so it protects only a NodePort.
  protectedBy: ""
  annotations: {}
  # Prefers pods in the client's zone, from Kubernetes 1.31 on. It also applies to the gateway's and the components' Services.
  trafficDistribution: PreferClose
  # nodePort: 30508

ingress:
  enabled: false
  # As for `service`.
  protectedBy: ""
  ingressClassName: ""
  annotations: {}
  hosts: []
  tls: []

# Gateway API HTTPRoutes, such as `main: {enabled: true, parentRefs: [{name: public}], hostnames: [logs.example.com]}`.
# Each accepts `protectedBy`, as `service` does.
route: {}

# Restricts ingress traffic only. Egress, such as to object storage and the OIDC provider, is unrestricted.
networkPolicy:
  enabled: false
  # NetworkPolicy peers allowed to reach the API, in addition to the collector and monitoring.namespace. An empty list
  # allows all peers.
  clients: []

# Values for all server workloads, such as nodeSelector. Skald derives its memory budgets from resources.limits.memory.
# The requests below suit a few GB of logs a day. docs/sizing.md has those for more.
defaults: {}

singleBinary:
  replicas: 1
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 2Gi}
  persistence:
    enabled: true
    size: 10Gi
    storageClass: ""

ingester:
  replicas: 3
  resources:
    requests: {cpu: 40m, memory: 256Mi}
    limits: {memory: 2Gi}
  # Must match singleBinary.persistence: the ingesters reuse those volumes when deploymentMode changes.
  persistence:
    enabled: true
    size: 10Gi
    storageClass: ""
  # Spreads the ingesters, and the replicas of each stream, across zones. Requires Kubernetes 1.35 or later.
  zoneAwareReplication:
    enabled: false

distributor:
  replicas: 3
  resources:
    requests: {cpu: 20m, memory: 96Mi}
    limits: {memory: 1Gi}
  # If enabled, replaces `replicas`. Requires metrics-server.
  autoscaling: &autoscaling
    enabled: false
    minReplicas: 3
    maxReplicas: 6
    # Average usage per pod, whatever its request. targetCPUUtilizationPercentage replaces it.
    targetCPUAverageValue: 500m

querier:
  replicas: 2
  resources:
    requests: {cpu: 30m, memory: 512Mi}
    limits: {memory: 2Gi}
  autoscaling: {<<: *autoscaling, minReplicas: 2}

queryFrontend:
  replicas: 2
  resources:
    requests: {cpu: 25m, memory: 192Mi}
    limits: {memory: 1Gi}
  autoscaling: {<<: *autoscaling, minReplicas: 2}

compactor:
  replicas: 1
  resources:
    requests: {cpu: 30m, memory: 256Mi}
    limits: {memory: 1Gi}

ruler:
  replicas: 1
  resources:
    requests: {cpu: 20m, memory: 128Mi}
    limits: {memory: 1Gi}
  # Rule files, as `TENANT: {FILE: TEXT}`, in every mode. They make the ruler API read-only.
  directories: {}

# Pods that run to completion, such as the check before an upgrade.
jobs:
  resources:
    requests: {cpu: 10m, memory: 32Mi}
    limits: {memory: 256Mi}

# Bundled SeaweedFS. It is for evaluation: one pod stores the only copy of all logs on one volume.
# For production, set loki.storage.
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
    enabled: true
    size: 50Gi
    storageClass: ""
  podSecurityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: {type: RuntimeDefault}
  containerSecurityContext: *containerSecurityContext
  # The container that exposes the S3 port.
  proxy:
    image:
      registry: docker.io
      repository: nginxinc/nginx-unprivileged
      tag: 1.28-alpine
      pullPolicy: IfNotPresent
    resources:
      requests: {cpu: 10m, memory: 16Mi}
      limits: {memory: 128Mi}
  accessKeyId: skald
  # Generated in the cluster if empty.
  secretAccessKey: ""

monitoring:
  # Namespace of Prometheus and Grafana.
  namespace: monitoring
  # The address of docs/runbooks.md. If set, each health alert gets a runbook_url annotation.
  runbookUrl: ""
  # The sidecars of Grafana's chart discover the dashboards and the data source by these labels.
  dashboards:
    enabled: true
    labels:
      grafana_dashboard: "1"
  datasource:
    enabled: true
    labels:
      grafana_datasource: "1"
    # Query with the identity of the Grafana user instead of clientAuth. Grafana must use the provider of auth.oidc.
    oauthPassThru: false
  # PrometheusRules with LogQL alerts on the ML platform's logs, evaluated by Skald.
  rules:
    enabled: true
    # Stores the rules through the ruler API, with a Job. That is also done if the cluster lacks the CRD and the API is open.
    useApi: false
    labels: {}
  # A PrometheusRule with Skald's health alerts, evaluated by Prometheus. `labels` must match Prometheus's ruleSelector.
  # It is left out if the cluster lacks the Prometheus Operator's CRD.
  alerts:
    enabled: true
    labels: {}
  # A PodMonitor for the Prometheus Operator. The pods also have prometheus.io annotations.
  serviceMonitor:
    enabled: false
    interval: 15s
    labels: {}
  # Deploys Grafana and Prometheus. Intended for test clusters. Without accounts, the login is admin/admin, and Grafana
  # gets the NodePort 30504 only if service.protectedBy is `network` or `nodeNetwork`.
  # With accounts, Grafana's password is generated (docs/kubernetes.md).
  stack:
    enabled: false
    grafana:
      image:
        registry: docker.io
        repository: grafana/grafana
        tag: 13.3.1
        pullPolicy: IfNotPresent
      resources:
        requests: {cpu: 50m, memory: 128Mi}
        limits: {memory: 512Mi}
      podSecurityContext:
        runAsNonRoot: true
        runAsUser: 472
        runAsGroup: 472
        fsGroup: 472
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containerSecurityContext:
        allowPrivilegeEscalation: false
        capabilities: {drop: [ALL]}
    prometheus:
      image:
        registry: docker.io
        repository: prom/prometheus
        tag: v3.5.0
        pullPolicy: IfNotPresent
      resources:
        requests: {cpu: 50m, memory: 128Mi}
        limits: {memory: 512Mi}
      podSecurityContext:
        runAsNonRoot: true
        runAsUser: 65534
        runAsGroup: 65534
        fsGroup: 65534
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containerSecurityContext: *containerSecurityContext

# The collector.
promtail:
  # Disable it to use another agent (docs/agents.md).
  enabled: true
  # If false, it sends only events, container exits and extraScrapeConfigs, and leaves the pods' logs to another agent.
  podLogs: true
  podSecurityContext:
    # Container log files are owned by root.
    runAsUser: 0
    seccompProfile: {type: RuntimeDefault}
  containerSecurityContext: *containerSecurityContext
  resources:
    requests: {cpu: 25m, memory: 64Mi}
    limits: {cpu: 100m, memory: 128Mi}
  tolerations:
    - operator: Exists
  config:
    # Defaults to one client that pushes to this release's distributors.
    clients: []
    snippets:
      # Appended after the stages that parse the container runtime's log format and merge tracebacks.
      pipelineStages: []
      extraRelabelConfigs: []
      extraScrapeConfigs: []
