# Ships the pods' files as a plain Promtail on Kubernetes does: line by line, with few labels, and without state reports.
server:
  http_listen_address: 127.0.0.1
  http_listen_port: ${COLLECTOR_PORT}
positions:
  filename: ${WORK}/positions.yaml
clients:
  - url: ${SKALD_ADDR}/loki/api/v1/push
target_config:
  sync_period: 1s
scrape_configs:
  - job_name: pods
    static_configs:
      - targets: [localhost]
        labels:
          __path__: ${WORK}/pods/*/*/0.log
    pipeline_stages:
      - cri: {}
      # The app stands where Kubernetes has the pod's UID.
      - regex:
          source: filename
          expression: (?P<path>/pods/(?P<namespace>[^/_]+)_(?P<pod>[^/_]+)_(?P<app>[^/_]+)/(?P<container>[^/]+)/0\.log)$
      - template: {source: job, template: '{{ .namespace }}/{{ .pod }}'}
      - template: {source: filename, template: '/var/log{{ .path }}'}
      - labels: {namespace: , pod: , container: , app: , job: , filename: }
