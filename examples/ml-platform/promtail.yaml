# Mirrors the DaemonSet's labels for this example's log files: logs/NAMESPACE/APP/POD.log
server:
  http_listen_address: 127.0.0.1
  http_listen_port: ${COLLECTOR_PORT}
positions:
  filename: ${WORK}/positions.yaml
clients:
  - url: ${SKALD_ADDR}/loki/api/v1/push
scrape_configs:
  - job_name: files
    static_configs:
      - targets: [localhost]
        labels:
          __path__: ${WORK}/logs/*/*/*.log
    pipeline_stages:
      - progress: {}
      - launcher: {}
      - traceback: {}
      - regex:
          source: filename
          expression: /logs/(?P<namespace>[^/]+)/(?P<app>[^/]+)/(?P<pod>[^/]+)\.log$
      # As on Kubernetes, `job` is namespace/pod, or the job name for training jobs.
      - template:
          source: job
          template: '{{ if hasPrefix "training-" .pod }}{{ .pod }}{{ else }}{{ .namespace }}/{{ .pod }}{{ end }}'
      - labels: {namespace: , app: , pod: , job: }
