# Chart test cases: input values, and the strings expected in the manifests (`renders`) or in the error (`fails_with`).
# `omits` lists strings that must not appear. A case with `installed` upgrades a release that has those values.
# `cargo xtask deploy-check` runs them and applies the same checks to the output as to the generated manifests.

- name: renders microservices with a bucket
  values:
    deploymentMode: Distributed
    loki:
      auth_enabled: true
      querier: {max_concurrent: 4}
      storage:
        type: s3
        bucketNames: {chunks: chunks, ruler: rules}
        s3: {region: eu-west-1, s3ForcePathStyle: true, accessKeyId: id, secretAccessKey: key}
    querier: {replicas: 3, maxUnavailable: 2}
  renders: [--target=ingester, --target=ruler, "maxUnavailable: 2", "tenant_id: fake", "bucketnames: rules", "max_concurrent: 4"]

- name: renders pod settings
  arguments: [--values=deploy/helm/production.yaml]
  values:
    imagePullSecrets: [{name: pull}]
    serviceAccount: {name: own, annotations: {role: reader}}
    global: {priorityClassName: high, extraArgs: [-log.level=debug], extraEnv: [{name: A, value: b}]}
    singleBinary:
      extraVolumes: [{name: scratch, emptyDir: {}}]
      extraVolumeMounts: [{name: scratch, mountPath: /scratch}]
      podLabels: {team: platform}
    promtail: {extraArgs: [-log.level=warn]}
    loki:
      image: {registry: registry.example.com, tag: v1}
      compactor: {retention_enabled: false}
      runtimeConfig: {overrides: {team-a: {ingestion_rate_mb: 50}}}
    networkPolicy: {clients: [{namespaceSelector: {matchLabels: {logs: allowed}}}]}
    monitoring: {serviceMonitor: {enabled: true}}
  renders:
    - "name: pull"
    - "serviceAccountName: own"
    - "priorityClassName: high"
    - -log.level=debug
    - -log.level=warn
    - "mountPath: /scratch"
    - "team: platform"
    - registry.example.com/skald:v1
    - "retention_enabled: false"
    - "ingestion_rate_mb: 50"
    - "logs: allowed"
    - "kind: PodMonitor"

- name: generates only the keys that are not given
  arguments: [--values=deploy/helm/production.yaml]
  values: {objectStore: {secretAccessKey: own}}
  renders: ["resourceNames: [loki-keys]", "- loki-keys\n        - gossip\n"]
  omits: [service-account-token, "key: object-store"]
- name: rejects generated keys without roles
  arguments: [--values=deploy/helm/production.yaml]
  values: {rbac: {create: false}}
  fails_with: [set gossip.existingSecret]

- name: renders rules as objects if the cluster has their CRD
  arguments: [--api-versions=monitoring.coreos.com/v1/PrometheusRule]
  renders: ["name: loki-health", "name: loki-run-alerts"]
  omits: ["kind: Job", "kind: CustomResourceDefinition", skald/ignored-values]
- name: stores rules through the API without the CRD
  arguments: [--include-crds]
  renders: [/etc/skald/rules/alerts.yaml, "monitoring.alerts: the cluster lacks the PrometheusRule CRD"]
  omits: ["kind: PrometheusRule", "kind: CustomResourceDefinition", ttlSecondsAfterFinished, --delete-others]
- name: reports rules that it cannot install
  values: {loki: {auth_enabled: true}}
  renders: ["monitoring.rules: the cluster lacks the PrometheusRule CRD"]
  omits: ["kind: PrometheusRule", "kind: Job"]

- name: renders built-in auth
  values:
    tenant: team-a
    clientAuth: {username: agent, password: pa$s}
    auth:
      users:
        - name: agent
          password: $argon2id$v=19$m=19456,t=2,p=1$c2FsdHNhbHRzYWx0$AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA
          tenants: [team-a]
          permissions: [read, write]
  renders: [/etc/skald/auth/users.yaml, "tenant_id: team-a", "username: agent", "basicAuthPassword: pa$$s"]

- name: renders teams with single sign-on
  arguments: [--values=deploy/helm/microservices.yaml]
  values:
    tenant: shared
    clientAuth: {username: agent, password: secret}
    auth:
      oidc: {issuer: "https://id.example.com", client_id: skald, audiences: [grafana]}
      metricsSecret: scraper
      users:
        - name: agent
          password: $argon2id$v=19$m=19456,t=2,p=1$c2FsdHNhbHRzYWx0$AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA
          grants: [{tenants: [shared], permissions: [write]}]
      groups:
        - {name: team-a, tenants: [shared], permissions: [read, rules], selectors: ['{namespace="team-a"}']}
        - {name: platform, grants: [{permissions: [operate]}, {tenants: [_audit], permissions: [read]}]}
    loki: {audit: {enabled: true, retention_period: 400d}, lbac: {enabled: true}}
    ingress: {enabled: true, hosts: [logs.example.com]}
    monitoring: {datasource: {oauthPassThru: true}}
  renders:
    - "issuer: https://id.example.com"
    - '{namespace="team-a"}'
    - "audit:\n      enabled: true"
    - "lbac:\n      enabled: true"
    - "oauthPassThru: true"
    - "proxy-buffer-size: 32k"

- name: mounts the provider's Secrets
  arguments: [--is-upgrade]
  values:
    auth:
      oidc: {issuer: "https://id.example.com", client_id: skald, tenants_claim: teams, existingSecret: client, existingCaSecret: ca}
    promtail: {enabled: false}
    monitoring: {datasource: {oauthPassThru: true}}
  has_external_files: true
  renders:
    - "client_secret_file: /etc/skald/oidc/client_secret"
    - "ca_file: /etc/skald/oidc-ca/ca.crt"
    - "mountPath: /etc/skald/oidc-ca\n"
    - "{name: oidc, secret: {secretName: client}}"

- name: scrapes closed metrics
  values:
    auth: {existingSecret: users, metricsSecret: scraper}
    clientAuth: {username: agent, password: secret}
    monitoring: {serviceMonitor: {enabled: true}, stack: {enabled: true}}
  has_external_files: true
  renders: ["metrics_open: false", "credentials: {name: scraper, key: token}", "secretName: scraper", "namespaces: {names: [logging]}"]

- name: generates a token for the bundled scrape configurations
  arguments: [--is-upgrade]
  values:
    auth: {tokens: [{name: a, sha256: 0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef, tenants: [fake], permissions: [read], selectors: ['{a="b"}']}]}
    promtail: {enabled: false}
    monitoring: {datasource: {enabled: false}, serviceMonitor: {enabled: true, namespace: operator}, stack: {enabled: true}}
  renders:
    - "metrics_token_file: /etc/skald/metrics/token"
    - "- key: metrics\n              path: token\n            secretName: loki-keys"
    - "{name: metrics, secret: {secretName: loki-verify}}"
    - "credentials: {name: loki-keys, key: metrics}"
    - "{secretName: loki-keys, items: [{key: metrics, path: token}]}"
    - "regex: logging;loki\n            action: keep"
    - "secretKeyRef: {name: loki-keys, key: grafana}"
    - "- metrics grafana\n        - monitoring/metrics\n        - monitoring/grafana\n        - operator/metrics\n"
    - "kind: Secret\nmetadata:\n  name: loki-keys\n  namespace: operator"
    - "kind: RoleBinding\nmetadata:\n  name: loki-keys\n  namespace: monitoring"
- name: scrapes without a token if there are no accounts
  values: {monitoring: {serviceMonitor: {enabled: true}, stack: {enabled: true}}}
  omits: [loki-keys, "authorization:", metrics_token_file]
- name: generates no token for open metrics
  values:
    auth: {existingSecret: users}
    clientAuth: {username: agent, password: secret}
    loki: {structuredConfig: {auth: {metrics_open: true}}}
    monitoring: {serviceMonitor: {enabled: true}}
  has_external_files: true
  omits: [loki-keys, "authorization:"]
- name: scrapes the usage of the bundled store's volume
  arguments: [--values=deploy/helm/production.yaml]
  values: {monitoring: {serviceMonitor: {enabled: true}}}
  renders: ['prometheus.io/port: "8333"', "podMetricsEndpoints:\n    - port: s3", 'echo "loki_storage_bytes_used']

- name: renders TLS and zone-aware replication
  arguments: [--values=deploy/helm/microservices.yaml, --kube-version=1.35]
  values:
    tls: {existingSecret: certificates}
    gossip: {existingSecret: own-key}
    ingester: {zoneAwareReplication: {enabled: true}}
  has_external_files: true
  renders: ["https://loki.logging.svc:3100", "scheme: HTTPS", "secretName: own-key", "server_name: loki.logging.svc\n      url: https://loki-distributor."]

- name: tells the other roles their zone without zone-aware replication
  arguments: [--values=deploy/helm/microservices.yaml]
  renders: [AVAILABILITY_ZONE]
- name: tells ingesters their zone with zone-aware replication
  arguments: [--values=deploy/helm/production.yaml, --kube-version=1.35]
  values: {singleBinary: {zoneAwareReplication: {enabled: true}}}
  renders: [AVAILABILITY_ZONE]
- name: keeps the zone from ingesters by default
  arguments: [--values=deploy/helm/production.yaml, --kube-version=1.35]
  omits: [AVAILABILITY_ZONE]
- name: turns off the preference for the client's zone
  arguments: [--values=deploy/helm/microservices.yaml]
  values: {service: {trafficDistribution: ""}}
  omits: [trafficDistribution]
- name: autoscales on absolute usage
  arguments: [--values=deploy/helm/microservices.yaml]
  renders: ['averageValue: "500m"']
  omits: [averageUtilization]
- name: replaces the absolute target with a percentage
  arguments: [--values=deploy/helm/microservices.yaml]
  values:
    distributor: {autoscaling: {targetCPUUtilizationPercentage: 70}}
    querier: {autoscaling: {enabled: false}}
    queryFrontend: {autoscaling: {enabled: false}}
  renders: ["averageUtilization: 70"]
  omits: [averageValue]

- name: rejects unknown key
  values: {singleBinary: {replica: 2}}
  fails_with: [singleBinary.replica is not supported, "replicas, resources"]
- name: rejects unsupported deployment mode
  values: {deploymentMode: Clustered}
  fails_with: [use Monolithic or Distributed]
- name: rejects a mode without its component
  values: {singleBinary: {replicas: 0}}
  fails_with: [singleBinary.replicas is 0]
- name: rejects protection that is disabled
  values: {networkPolicy: {clients: [{podSelector: {}}]}}
  fails_with: [networkPolicy.enabled is false]
- name: rejects multiple pods without bucket or with one claim
  values: {singleBinary: {replicas: 2, persistence: {existingClaim: logs}}}
  fails_with: [multiple pods require object storage, create claims named data-loki-0]
- name: rejects conflicting buckets
  arguments: [--values=deploy/helm/production.yaml]
  values: {loki: {storage: {type: s3, bucketNames: {chunks: own}}}}
  fails_with: [set objectStore.enabled to false]
- name: rejects closed metrics without accounts
  values: {auth: {metricsSecret: scraper}}
  fails_with: [auth.metricsSecret has no effect]
- name: rejects a scrape configuration for which it cannot generate a token
  values:
    auth: {existingSecret: users}
    rbac: {create: false}
    monitoring: {serviceMonitor: {enabled: true}}
  fails_with: [set auth.metricsSecret]
- name: rejects policies from a gateway without a decision on metrics
  values: {loki: {lbac: {enabled: true}}}
  fails_with: [loki.structuredConfig.auth.metrics_open]
- name: rejects collector without credentials
  values: {auth: {existingSecret: users}}
  fails_with: [set clientAuth]
- name: rejects collector without write permission
  values:
    clientAuth: {username: a, password: b}
    auth: {users: [{name: a, tenants: [other], permissions: [write]}]}
  fails_with: [write permission for tenant fake]
- name: rejects single sign-on values without issuer
  values:
    auth: {oidc: {client_secret: a}, groups: [{name: a, tenants: [a], permissions: [read]}]}
    monitoring: {datasource: {oauthPassThru: true}}
  fails_with: [auth.oidc.issuer is empty, stored in a ConfigMap, auth.groups has no effect, oauthPassThru has no effect]
- name: rejects single sign-on without an account for the collector
  values:
    auth: {oidc: {issuer: "https://id.example.com", client_id: skald}}
    clientAuth: {username: a, password: b}
  fails_with: [auth.users has no user a]
- name: rejects listen port override
  values: {loki: {server: {http_listen_port: 80}}}
  fails_with: [server.http_listen_port is set by the chart]
- name: rejects zone awareness before Kubernetes 1.35
  arguments: [--values=deploy/helm/microservices.yaml]
  values: {ingester: {zoneAwareReplication: {enabled: true}}}
  fails_with: [requires Kubernetes 1.35]
- name: rejects bucket outside loki.storage
  values: {loki: {storage_config: {aws: {bucketnames: mine}}}}
  fails_with: [set the bucket in loki.storage]
- name: derives storage location from merged configuration
  values:
    loki:
      storage: {type: s3, bucketNames: {chunks: logs}, s3: {endpoint: "http://minio:9000"}}
      structuredConfig: {common: {storage: {s3: {bucketnames: other}}}}
  renders: ['skald/storage: http://minio:9000/other']
- name: accepts Promtail chart's default client
  values: {promtail: {config: {clients: [{url: "http://loki-gateway/loki/api/v1/push"}]}}}
  renders: ["kind: Service\nmetadata:\n  name: loki-gateway"]
- name: rejects client without basic auth
  values:
    auth: {existingSecret: users}
    clientAuth: {username: a, password: b}
    promtail: {config: {clients: [{url: "http://loki-gateway/loki/api/v1/push"}]}}
  fails_with: [has no basic_auth]
- name: rejects overridden values
  arguments: [--values=deploy/helm/microservices.yaml]
  values: {ruler: {podLabels: {app: mine}}, querier: {autoscaling: {minReplicas: 8}}}
  fails_with: ["ruler.podLabels: label app is reserved", greater than maxReplicas]
- name: rejects non-list extraScrapeConfigs
  values: {promtail: {config: {snippets: {extraScrapeConfigs: "job_name: a"}}}}
  fails_with: [expected a list of scrape configs]
- name: verifies configuration on upgrade
  arguments: [--is-upgrade, --values=deploy/helm/microservices.yaml]
  renders:
    - --verify-config
    - -check-syntax
    - "{name: gossip, secret: {secretName: loki-verify}}"
    - '{"key":"AWS_SECRET_ACCESS_KEY","name":"loki-verify"}'

- name: gives each tenant its namespaces and the rules
  arguments: [--api-versions=monitoring.coreos.com/v1/PrometheusRule]
  values:
    loki: {auth_enabled: true}
    tenants: {team-a: [training, "team-a-.*"]}
  renders:
    - '{namespace=~"training|team-a-.*"}'
    - "skald/tenant: team-a"
    - '{namespace=~".+", app="mlflow"}'
    - "namespaces:\n          '*':\n          - logging\n          fake:\n          - logging\n          team-a:\n          - training\n          - team-a-.*\n"

- name: rejects tenants without multi-tenancy
  values:
    tenants: {team-a: [training]}
  fails_with: [tenants requires multi-tenancy]

- name: renders platform settings for every workload
  arguments: [--is-upgrade, --values=deploy/helm/production.yaml, --api-versions=monitoring.coreos.com/v1/PrometheusRule]
  values:
    commonLabels: {owner: platform}
    commonAnnotations: {contact: on-call}
    global: {imageRegistry: mirror.example.com}
    loki:
      image: {digest: "sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef"}
      podSecurityContext: {runAsUser: 1000680000, runAsGroup: null, fsGroup: null}
      livenessProbe: {httpGet: {path: /alive}}
    singleBinary:
      startupProbe: {failureThreshold: 77}
      shutdownDelay: 1m10s
      containerSecurityContext: {readOnlyRootFilesystem: false}
      initContainers: [{name: server-init, image: tool}]
      resources: {requests: {memory: 5Gi}}
      persistence: {storageClass: "-", labels: {backup: daily}}
      extraContainers:
        - name: server-sidecar
          image: tool
          resources: {requests: {cpu: 1m, memory: 8Mi}, limits: {memory: 8Mi}}
          readinessProbe: {tcpSocket: {port: 9000}}
          livenessProbe: {tcpSocket: {port: 9000}}
    objectStore:
      podSecurityContext: {runAsUser: 2002, runAsGroup: 2002, fsGroup: 2002}
      persistence: {existingClaim: bucket-disk}
    promtail: {readinessProbe: {periodSeconds: 33}}
    jobs: {podLabels: {pod: hook}}
    monitoring:
      runbookUrl: https://docs.example.com/runbooks
      stack: {enabled: true, grafana: {nodeSelector: {pool: tools}}, prometheus: {persistence: {existingClaim: metrics-disk}}}
    extraObjects:
      - {apiVersion: v1, kind: ConfigMap, metadata: {name: "{{ .Release.Name }}-object"}}
      - "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: {{ .Release.Name }}-text}"
  renders:
    - "owner: platform"
    - "contact: on-call"
    - mirror.example.com/skald@sha256:0123
    - "runAsUser: 1000680000"
    - "path: /alive"
    - "failureThreshold: 77"
    - "seconds: 70"
    - "terminationGracePeriodSeconds: 365"
    - "readOnlyRootFilesystem: false"
    - server-init
    - 'storageClassName: ""'
    - "backup: daily"
    - server-sidecar
    - "claimName: bucket-disk"
    - "periodSeconds: 33"
    - "pod: hook"
    - "runbook_url: https://docs.example.com/runbooks#skaldpanics"
    - "pool: tools"
    - "claimName: metrics-disk"
    - "name: 'loki-object'"
    - loki-text
  omits: [docker.io, ": 10001", skald/ignored-values]

- name: installs within one namespace, without the collector
  values:
    promtail: {enabled: false}
    rbac: {namespaced: true}
    singleBinary: {persistence: {existingClaim: logs}, resources: {requests: {memory: 5Gi}}}
    ruler: {directories: {fake: {rules.yaml: "groups: []"}}}
  renders: ["claimName: logs", "mountPath: /etc/skald/rules/fake"]
  omits: [DaemonSet, hostPath, ClusterRole, volumeClaimTemplates, "memory: 2Gi", runbook_url]

- name: keeps all logs of a new release, and refuses anonymous deletes
  values: {loki: {storage: {bucketNames: {chunks: logs}}}}
  renders: ["admin_open: false"]
  omits: ["retention_period:"]
- name: keeps the guide's retention on minikube
  arguments: [--values=deploy/helm/minikube.yaml]
  renders: ["retention_period: 168h", "nodePort: 30508", "admin_open: false"]
- name: keeps the retention of the installed release
  installed: {loki: {limits_config: {retention_period: 168h}}}
  values: {loki: {limits_config: {ingestion_rate_mb: 9}}}
  renders: ["ingestion_rate_mb: 9\n      retention_period: 168h"]
- name: gives no retention to an installed release without one
  installed: {}
  omits: ["retention_period:"]
- name: does not apply a retention period that was disabled
  installed: {loki: {limits_config: {retention_period: 168h}, compactor: {retention_enabled: false}}}
  omits: ["retention_period:"]
- name: ends the retention of the installed release on request
  installed: {loki: {limits_config: {retention_period: 168h}}}
  values: {loki: {limits_config: {retention_period: 0s}}}
  renders: ["retention_period: 0s"]
- name: rejects a first retention without confirmation
  installed: {}
  arguments: [--values=deploy/helm/minikube.yaml]
  fails_with: [from unlimited to 168h, confirmUpgrade=change-]

- name: rejects every way from outside without accounts
  arguments: [--values=deploy/helm/microservices.yaml]
  values:
    loki: {auth_enabled: true}
    service: {type: LoadBalancer, loadBalancerSourceRanges: [0.0.0.0/0]}
    distributor: {service: {type: NodePort}}
    queryFrontend: {service: {type: LoadBalancer}}
    ingress: {enabled: true, hosts: [logs.example.com]}
    route: {public: {enabled: true}}
  fails_with:
    - set service.protectedBy
    - set distributor.service.protectedBy
    - set queryFrontend.service.protectedBy
    - set ingress.protectedBy
    - set route.public.protectedBy
- name: does not take the protection of a Service for that of an Ingress
  arguments: [--values=deploy/helm/minikube.yaml]
  values: {ingress: {enabled: true, hosts: [logs.example.com]}}
  fails_with: [set ingress.protectedBy]
  omits: [service.protectedBy]
- name: does not take the protection of minikube's node for that of a load balancer
  arguments: [--values=deploy/helm/minikube.yaml]
  values: {service: {type: LoadBalancer}}
  fails_with: [set service.protectedBy, protects only a NodePort]
- name: gives Skald and Grafana their NodePorts on minikube
  arguments: [--values=deploy/helm/minikube.yaml]
  values: {monitoring: {stack: {enabled: true}}}
  renders: ["nodePort: 30508", "nodePort: 30504"]

- name: keeps a Grafana with the default password inside the cluster
  values: {monitoring: {stack: {enabled: true}}}
  omits: ["nodePort: 30504"]

- name: exposes the API
  values:
    service: {type: LoadBalancer, loadBalancerSourceRanges: [192.0.2.0/24]}
    ingress: {enabled: true, protectedBy: proxy, hosts: [{host: logs.example.com, paths: [{path: /loki}]}]}
    route: {public: {enabled: true, protectedBy: network, parentRefs: [{name: edge}]}}
    monitoring: {dashboards: {grafanaOperator: {enabled: true}}}
  renders: [192.0.2.0/24, 'path: "/loki"', "kind: HTTPRoute", "name: loki\n      port: 3100", "kind: GrafanaDashboard", '"query": "http://logs.example.com"']

- name: reports values without effect
  arguments: [--values=deploy/helm/microservices.yaml]
  values:
    ingress: {hosts: [a]}
    singleBinary: {replicas: 4}
  renders: ["ingress: ingress.enabled is false", "singleBinary.replicas: singleBinary does not run"]

- name: leaves references to variables in the configuration
  values:
    loki: {storage: {bucketNames: {chunks: logs}, s3: {accessKeyId: "${ID}", secretAccessKey: "${KEY}"}}}
    global: {extraArgs: [-config.expand-env=true], extraEnv: [{name: ID, value: a}, {name: KEY, value: b}]}
  renders: ["secret_access_key: ${KEY}"]

- name: refuses SimpleScalable
  values: {deploymentMode: SimpleScalable, write: {replicas: 3}, read: {replicas: 0}, backend: {}}
  fails_with:
    - "deploymentMode is not supported: replace SimpleScalable with Distributed"
    - "write is not supported: use ingester and distributor"
    - "read is not supported: use querier and queryFrontend"
    - "backend is not supported: use compactor and ruler"
- name: refuses the storage values of Loki's chart
  values:
    loki:
      schemaConfig: {configs: [{from: "2025-01-01", object_store: s3}]}
      useTestSchema: true
      commonConfig: {path_prefix: /var/loki}
      structuredConfig: {schema_config: {configs: []}, ingester: {wal: {dir: /wal}}}
      storage: {use_thanos_objstore: true, s3: {s3: "s3://id:key@eu-north-1/logs"}, azure: {connectionString: AccountName=a}}
    minio: {enabled: true}
    singleBinary: {persistence: {storageClassName: fast}, extraVolumeMounts: [{name: own, mountPath: /var/loki}]}
  fails_with:
    - "loki.schemaConfig is not supported: Skald needs no schema. Without it, a retention_period DELETES LOGS"
    - "loki.useTestSchema is not supported: Skald needs no schema"
    - "loki.structuredConfig.schema_config is not supported: Skald needs no schema"
    - "loki.commonConfig.path_prefix is not supported: remove it, because all data"
    - "loki.structuredConfig.ingester.wal.dir is not supported: remove it, because all data"
    - "loki.storage.use_thanos_objstore is not supported: use type, bucketNames"
    - "loki.storage.s3.s3 is not supported: use endpoint"
    - "loki.storage.azure.connectionString is not supported: use accountName"
    - "minio is not supported: use objectStore"
    - "singleBinary.persistence.storageClassName is not supported: use enabled, size and storageClass"
    - "singleBinary.extraVolumeMounts is not supported: Skald writes to /loki"
  omits: ["id:key"]
- name: refuses the other values of Loki's chart
  values:
    deploymentMode: SingleBinary
    global: {image: {registry: mirror.example.com}}
    loki:
      config: "auth_enabled: false"
      image: {repository: grafana/loki}
      tenants: [{name: a, password: b}]
      livenessProbe: {httpGet: {port: http-metrics}}
      rulerConfig: {storage: {type: local, local: {directory: /rules}}}
      structuredConfig: {memberlist: {join_members: [loki-memberlist]}}
    singleBinary:
      autoscaling: {enabled: true}
      affinity: "{{ include }}"
      podDisruptionBudget: {minAvailable: 1}
      service: {type: LoadBalancer}
    ruler: {enabled: false}
    chunksCache: {enabled: false}
  fails_with:
    - "deploymentMode is not supported: write Monolithic"
    - "global.image is not supported: use global.imageRegistry"
    - "loki.config is not supported: put settings in loki.structuredConfig"
    - "loki.image.repository is not supported: it names an image of Loki"
    - "loki.tenants is not supported: list the accounts and their tenants in auth.users"
    - "loki.livenessProbe.httpGet.port is not supported: the port is named http"
    - "loki.rulerConfig.storage.local is not supported: put rules in PrometheusRule objects"
    - "loki.structuredConfig.memberlist.join_members is not supported: remove it, because the chart"
    - "singleBinary.autoscaling is not supported: set replicas"
    - "singleBinary.affinity is not supported: write plain YAML"
    - "singleBinary.podDisruptionBudget.minAvailable is not supported: use this workload's maxUnavailable"
    - "singleBinary.service is not supported: use type, labels and annotations in the top-level"
    - "ruler.enabled is not supported: deploymentMode selects the workloads"
    - "chunksCache is not supported: remove it, because Skald does not need"
- name: accepts labels with the names of refused values
  values: {commonLabels: {sidecar: a, write: b}, singleBinary: {podLabels: {kind: c}, strategy: {type: OnDelete}}}
  renders: ["sidecar: a", "kind: c"]
- name: keeps tables apart from those of a Loki in the same bucket
  values:
    loki:
      auth_enabled: true
      compactor: {retention_enabled: false}
      storage: {bucketNames: {chunks: logs}}
      structuredConfig: {common: {storage: {prefix: skald}}}
  renders: ["skald/storage: logs/skald", "retention_enabled: false"]

- name: rejects a store that the type does not select
  values: {loki: {storage: {s3: {region: eu-west-1}}}}
  fails_with: ["loki.storage.s3 has no effect, because loki.storage.type is filesystem"]
- name: rejects unexpanded variables and a secret key in the ConfigMap
  values: {loki: {storage: {bucketNames: {chunks: logs}, s3: {accessKeyId: "${ID}", secretAccessKey: literal}}}}
  fails_with: ["${ID} is not expanded in singleBinary", Use variables for both keys]
- name: rejects workloads that Kubernetes would reject
  values:
    defaults: {strategy: {rollingUpdate: {maxSurge: 1}}}
    singleBinary:
      initContainers: [{name: prepare, image: tool, volumeMounts: [{name: storage, mountPath: /var/loki}]}]
      extraVolumeMounts: [{name: data, mountPath: /loki}]
    promtail: {extraVolumes: [{name: logs, emptyDir: {}}]}
  fails_with: [StatefulSet loki cannot have maxSurge, write `data`, already has a volume at /loki, promtail already has a volume named logs]

- name: refuses the gateway
  values: {gateway: {basicAuth: {enabled: true, username: a, password: b}}}
  fails_with: ["gateway is not supported: remove it, because the query frontend", auth.users and clientAuth]

- name: gives the upgrade hook the server's files but not its claims
  arguments: [--is-upgrade]
  values:
    singleBinary:
      extraVolumes: [{name: auth, csi: {driver: secrets}}, {name: loki, persistentVolumeClaim: {claimName: own}}]
      extraVolumeMounts: [{name: auth, mountPath: /auth}, {name: loki, mountPath: /own}]
      initContainers: [{name: fetch, image: tool, volumeMounts: [{name: auth, mountPath: /auth}, {name: data, mountPath: /data}]}]
  renders:
    - "\n  serviceAccountName: loki\n"
    - "\n  initContainers:"
    - '{"csi":{"driver":"secrets"},"name":"auth"}'
    - '{"emptyDir":{},"name":"loki"}'
    - '{"emptyDir":{},"name":"data"}'
  omits: ["{name: auth, secret", "{name: loki, secret"]

- name: applies zeros, nulls and a mirror
  values:
    global: {imageRegistry: mirror.example.com}
    commonLabels: {owner: platform}
    loki: {image: {repository: "registry.example.com:5000/team/skald"}}
    defaults: {podSecurityContext: {runAsGroup: null, fsGroup: null}}
    singleBinary: {podSecurityContext: {runAsUser: null}, maxUnavailable: 0}
    service: {type: LoadBalancer, protectedBy: network}
    monitoring: {stack: {enabled: true}}
  renders: [mirror.example.com/team/skald, "spec:\n  maxUnavailable: 0", "type: LoadBalancer", "name: monitoring\n  labels:"]
  omits: [": 10001", "runAsUser: null"]

- name: rejects rules without a ruler, or in two places
  arguments: [--values=deploy/helm/microservices.yaml]
  values:
    ruler: {replicas: 0, directories: {fake: {rules.yaml: "groups: []"}}}
    loki: {rulerConfig: {storage: {type: s3}}}
  fails_with: [ruler.directories has no effect, both ruler.directories and loki.rulerConfig.storage]

- name: leaves pod logs to an agent and keeps the tenants of events
  arguments: [--set=promtail.podLogs=false]
  values: {promtail: {config: {snippets: {extraRelabelConfigs: [{source_labels: [namespace], target_label: __tenant_id__}]}}}}
  renders: [kubernetes-events, __tenant_id__]
  omits: [kubernetes-pods]

- name: records the prefix and the volumes, and reports a claim that is left behind
  arguments: [--values=deploy/helm/microservices.yaml]
  values:
    loki: {storage_config: {object_prefix: one}}
    singleBinary: {persistence: {existingClaim: logs}}
    objectStore: {persistence: {existingClaim: bucket}}
  renders: [":8333/skald/one", '{"loki":"data-loki-0","loki-object-store":"bucket"}', "singleBinary.persistence: singleBinary does not run"]
- name: renders a numeric tag and one value for each variable
  values:
    loki: {image: {tag: 20261229}}
    global: {extraEnv: [{name: A, value: from-global}]}
    singleBinary: {extraEnv: [{name: A, value: from-workload}]}
  renders: ["skald:20261229", from-workload]
  omits: [from-global]
- name: keeps hooks out of Services and meshes
  arguments: [--is-upgrade]
  values: {commonLabels: {app: loki}, defaults: {podLabels: {sidecar.istio.io/inject: "true"}}}
  renders: ["app: loki-verify"]
  omits: ["\n    sidecar.istio.io/inject: \"true\""]
- name: rejects a role for the default account, and annotations without an account
  values: {serviceAccount: {create: false, annotations: {role: reader}}}
  fails_with: [set serviceAccount.name, no effect without serviceAccount.create]
- name: rejects a shutdown delay beyond the grace period
  values: {singleBinary: {shutdownDelay: 60s, terminationGracePeriodSeconds: 30}}
  fails_with: [raise terminationGracePeriodSeconds]
