# A Skald cluster on one machine, for evaluation.
#
#   docker compose up -d                     API on http://127.0.0.1:3100, Grafana on http://127.0.0.1:3000
#   docker compose --profile demo up -d      adds a synthetic log generator
#   docker compose --profile sql up -d       adds Trino, with the logs in the table delta.skald.logs
#   docker compose --profile '*' down -v     removes everything, including the data
#
# See docs/docker.md. Authentication is disabled, so the ports are bound to loopback only.
name: skald

x-skald: &skald
  # Built by the `api` service. The image is not published to a registry.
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
  AWS_SECRET_ACCESS_KEY: ${STORE_SECRET_KEY:-only-for-this-machine}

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
      SKALD_RULER__NOTIFY_URL: ${NOTIFY_URL:-}
      SKALD_RULER__UI_URL: http://127.0.0.1:${SKALD_PORT:-3100}
    ports:
      - "127.0.0.1:${SKALD_PORT:-3100}:3100"
      - "127.0.0.1:${OTLP_PORT:-4317}:4317"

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
    # Ingesters flush in-memory entries on shutdown.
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

  # Compacts blocks and applies retention and delete requests.
  compactor:
    <<: *skald
    hostname: compactor
    environment:
      <<: *store-keys
      SKALD_TARGET: compactor

  # Loads the rules in deploy/rules and exits. Other rule namespaces are left unchanged.
  rules:
    image: skald
    pull_policy: never
    command: [rules, sync, --keep-others, /rules/airflow.yaml, /rules/mlflow.yaml, /rules/runs.yaml]
    restart: on-failure
    environment:
      SKALD_ADDR: http://api:3100
    volumes:
      - ./deploy/rules:/rules:ro
    depends_on:
      api:
        condition: service_healthy

  # Ships the logs of all containers on this host, including its own, as {job="containers"}.
  collector:
    image: skald
    pull_policy: never
    restart: unless-stopped
    entrypoint: ["/usr/bin/skald-collector"]
    command: ["-config.file=/etc/skald/promtail.yaml"]
    # The Docker socket is owned by root.
    user: "0:0"
    volumes:
      - ./deploy/docker/promtail.yaml:/etc/skald/promtail.yaml:ro
      - /var/run/docker.sock:/var/run/docker.sock:ro
      # For the kernel log. Naming /var/log/journal would create it, which makes journald keep its logs on disk.
      - /var/log:/var/log:ro
      - collector:/var/lib/collector
    healthcheck:
      test: ["CMD", "/usr/bin/wget", "-q", "-O", "/dev/null", "http://127.0.0.1:9080/ready"]
      interval: 2s
      timeout: 6s
      retries: 30
    depends_on:
      rules:
        condition: service_completed_successfully

  # The object store's address. SeaweedFS listens on the loopback interface of this container, which forwards only S3.
  s3:
    image: nginxinc/nginx-unprivileged:1.28-alpine
    restart: unless-stopped
    entrypoint: ["nginx", "-c", "/etc/object-store/nginx.conf", "-g", "daemon off;"]
    volumes:
      - ./deploy/helm/files/object-store:/etc/object-store:ro
    networks:
      default:
        aliases: [seaweedfs]

  seaweedfs:
    image: chrislusf/seaweedfs:4.48
    restart: unless-stopped
    entrypoint: ["sh", "/etc/object-store/start.sh"]
    network_mode: service:s3
    environment: *store-keys
    volumes:
      - ./deploy/helm/files/object-store:/etc/object-store:ro
      - objects:/data
    healthcheck:
      test: ["CMD", "sh", "/etc/object-store/ready.sh"]
      interval: 2s
      timeout: 5s
      retries: 60

  grafana:
    image: grafana/grafana:13.3.1
    restart: unless-stopped
    environment:
      SKALD_URL: http://api:3100
      PROMETHEUS_URL: http://prometheus:9090
      # Anonymous users are administrators, so the port is bound to loopback only.
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Admin
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      # A failed update of the bundled Loki plugin removes the data source: https://github.com/grafana/grafana/issues/132528
      GF_PLUGINS_PREINSTALL_AUTO_UPDATE: "false"
    volumes:
      - ./deploy/grafana/provisioning:/etc/grafana/provisioning:ro
    ports:
      - "127.0.0.1:${GRAFANA_PORT:-3000}:3000"

  # Scrapes all processes, for the Grafana dashboards and Skald's health alerts.
  prometheus:
    image: prom/prometheus:v3.5.0
    restart: unless-stopped
    volumes:
      - ./deploy/docker/prometheus.yaml:/etc/prometheus/prometheus.yml:ro
      - ./deploy/prometheus/skald.yaml:/etc/prometheus/alerts.yaml:ro

  # Distributed SQL on the same bucket: docker compose exec trino trino --catalog delta --schema skald
  trino:
    profiles: [sql]
    image: trinodb/trino:483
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
