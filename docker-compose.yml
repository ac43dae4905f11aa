# A Skald cluster on one machine, for evaluation.
#
#   docker compose up                        says which addresses to open; add -d to run in the background
#   docker compose --profile demo up         adds the logs of a simulated machine learning platform
#   docker compose --profile sql up -d       adds Trino, with the logs in the table delta.skald.logs
#   docker compose --profile '*' down -v     removes everything, including the data
#
# See docs/docker.md. Authentication is disabled, so the ports are bound to loopback only.
name: skald

x-skald: &skald
  # Built by the `query-frontend` service. The image is not published to a registry.
  image: skald
  pull_policy: never
  attach: false
  restart: unless-stopped
  volumes:
    - ./deploy/docker/cluster.yaml:/etc/skald/skald.yaml:ro
    - metrics-token:/run/skald-metrics:ro
  healthcheck:
    test: ["CMD", "/usr/bin/skald", "health"]
    interval: 2s
    timeout: 6s
    retries: 30
    start_period: 5m
  depends_on:
    s3:
      condition: service_healthy
    metrics-token:
      condition: service_completed_successfully

x-store-keys: &store-keys
  AWS_ACCESS_KEY_ID: skald
  AWS_SECRET_ACCESS_KEY: ${STORE_SECRET_KEY:-only-for-this-machine}

services:
  # The address for all clients. It answers queries, and forwards pushes and rules to the other services.
  query-frontend:
    <<: *skald
    pull_policy: build
    build:
      context: .
      dockerfile: deploy/docker/Dockerfile
      args: [SKALD_BASE_IMAGE]
    hostname: query-frontend
    environment:
      <<: *store-keys
      SKALD_TARGET: query-frontend
    ports:
      - "127.0.0.1:${SKALD_PORT:-3100}:3100"
      - "127.0.0.1:${OTLP_PORT:-4317}:4317"

  distributor:
    <<: *skald
    hostname: distributor
    environment:
      <<: *store-keys
      SKALD_TARGET: distributor

  # Each ingester owns a volume, so they are not replicas of one service.
  ingester-a: &ingester
    <<: *skald
    environment:
      <<: *store-keys
      SKALD_TARGET: ingester
      SKALD_MEMBERLIST__NODE_NAME: ingester-a
      SKALD_INGESTER__LIFECYCLER__AVAILABILITY_ZONE: zone-a
    volumes:
      - ./deploy/docker/cluster.yaml:/etc/skald/skald.yaml:ro
      - metrics-token:/run/skald-metrics:ro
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
      - metrics-token:/run/skald-metrics:ro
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
      - metrics-token:/run/skald-metrics:ro
      - ingester-c:/var/lib/skald

  querier:
    <<: *skald
    deploy:
      replicas: 2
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

  # Evaluates alerts, and reports failed runs.
  ruler:
    <<: *skald
    hostname: ruler
    environment:
      <<: *store-keys
      SKALD_TARGET: ruler
      SKALD_RULER__ALERTMANAGER_URL: ${ALERTMANAGER_URL:-}
      SKALD_RULER__NOTIFY_URL: ${NOTIFY_URL:-}
      SKALD_RULER__UI_URL: http://127.0.0.1:${SKALD_PORT:-3100}

  # The only service whose output `docker compose up` shows. `docker compose logs` has the others.
  welcome:
    image: nginxinc/nginx-unprivileged:1.28-alpine
    init: true
    entrypoint:
      - sh
      - -c
      - |
        echo "Skald is ready. Open Grafana at http://127.0.0.1:${GRAFANA_PORT:-3000}, or Skald's own UI at http://127.0.0.1:${SKALD_PORT:-3100}"
        exec sleep 2147483647
    stop_signal: SIGTERM
    network_mode: none
    depends_on:
      rules:
        condition: service_completed_successfully

  # Generates the token with which Prometheus reads /metrics, once, and exits.
  metrics-token:
    image: nginxinc/nginx-unprivileged:1.28-alpine
    attach: false
    # A new volume is owned by root.
    user: "0:0"
    entrypoint:
      - sh
      - -c
      - test -s /run/skald-metrics/token || od -An -N32 -tx1 /dev/urandom | tr -d ' \n' >/run/skald-metrics/token
    network_mode: none
    volumes:
      - metrics-token:/run/skald-metrics

  # Loads the rules in deploy/rules and exits. Other rule namespaces are left unchanged.
  rules:
    image: skald
    pull_policy: never
    attach: false
    command: [rules, sync, /rules/airflow.yaml, /rules/mlflow.yaml, /rules/runs.yaml]
    restart: on-failure
    environment:
      SKALD_ADDR: http://query-frontend:3100
    volumes:
      - ./deploy/rules:/rules:ro
    depends_on:
      ruler:
        condition: service_healthy
      query-frontend:
        condition: service_healthy

  # Ships the logs of all containers on this host, including its own, as {job="containers"}.
  collector:
    image: skald
    pull_policy: never
    attach: false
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
      distributor:
        condition: service_healthy
      rules:
        condition: service_completed_successfully

  # The object store's address. Only S3 checks credentials, so SeaweedFS has no network, and this container forwards to its socket.
  s3:
    image: nginxinc/nginx-unprivileged:1.28-alpine
    attach: false
    restart: unless-stopped
    entrypoint: ["nginx", "-c", "/etc/object-store/nginx.conf", "-g", "daemon off;"]
    volumes:
      - ./deploy/helm/files/object-store:/etc/object-store:ro
      - store-socket:/run/object-store
    healthcheck:
      test: ["CMD", "wget", "-q", "-O", "/dev/null", "http://127.0.0.1:8333/healthz"]
      interval: 2s
      timeout: 30s
      retries: 30
    depends_on:
      seaweedfs:
        condition: service_healthy

  seaweedfs:
    image: chrislusf/seaweedfs:4.48
    attach: false
    restart: unless-stopped
    entrypoint: ["sh", "/etc/object-store/start.sh"]
    network_mode: none
    environment: *store-keys
    volumes:
      - ./deploy/helm/files/object-store:/etc/object-store:ro
      - objects:/data
      - store-socket:/run/object-store
    healthcheck:
      test: ["CMD", "sh", "/etc/object-store/ready.sh"]
      interval: 2s
      timeout: 30s
      retries: 30
      start_period: 30m

  grafana:
    image: grafana/grafana:13.3.1
    attach: false
    restart: unless-stopped
    environment:
      SKALD_URL: http://query-frontend:3100
      PROMETHEUS_URL: http://prometheus:9090
      # Anonymous users are administrators, so the port is bound to loopback only.
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Admin
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/provisioning/dashboards/platform.json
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
    attach: false
    restart: unless-stopped
    volumes:
      - ./deploy/docker/prometheus.yaml:/etc/prometheus/prometheus.yml:ro
      - ./deploy/prometheus/skald.yaml:/etc/prometheus/alerts.yaml:ro
      - metrics-token:/run/skald-metrics:ro
    depends_on:
      metrics-token:
        condition: service_completed_successfully

  # Distributed SQL on the same bucket: docker compose exec trino trino --catalog delta --schema skald
  trino:
    profiles: [sql]
    image: trinodb/trino:483
    attach: false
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
      query-frontend:
        condition: service_healthy

  # `skald demo` pushes three hours of history, and then live logs, to itself. As a distributor, it passes them to the cluster.
  generator:
    <<: *skald
    profiles: [demo]
    hostname: generator
    command: [demo, --config.file=/etc/skald/skald.yaml]
    environment:
      <<: *store-keys
      SKALD_TARGET: distributor,query-frontend
    depends_on:
      rules:
        condition: service_completed_successfully

volumes:
  ingester-a:
  ingester-b:
  ingester-c:
  collector:
  metrics-token:
  objects:
  store-socket:
