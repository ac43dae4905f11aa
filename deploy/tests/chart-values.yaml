# Values for the chart, and what it must render or why it must refuse them. `cargo xtask deploy-check` runs these cases, and
# checks what is rendered like the generated manifests.

- name: Loki's distributed values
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

- name: pod settings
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

- name: a password at the gateway
  values:
    gateway: {basicAuth: {enabled: true, username: ops, password: pa$s}}
    ingress: {enabled: true, hosts: [logs.example.com]}
  renders: [auth_basic_user_file, "username: ops", "basicAuthPassword: pa$$s", "server loki-all:3100"]

- name: accounts
  values:
    tenant: team-a
    clientAuth: {username: agent, password: secret}
    auth:
      users:
        - name: agent
          password: $argon2id$v=19$m=19456,t=2,p=1$c2FsdHNhbHRzYWx0$AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA
          tenants: [team-a]
          rights: [read, write]
  renders: [/etc/skald/auth/users.yaml, "tenant_id: team-a", "username: agent"]

- name: TLS and zones
  arguments: [--values=deploy/helm/microservices.yaml, --kube-version=1.35]
  values:
    tls: {existingSecret: certificates}
    gossip: {existingSecret: own-key}
    ingester: {zoneAwareReplication: {enabled: true}}
  has_external_files: true
  renders: ["https://loki.logging.svc:3100", "scheme: HTTPS", proxy_ssl_verify on, "secretName: own-key", AVAILABILITY_ZONE]

- name: an unknown key
  values: {singleBinary: {replica: 2}}
  fails_with: [singleBinary, replica]
- name: a mode of Loki's
  values: {deploymentMode: SimpleScalable}
  fails_with: [deploymentMode]
- name: components of Loki's
  values: {queryScheduler: {replicas: 2}, minio: {enabled: true}}
  fails_with: [queryScheduler is a part of Loki, set objectStore.enabled]
- name: components of the other mode
  values: {singleBinary: {replicas: 0}, querier: {replicas: 3}}
  fails_with: [singleBinary.replicas is 0, querier has values]
- name: features that are off
  values: {ingress: {hosts: [a]}, gateway: {basicAuth: {username: a}}, global: {dnsService: a}}
  fails_with: [ingress.enabled is false, gateway.basicAuth.enabled is false, global.dnsService]
- name: replicas beside autoscaling
  arguments: [--values=deploy/helm/microservices.yaml]
  values: {querier: {replicas: 5}}
  fails_with: [querier.autoscaling.minReplicas]
- name: two pods without a bucket
  values: {singleBinary: {replicas: 2}, loki: {storage: {s3: {region: a}}}}
  fails_with: [several pods need a bucket, loki.storage.s3 has no effect]
- name: two buckets
  arguments: [--values=deploy/helm/production.yaml]
  values: {loki: {storage: {type: s3, bucketNames: {chunks: own}}}}
  fails_with: [set objectStore.enabled to false]
- name: a collector without an account
  values: {auth: {existingSecret: users}}
  fails_with: [set clientAuth]
- name: a collector with the wrong tenant
  values:
    clientAuth: {username: a, password: b}
    auth: {users: [{name: a, tenants: [other], rights: [write]}]}
  fails_with: [may write to the tenant fake]
- name: another port
  values: {loki: {server: {http_listen_port: 80}}}
  fails_with: [server.http_listen_port is set by the chart]
- name: zones on an old cluster
  arguments: [--values=deploy/helm/microservices.yaml]
  values: {ingester: {zoneAwareReplication: {enabled: true}}}
  fails_with: [needs Kubernetes 1.35]
- name: a bucket outside of loki.storage
  values: {loki: {storage_config: {aws: {bucketnames: mine}}}}
  fails_with: [name the bucket in loki.storage]
- name: the location of the tables follows the final configuration
  values:
    loki:
      storage: {type: s3, bucketNames: {chunks: logs}, s3: {endpoint: "http://minio:9000"}}
      structuredConfig: {common: {storage: {s3: {bucketnames: other}}}}
  renders: ['skald/storage: "http://minio:9000/other"']
- name: the client of Grafana's Promtail chart
  values: {promtail: {config: {clients: [{url: "http://loki-gateway/loki/api/v1/push"}]}}}
  renders: ["kind: Service\nmetadata:\n  name: loki-gateway"]
- name: a client without the password
  values:
    gateway: {basicAuth: {enabled: true, username: a, password: b}}
    promtail: {config: {clients: [{url: "http://loki-gateway/loki/api/v1/push"}]}}
  fails_with: [has no basic_auth]
- name: values that others override
  arguments: [--values=deploy/helm/microservices.yaml]
  values: {nameOverride: a, fullnameOverride: b, ruler: {podLabels: {app: mine}}, querier: {autoscaling: {minReplicas: 8}}}
  fails_with: [nameOverride has no effect, "ruler.podLabels: the chart sets the label app", greater than maxReplicas]
- name: scrape configs that are no list
  values: {promtail: {config: {snippets: {extraScrapeConfigs: "job_name: a"}}}}
  fails_with: [not a list of scrape configs]
- name: an upgrade
  arguments: [--is-upgrade, --values=deploy/helm/microservices.yaml]
  renders: [--verify-config, -check-syntax]
