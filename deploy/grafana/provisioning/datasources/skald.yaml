# Grafana reads this file from its provisioning directory (conf/provisioning/datasources, or
# /etc/grafana/provisioning/datasources in its image). Skald implements Loki's API, so the type is `loki`. The name
# `Loki` matches what existing dashboards expect.
# Grafana expands SKALD_URL and PROMETHEUS_URL from its environment.
apiVersion: 1

datasources:
  - name: Loki
    uid: loki
    type: loki
    access: proxy
    url: ${SKALD_URL}
    isDefault: true
    editable: false
    jsonData:
      maxLines: 1000
  # Used only by the operational dashboards for Skald and the collector.
  - name: Prometheus
    uid: prometheus
    type: prometheus
    access: proxy
    url: ${PROMETHEUS_URL}
    editable: false
