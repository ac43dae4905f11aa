# Collector configuration for docker-compose.yml. Reads the logs of all containers on this host through the Docker API.
server:
  http_listen_port: 9080
positions:
  filename: /var/lib/collector/positions.yaml
clients:
  - url: http://distributor:3100/loki/api/v1/push
scrape_configs:
  - job_name: containers
    docker_sd_configs:
      - host: unix:///var/run/docker.sock
    pipeline_stages:
      # Reduce progress bars to their latest state, add the rank of a distributed job's process as structured metadata,
      # and merge each Python traceback into one entry. Promtail does not have these stages.
      - progress: {}
      - launcher: {}
      - traceback: {}
    relabel_configs:
      - source_labels: [__meta_docker_container_name]
        regex: /(.*)
        target_label: container
      # A container that runs to completion is a run, named by its short ID. Services do not get this label.
      - source_labels: [__meta_docker_job_id]
        target_label: job_id
      - source_labels: [__meta_docker_container_label_com_docker_compose_project]
        target_label: project
      # The alerts and dashboards select by `namespace`, as on Kubernetes.
      - source_labels: [project]
        target_label: namespace
      - source_labels: [__meta_docker_container_label_com_docker_compose_service]
        target_label: app
      - source_labels: [__meta_docker_container_log_stream]
        target_label: stream
      - target_label: job
        replacement: containers

  # The host's kernel log, which has the faults of its GPUs and memory.
  - job_name: kernel
    journal:
      matches: _TRANSPORT=kernel
      labels: {job: kernel}
    relabel_configs:
      - source_labels: [__journal__hostname]
        target_label: host
