# Chart test cases: input values, and the strings expected in the manifests (`renders`) or in the error (`fails_with`).
# `cargo xtask deploy-check` runs them and applies the same checks to the output as to the generated manifests.

- name: accepts Loki's distributed values
  values:
    deploymentMode: Distributed
    loki:
      auth_enabled: true
      schemaConfig:
        configs: [{from: "2024-04-01", store: tsdb, object_store: s3, schema: v13, index: {prefix: loki_index_, period: 24h}}]
      ingester: {chunk_encoding: snappy}
      querier: {max_concurrent: 4}
      storage:
        type: s3
        bucketNames: {chunks: chunks, ruler: rules}
        s3: {region: eu-west-1, s3ForcePathStyle: true, accessKeyId: id, secretAccessKey: key}
    ingester: {replicas: 3, zoneAwareReplication: {enabled: false}}
    querier: {replicas: 3, maxUnavailable: 2}
    gateway: {enabled: true}
    singleBinary: {replicas: 0}
    backend: {replicas: 0}
    bloomGateway: {replicas: 0}
    minio: {enabled: false}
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

- name: renders gateway basic auth
  values:
    gateway: {basicAuth: {enabled: true, username: ops, password: pa$s}}
    ingress: {enabled: true, hosts: [logs.example.com]}
  renders: [auth_basic_user_file, "username: ops", "basicAuthPassword: pa$$s", "server loki-all:3100"]

- name: renders built-in auth
  values:
    tenant: team-a
    clientAuth: {username: agent, password: secret}
    auth:
      users:
        - name: agent
          password: $argon2id$v=19$m=19456,t=2,p=1$c2FsdHNhbHRzYWx0$AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA
          tenants: [team-a]
          permissions: [read, write]
  renders: [/etc/skald/auth/users.yaml, "tenant_id: team-a", "username: agent"]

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

- name: renders TLS and zone-aware replication
  arguments: [--values=deploy/helm/microservices.yaml, --kube-version=1.35]
  values:
    tls: {existingSecret: certificates}
    gossip: {existingSecret: own-key}
    ingester: {zoneAwareReplication: {enabled: true}}
  has_external_files: true
  renders: ["https://loki.logging.svc:3100", "scheme: HTTPS", proxy_ssl_verify on, "grpc_pass grpcs:", "secretName: own-key", AVAILABILITY_ZONE]

- name: rejects unknown key
  values: {singleBinary: {replica: 2}}
  fails_with: [singleBinary, replica]
- name: rejects unsupported deployment mode
  values: {deploymentMode: SimpleScalable}
  fails_with: [deploymentMode]
- name: rejects Loki-only components
  values: {queryScheduler: {replicas: 2}, minio: {enabled: true}}
  fails_with: [queryScheduler is a Loki component, set objectStore.enabled]
- name: rejects components of inactive mode
  values: {singleBinary: {replicas: 0}, querier: {replicas: 3}}
  fails_with: [singleBinary.replicas is 0, querier is configured]
- name: rejects values for disabled features
  values: {ingress: {hosts: [a]}, gateway: {basicAuth: {username: a}}, global: {dnsService: a}}
  fails_with: [ingress.enabled is false, gateway.basicAuth.enabled is false, global.dnsService]
- name: rejects replicas with autoscaling
  arguments: [--values=deploy/helm/microservices.yaml]
  values: {querier: {replicas: 5}}
  fails_with: [querier.autoscaling.minReplicas]
- name: rejects multiple pods without bucket
  values: {singleBinary: {replicas: 2}, loki: {storage: {s3: {region: a}}}}
  fails_with: [multiple pods require object storage, loki.storage.s3 has no effect]
- name: rejects conflicting buckets
  arguments: [--values=deploy/helm/production.yaml]
  values: {loki: {storage: {type: s3, bucketNames: {chunks: own}}}}
  fails_with: [set objectStore.enabled to false]
- name: rejects closed metrics without accounts
  values: {auth: {metricsSecret: scraper}}
  fails_with: [auth.metricsSecret has no effect]
- name: rejects selectors without a token for metrics
  values:
    auth: {tokens: [{name: a, sha256: c, grants: [{tenants: [fake], permissions: [read], selectors: ['{a="b"}']}]}]}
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
    gateway: {basicAuth: {enabled: true, username: a, password: b}}
  fails_with: [both use the Authorization header, auth.users has no user a]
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
  renders: ['skald/storage: "http://minio:9000/other"']
- name: accepts Promtail chart's default client
  values: {promtail: {config: {clients: [{url: "http://loki-gateway/loki/api/v1/push"}]}}}
  renders: ["kind: Service\nmetadata:\n  name: loki-gateway"]
- name: rejects client without basic auth
  values:
    gateway: {basicAuth: {enabled: true, username: a, password: b}}
    promtail: {config: {clients: [{url: "http://loki-gateway/loki/api/v1/push"}]}}
  fails_with: [has no basic_auth]
- name: rejects overridden values
  arguments: [--values=deploy/helm/microservices.yaml]
  values: {nameOverride: a, fullnameOverride: b, ruler: {podLabels: {app: mine}}, querier: {autoscaling: {minReplicas: 8}}}
  fails_with: [nameOverride has no effect, "ruler.podLabels: label app is reserved", greater than maxReplicas]
- name: rejects non-list extraScrapeConfigs
  values: {promtail: {config: {snippets: {extraScrapeConfigs: "job_name: a"}}}}
  fails_with: [expected a list of scrape configs]
- name: verifies configuration on upgrade
  arguments: [--is-upgrade, --values=deploy/helm/microservices.yaml]
  renders: [--verify-config, -check-syntax]

- name: gives each tenant its namespaces and the rules
  values:
    loki: {auth_enabled: true}
    tenants: {team-a: [training, "team-a-.*"]}
  renders: ['{namespace=~"training|team-a-.*"}', 'skald/tenant: "team-a"', '{namespace=~".+"} |= "OOMKilled"']

- name: rejects tenants without multi-tenancy
  values:
    tenants: {team-a: [training]}
  fails_with: [tenants requires multi-tenancy]
