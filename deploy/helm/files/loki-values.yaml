# How templates/_translate.tpl treats the values of Loki's chart. docs/helm-values.md summarizes this file.

# Defaults that differ for a values file that was written for Loki.
defaults:
  loki.auth_enabled: {skald: false, loki: true}
  loki.limits_config.retention_period: {skald: 168h}
  loki.compactor.retention_enabled: {skald: true}
  promtail.enabled: {skald: true, loki: false}
  monitoring.datasource.enabled: {skald: true, loki: false}
  monitoring.rules.enabled: {skald: true, loki: false}

renamed:
  global.image.registry: global.imageRegistry
  global.imagePullSecrets: imagePullSecrets
  serviceAccount.imagePullSecrets: imagePullSecrets
  loki.serviceAnnotations: service.annotations
  loki.serviceLabels: service.labels
  monitoring.rules.alerting: monitoring.alerts.enabled
  monitoring.rules.additionalRuleLabels: monitoring.alerts.additionalRuleLabels

# Within each workload.
renamedInWorkloads:
  serviceAnnotations: service.annotations
  serviceLabels: service.labels
  serviceType: service.type
  deploymentStrategy: strategy
  updateStrategy: strategy
  podDisruptionBudget.maxUnavailable: maxUnavailable
  persistence.volumeClaimsEnabled: persistence.enabled
  persistence.storageClassName: persistence.storageClass

# Directories under `loki`, which are dropped because only the volume at /loki is writable.
directories:
  - commonConfig.path_prefix
  - compactor.working_directory
  - ingester.wal.dir
  - rulerConfig.wal.dir
  - storage.filesystem
  - storage_config.filesystem
  - structuredConfig.common.path_prefix
  - structuredConfig.common.storage.filesystem
  - structuredConfig.compactor.working_directory
  - structuredConfig.ingester.wal.dir
  - structuredConfig.ruler.wal.dir
  - structuredConfig.storage_config.filesystem

# Keys of loki.structuredConfig.memberlist, which are dropped because they would separate the members or lead them to Loki.
memberlist: [join_members, bind_addr, bind_port, advertise_addr, advertise_port, node_name]

# Keys that values.schema.json does not list, as regular expressions. The first match applies. `ignore` goes to the
# release notes. `refuse` is an error, unless the value is false or disabled.
other:
  - keys: queryScheduler|loki\.(query_scheduler|frontend_worker)
    ignore: query frontends schedule their own tasks
  - keys: indexGateway|bloom\w+|loki\.(index_gateway|bloom_\w+)
    ignore: indexes and filters are stored in the blocks
  - keys: patternIngester
    ignore: queriers mine patterns at query time
  - keys: chunksCache|resultsCache|memcached\w*|loki\.memcached
    ignore: queriers have a built-in cache
  - keys: (monitoring\.)?lokiCanary|test|overridesExporter|monitoring\.(selfMonitoring|serviceMonitor\.metricsInstance)|gateway\.metrics
    ignore: Skald is monitored through its own metrics and monitoring.alerts
  - keys: rollout_operator|.*\.(podManagementPolicy|maxUnavailablePct|rolloutGroupPrefix|addIngesterNamePrefix|maxSurge)
    ignore: Kubernetes rolls the pods as `strategy` says
  - keys: minio|ignoreMinioDeprecation
    ignore: the bundled store is SeaweedFS, which takes only the volume and the placement of minio. See objectStore
  - keys: adminApi|enterpriseGateway|loki\.storage\.bucketNames\.admin
    ignore: only Grafana Enterprise Logs uses it
  - keys: memberlist|loki\.(memberlistConfig|extraMemberlistConfig|compactor_grpc_client|commonConfig\.(ring|instance_\w+|compactor_\w+))
    ignore: the chart configures how members find each other
  - keys: global\.(clusterDomain|dnsService|dnsNamespace)|gateway\.nginxConfig\.resolver
    ignore: pods resolve names with their own DNS settings
  - keys: loki\.(ui|operational_config|block_builder|testSchemaConfig)|clusterLabelOverride|kubeVersionOverride|.*\.(appProtocol|legacyReadTarget)
    ignore: Skald does not need it
  - keys: loki\.ruler
    ignore: the ruler's settings belong in loki.rulerConfig
  - keys: loki\.storage\.azure\.use(ManagedIdentity|FederatedToken)
    ignore: without an account key, Skald uses the pod's identity
  - keys: loki\.storage\.\w+\.(signatureVersion|backoff_config|disable_dualstack|chunkBufferSize|requestTimeout|enableHttp2|chunkDelimiter)
    ignore: Skald's storage client has its own settings
  - keys: loki\.storage\.(swift|object_store)
    ignore: loki.storage.type selects another store
  - keys: (read|backend|querier|compactor|ruler)\.persistence
    ignore: this component keeps its state in the bucket, and its buffers in an emptyDir
  - keys: .*\.persistence\.(enableStatefulSet\w+|whenDeleted|whenScaled)
    ignore: volumes are always retained
  - keys: (ingester|querier)\.service|queryFrontend\.loadBalancer|loki\.service
    ignore: members reach these pods directly. Clients use `service` and gateway.service
  - keys: (singleBinary|write|read|backend|ingester|distributor|querier|queryFrontend|compactor)\.(enabled|targetModule|kind)
    ignore: deploymentMode selects the workloads
  - keys: serviceAccount\.automountServiceAccountToken
    ignore: only the pods that run the ruler get the token. Each workload has its own automountServiceAccountToken
  - keys: gateway\.(verboseLogging|containerPort|nginxConfig\.(logFormat|enableIPv6|clientMaxBodySize|schema))
    ignore: the gateway listens on IPv4 port 8080, has no access log, and leaves size limits to Skald
  - keys: networkPolicy\.(alertmanager|externalStorage|discovery|egress\w+|flavor)
    ignore: the chart renders standard NetworkPolicies, which do not restrict egress
  - keys: monitoring\.serviceMonitor\.(namespaceSelector|scheme|tlsConfig)
    ignore: the PodMonitor follows the release's namespace and tls.existingSecret
  - keys: sidecar\.rules|\w+\.sidecar
    refuse: Skald does not load rules from labeled ConfigMaps. Put them in PrometheusRule objects or ruler.directories
  - keys: sidecar\.\w+
    ignore: the ruler watches PrometheusRule objects itself

  - keys: enterprise
    refuse: use auth for accounts and label policies, and loki.audit for an audit log
  - keys: tableManager
    refuse: set loki.limits_config.retention_period and loki.compactor.retention_enabled
  - keys: migrate|.*\.migration
    refuse: Skald cannot join Loki's ring. Install it beside Loki, as in docs/from-loki.md
  - keys: namespaceOverride
    refuse: pass --namespace to Helm
  - keys: loki\.(config|configStorageType|configObjectName|generatedConfigObjectName|existingSecretForConfig)
    refuse: put settings in loki.structuredConfig. For secrets, use ${NAME} with global.extraEnvFrom and -config.expand-env in global.extraArgs
  - keys: loki\.tenants
    refuse: list the accounts and their tenants in auth.users
  - keys: gateway\.basicAuth\.htpasswd
    refuse: put the file in a Secret, and set gateway.basicAuth.existingSecret
  - keys: gateway\.nginxConfig\.\w+
    refuse: use gateway.nginxConfig.httpSnippet or serverSnippet, and tls.existingSecret for TLS
  - keys: rbac\.(psp|scc)\w+
    refuse: the pods meet the restricted Pod Security Standard. To let the cluster assign user IDs, see docs/helm-values.md
  - keys: networkPolicy\.(ingress|metrics)
    refuse: list the allowed peers in networkPolicy.clients, and set monitoring.namespace
  - keys: (singleBinary|write|ingester)\.autoscaling
    refuse: set replicas, because each ingester owns a volume
  - keys: \w+\.podDisruptionBudget\.minAvailable
    refuse: set podDisruptionBudget.maxUnavailable
  - keys: .*\.kedaAutoscaling
    refuse: use autoscaling
  - keys: .*\.zoneAwareReplication\.zone\w
    refuse: one StatefulSet spans all zones. Restrict them with its affinity
  - keys: \w+\.image
    refuse: all components run loki.image
  - keys: \w+\.serviceAccount
    refuse: use the top-level serviceAccount, or this workload's serviceAccountName
  - keys: \w+\.selectorLabels
    refuse: use podLabels
  - keys: \w+\.command
    refuse: use extraArgs
  - keys: .*\.(extraVolumeClaimTemplates|persistence\.(claims|inMemory))
    refuse: Skald uses one volume. Set persistence.size and persistence.storageClass
  - keys: monitoring\.(rules|alerts)\.(additionalGroups|disabled|configs|overrides)
    refuse: Skald has its own alerts. Put yours in a PrometheusRule in extraObjects
  - keys: (loki\.)?persistence
    refuse: use the persistence of singleBinary, write or ingester
  - keys: grafana|prometheus|fluent-bit|filebeat|logstash
    refuse: install it with its own chart
  - keys: loki\.loki
    refuse: these are the values of a parent chart. Make Skald its dependency with `alias` set to loki, or remove the outer key
  - keys: loki\.(deploymentMode|global|singleBinary|read|write|backend|gateway|ingress|minio|monitoring|serviceAccount|lokiCanary|test|\w+Cache)
    refuse: move it out of `loki`, to the top level
  - keys: auth_enabled|limits_config|pattern_ingester|query_range|server|storage|storage_config|analytics|tracing|(common|ruler|runtime|schema|structured)Config
    refuse: move it under `loki`
  - keys: (loki\.)?(common|schema_config|chunk_store_config|ruler_storage)
    refuse: move it under loki.structuredConfig
  - keys: (loki\.)?(resources|nodeSelector|tolerations|affinity|replicas|extra[A-Z]\w+)
    refuse: move it under a workload, such as singleBinary
  - keys: (loki\.)?serviceMonitor
    refuse: use monitoring.serviceMonitor
