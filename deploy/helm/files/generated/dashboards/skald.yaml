# Provisions the dashboards in this directory.
apiVersion: 1

providers:
  - name: Skald
    folder: Logs
    allowUiUpdates: true
    options:
      path: /etc/grafana/provisioning/dashboards
