# A cluster of Skald on one machine, for trying things out.
#
#   docker compose up -d                     API on http://127.0.0.1:3100, Grafana on http://127.0.0.1:3000
#   docker compose --profile demo up -d      and a generator that makes up logs
#   docker compose --profile sql up -d       and Trino, with the logs as the table delta.skald.logs
#   docker compose --profile '*' down -v     removes everything, also the data
#
# See docs/docker.md. There are no passwords, so only this machine can reach the ports.
name: skald

x-skald: &skald
  # The service `api` builds this image. No registry has it.
  image: skald
  pull_policy: never
  restart: unless-stopped
  volumes:
    - ./deploy/docker/cluster.yaml:/etc/skald/skald.yaml:ro
  healthcheck:
    test: ["CMD", "/usr/bin/skald", "health"]
    interval: 2s
    timeout: 6s
    retries: 30
  depends_on:
    seaweedfs:
      condition: service_healthy

x-store-keys: &store-keys
  AWS_ACCESS_KEY_ID: skald
  AWS_SECRET_ACCESS_KEY: only-for-this-machine

services:
  # Distributor, query frontend and ruler in one process, so that one port serves pushes, queries, rules and the web UI.
  api:
    <<: *skald
    pull_policy: build
    build:
      context: .
      dockerfile: deploy/docker/Dockerfile
    hostname: api
    environment:
      <<: *store-keys
      SKALD_TARGET: distributor,query-frontend,ruler
      SKALD_RULER__ALERTMANAGER_URL: ${ALERTMANAGER_URL:-}
    ports:
      - "127.0.0.1:${SKALD_PORT:-3100}:3100"

  ingester-a: &ingester
    <<: *skald
    environment:
      <<: *store-keys
      SKALD_TARGET: ingester
      SKALD_MEMBERLIST__NODE_NAME: ingester-a
      SKALD_INGESTER__LIFECYCLER__AVAILABILITY_ZONE: zone-a
    volumes:
      - ./deploy/docker/cluster.yaml:/etc/skald/skald.yaml:ro
      - ingester-a:/var/lib/skald
    # Before it ends, an ingester writes to the tables what is in memory.
    stop_grace_period: 5m

  ingester-b:
    <<: *ingester
    environment:
      <<: *store-keys
      SKALD_TARGET: ingester
      SKALD_MEMBERLIST__NODE_NAME: ingester-b
      SKALD_INGESTER__LIFECYCLER__AVAILABILITY_ZONE: zone-b
    volumes:
      - ./deploy/docker/cluster.yaml:/etc/skald/skald.yaml:ro
      - ingester-b:/var/lib/skald

  ingester-c:
    <<: *ingester
    environment:
      <<: *store-keys
      SKALD_TARGET: ingester
      SKALD_MEMBERLIST__NODE_NAME: ingester-c
      SKALD_INGESTER__LIFECYCLER__AVAILABILITY_ZONE: zone-c
    volumes:
      - ./deploy/docker/cluster.yaml:/etc/skald/skald.yaml:ro
      - ingester-c:/var/lib/skald

  querier-1: &querier
    <<: *skald
    hostname: querier-1
    environment:
      <<: *store-keys
      SKALD_TARGET: querier

  querier-2:
    <<: *querier
    hostname: querier-2
    environment:
      <<: *store-keys
      SKALD_TARGET: querier

  # Merges blocks and carries out retention and delete requests.
  compactor:
    <<: *skald
    hostname: compactor
    environment:
      <<: *store-keys
      SKALD_TARGET: compactor

  # Loads the alerts of deploy/rules and exits. Rules in other namespaces stay.
  rules:
    image: skald
    pull_policy: never
    command: [rules, sync, --keep-others, /rules/airflow.yaml, /rules/mlflow.yaml, /rules/training.yaml]
    restart: on-failure
    environment:
      SKALD_ADDR: http://api:3100
    volumes:
      - ./deploy/rules:/rules:ro
    depends_on:
      api:
        condition: service_healthy

  # Sends the logs of all containers on this machine, its own ones included: {job="containers"}.
  collector:
    image: skald
    pull_policy: never
    restart: unless-stopped
    entrypoint: ["/usr/bin/skald-collector"]
    command: ["-config.file=/etc/skald/promtail.yaml"]
    # Docker's socket belongs to root.
    user: "0:0"
    volumes:
      - ./deploy/docker/promtail.yaml:/etc/skald/promtail.yaml:ro
      - /var/run/docker.sock:/var/run/docker.sock:ro
      - collector:/var/lib/collector
    healthcheck:
      test: ["CMD", "/usr/bin/wget", "-q", "-O", "/dev/null", "http://127.0.0.1:9080/ready"]
      interval: 2s
      timeout: 6s
      retries: 30
    depends_on:
      rules:
        condition: service_completed_successfully

  # The object store. The bucket is made at the start.
  seaweedfs:
    image: chrislusf/seaweedfs:4.48
    restart: unless-stopped
    entrypoint: ["weed"]
    command:
      - mini
      - -dir=/data
      - -ip=127.0.0.1
      - -ip.bind=0.0.0.0
      - -bucket=skald
      - -admin.ui=false
      - -webdav=false
      - -s3.port.iceberg=0
      - -s3.port.lance=0
      - -master.telemetry=false
    environment: *store-keys
    volumes:
      - objects:/data
    healthcheck:
      test: ["CMD", "wget", "-q", "-O", "/dev/null", "http://127.0.0.1:8333/healthz"]
      interval: 2s
      timeout: 5s
      retries: 60

  grafana:
    image: grafana/grafana:12.1.0
    restart: unless-stopped
    environment:
      SKALD_URL: http://api:3100
      PROMETHEUS_URL: http://prometheus:9090
      # Everybody who reaches the port is an administrator, so only this machine can reach it.
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Admin
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
    volumes:
      - ./deploy/grafana/provisioning:/etc/grafana/provisioning:ro
    ports:
      - "127.0.0.1:${GRAFANA_PORT:-3000}:3000"

  # The metrics of all processes, for Grafana's dashboards and for the alerts on Skald's health.
  prometheus:
    image: prom/prometheus:v3.5.0
    restart: unless-stopped
    volumes:
      - ./deploy/docker/prometheus.yaml:/etc/prometheus/prometheus.yml:ro
      - ./deploy/prometheus/skald.yaml:/etc/prometheus/alerts.yaml:ro

  # Distributed SQL on the same bucket: docker compose exec trino trino --catalog delta --schema skald
  trino:
    profiles: [sql]
    image: trinodb/trino:434
    restart: unless-stopped
    init: true
    command: ["/bin/sh", "/etc/skald/start.sh"]
    environment: *store-keys
    volumes:
      - ./deploy/docker/trino/delta.properties:/etc/trino/catalog/delta.properties:ro
      - ./deploy/docker/trino/start.sh:/etc/skald/start.sh:ro
    ports:
      - "127.0.0.1:${TRINO_PORT:-8080}:8080"
    healthcheck:
      test: ["CMD", "test", "-e", "/tmp/registered"]
      interval: 2s
      start_period: 5m
    depends_on:
      api:
        condition: service_healthy

  generator:
    profiles: [demo]
    image: skald-generator
    pull_policy: build
    build:
      context: .
      dockerfile: deploy/docker/Dockerfile
      target: generator
    init: true
    restart: unless-stopped
    environment:
      SKALD_ADDR: http://api:3100
      LINES_PER_SECOND: "50"
    depends_on:
      api:
        condition: service_healthy

volumes:
  ingester-a:
  ingester-b:
  ingester-c:
  collector:
  objects:
