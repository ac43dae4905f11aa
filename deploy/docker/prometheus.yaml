# Prometheus configuration for docker-compose.yml. Scrapes the metrics for Skald's operational dashboards.
global:
  scrape_interval: 15s

rule_files: [alerts.yaml]

scrape_configs:
  - job_name: skald
    # Skald asks for the token only if it has accounts.
    authorization: {credentials_file: /run/skald-metrics/token}
    static_configs:
      - targets:
          - query-frontend:3100
          - distributor:3100
          - ingester-a:3100
          - ingester-b:3100
          - ingester-c:3100
          - compactor:3100
          - ruler:3100
    # Each replica has an address under the name of its service.
    dns_sd_configs:
      - {names: [querier], type: A, port: 3100}
  - job_name: collector
    static_configs:
      - targets: [collector:9080]
  - job_name: object-store
    static_configs:
      - targets: [s3:8333]
