# What to write instead of a value that the chart refuses. Most are values of Loki's chart, as listed in docs/from-loki.md.
#
# `keys` is a regular expression for the whole dotted path, in which WORKLOAD stands for the key of any workload. With
# `value`, the value's JSON must also contain a match of that expression. The first row that matches applies.

# Layouts.
- keys: deploymentMode
  value: SimpleScalable
  advice: replace SimpleScalable with Distributed. For an installed release, follow "From SimpleScalable" in docs/kubernetes.md
- keys: deploymentMode
  value: SingleBinary|Microservices
  advice: write Monolithic for SingleBinary, and Distributed for Microservices
- keys: write
  advice: use ingester and distributor, with deploymentMode Distributed. Give ingester the same replicas and persistence
- keys: read
  advice: use querier and queryFrontend, with deploymentMode Distributed
- keys: backend
  advice: use compactor and ruler, with deploymentMode Distributed
- keys: (singleBinary|ingester|distributor|querier|queryFrontend|compactor|ruler)\.(enabled|targetModule|kind)
  advice: deploymentMode selects the workloads. To run Distributed without a ruler, set ruler.replicas to 0

# Storage.
- keys: loki\.(schemaConfig|useTestSchema|testSchemaConfig|structuredConfig\.schema_config)
  advice: >-
    Skald needs no schema. Without it, a retention_period DELETES LOGS, there is one tenant, and tables have no prefix. Set
    loki.compactor.retention_enabled, loki.auth_enabled and loki.structuredConfig.common.storage.prefix as in docs/from-loki.md
- keys: minio|ignoreMinioDeprecation
  advice: use objectStore, or your own bucket in loki.storage
- keys: loki\.storage\.(use_thanos_objstore|object_store|swift)
  advice: use type, bucketNames, and s3, gcs or azure in loki.storage. A prefix goes to loki.structuredConfig.common.storage.prefix
- keys: loki\.storage\.s3\.(s3|access_key_id|secret_access_key|s3forcepathstyle)
  advice: use endpoint, region, accessKeyId, secretAccessKey and s3ForcePathStyle, and name the bucket in loki.storage.bucketNames.chunks
- keys: loki\.storage\.azure\.(connectionString|useManagedIdentity|useFederatedToken|\w+_\w+)
  advice: use accountName, accountKey, endpointSuffix and userAssignedId. Without accountKey, Skald uses the pod's identity
- keys: loki\.(structuredConfig\.)?(common\w*\.path_prefix|compactor\.working_directory|\w+\.wal\.dir|(common\.)?storage(_config)?\.filesystem)
  advice: remove it, because all data is on the volume at /loki. For a volume of your own, set persistence.existingClaim
- keys: (global|WORKLOAD)\.extraVolumeMounts
  value: '"mountPath":"/var/loki/?"'
  advice: Skald writes to /loki, not to /var/loki. For a volume of your own, set persistence.existingClaim
- keys: (querier|compactor|ruler)\.persistence
  advice: remove it, because this component keeps its state in the bucket
- keys: WORKLOAD\.(extraVolumeClaimTemplates|persistence\.(claims|inMemory|volumeClaimsEnabled|storageClassName|enableStatefulSet\w+|when\w+))
  advice: use enabled, size and storageClass in persistence. A pod has one volume, which is always retained

# Features that Skald has in another form.
- keys: gateway
  advice: >-
    remove it, because the query frontend serves every route. Use auth.users and clientAuth for basicAuth, the top-level
    service, ingress and route for those of the gateway, and objectStore.proxy.image for its image
- keys: queryScheduler|indexGateway|bloom\w+|patternIngester|\w+Cache|memcached\w*|overridesExporter|rollout_operator|adminApi|enterpriseGateway
  advice: remove it, because Skald does not need this component
- keys: (monitoring\.)?lokiCanary|test|monitoring\.(selfMonitoring|serviceMonitor\.metricsInstance)
  advice: use monitoring.serviceMonitor and monitoring.alerts
- keys: memberlist|loki\.(memberlistConfig|extraMemberlistConfig|commonConfig\.(ring|instance_\w+|compactor_\w+)|structuredConfig\.memberlist\.(join_members|(bind|advertise)_(addr|port)|node_name))
  advice: remove it, because the chart configures how members find each other
- keys: sidecar|WORKLOAD\.sidecar|loki\.rulerConfig\.storage\.local
  advice: put rules in PrometheusRule objects or ruler.directories. For files that you mount, set loki.structuredConfig.ruler_storage.local
- keys: enterprise|loki\.tenants
  advice: list the accounts and their tenants in auth.users
- keys: tableManager
  advice: set loki.limits_config.retention_period and loki.compactor.retention_enabled
- keys: migrate
  advice: Skald cannot join Loki's ring. Install it beside Loki, as in docs/from-loki.md
- keys: loki\.(config|configStorageType|\w+ObjectName|existingSecretForConfig)
  advice: put settings in loki.structuredConfig. For secrets, use ${NAME} with global.extraEnvFrom and -config.expand-env in global.extraArgs
- keys: networkPolicy\.(ingress|metrics|alertmanager|externalStorage|discovery|egress\w+|flavor)
  advice: list the allowed peers in networkPolicy.clients, and set monitoring.namespace. Egress is not restricted

# Other spellings.
- keys: loki\.image\.repository
  value: grafana/(loki|enterprise-logs)"
  advice: it names an image of Loki. Set Skald's repository and tag
- keys: global\.image
  advice: use global.imageRegistry
- keys: (global|serviceAccount)\.imagePullSecrets
  advice: use the top-level imagePullSecrets
- keys: namespaceOverride
  advice: pass --namespace to Helm
- keys: loki\.ruler
  advice: use loki.rulerConfig
- keys: (loki|singleBinary|ingester|querier|compactor|ruler)\.service(Annotations|Labels|Type)?|queryFrontend\.loadBalancer
  advice: use type, labels and annotations in the top-level `service`
- keys: WORKLOAD\.service(Annotations|Labels|Type)
  advice: use type, labels and annotations in this workload's `service`
- keys: ingress\.paths
  advice: 'give each of the hosts its paths, as in {host: NAME, paths: [{path: /loki}]}'
- keys: WORKLOAD\.(deploymentStrategy|updateStrategy|podManagementPolicy|maxSurge)
  advice: use this workload's `strategy`
- keys: WORKLOAD\.podDisruptionBudget\.(maxUnavailable|minAvailable)
  advice: use this workload's maxUnavailable
- keys: (singleBinary|ingester)\.autoscaling
  advice: set replicas, because each ingester owns a volume
- keys: (jobs|monitoring\.stack\.\w+|WORKLOAD)\.(affinity|topologySpreadConstraints)
  value: '^"|\{\{|"app.kubernetes.io/name":"loki"|"single-binary"'
  advice: write plain YAML that selects pods by their `app` label. Without it, pods spread across nodes and zones
- keys: (jobs|monitoring\.stack\.\w+|WORKLOAD)\.hostUsers
  value: '^"'
  advice: write true or false, or remove it
- keys: .*\.\w+Probe\.\w+\.port
  value: http-metrics
  advice: the port is named http
- keys: monitoring\.rules\.(alerting|additionalRuleLabels)
  advice: use enabled and additionalRuleLabels in monitoring.alerts
