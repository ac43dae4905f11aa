# The configuration of the collector, in Promtail's syntax. The chart adds `clients` and the snippets of the values.
server:
  http_listen_port: 9080
positions:
  filename: /run/promtail/positions.yaml

scrape_configs:
  - job_name: kubernetes-pods
    kubernetes_sd_configs:
      - role: pod
    pipeline_stages:
      # containerd and CRI-O write lines in this format.
      - cri: {}
      # Docker writes JSON. Then the stage above has found nothing, and there is no label `stream`.
      - match:
          selector: '{stream=""} |~ "^{\"log\":"'
          stages:
            - docker: {}
            - replace: {expression: '(\n)$', replace: ''}
    relabel_configs: &labels
      # Each collector reads the pods of its own node.
      - source_labels: [__meta_kubernetes_pod_node_name]
        target_label: __host__
      - source_labels: [__meta_kubernetes_namespace]
        target_label: namespace
      - source_labels: [__meta_kubernetes_pod_name]
        target_label: pod
      - source_labels: [__meta_kubernetes_pod_container_name]
        target_label: container
      # app: the pod's label `app`, or else `app.kubernetes.io/name`, or else what controls the pod, or else its name.
      - source_labels: [__meta_kubernetes_pod_controller_name]
        regex: ([0-9a-z-.]+?)(-[0-9a-f]{8,10})?
        target_label: __tmp_controller
      - source_labels:
          - __meta_kubernetes_pod_label_app
          - __meta_kubernetes_pod_label_app_kubernetes_io_name
          - __tmp_controller
          - __meta_kubernetes_pod_name
        regex: ;*([^;]+).*
        target_label: app
      # job: namespace/pod …
      - source_labels: [__meta_kubernetes_namespace, __meta_kubernetes_pod_name]
        separator: /
        target_label: job
      # … but for the pods of a Job its name, so that {job=~"training-.*"} finds all runs of it, …
      - source_labels: [__meta_kubernetes_pod_controller_kind, __meta_kubernetes_pod_controller_name]
        regex: Job;(.+)
        target_label: job
      # … and for the pods of Airflow's tasks namespace/DAG/task.
      - source_labels:
          - __meta_kubernetes_namespace
          - __meta_kubernetes_pod_label_dag_id
          - __meta_kubernetes_pod_label_task_id
        regex: (.+);(.+);(.+)
        replacement: $1/$2/$3
        target_label: job
      - source_labels: [__meta_kubernetes_pod_uid, __meta_kubernetes_pod_container_name]
        separator: /
        replacement: /var/log/pods/*$1/*.log
        target_label: __path__
      # Pods that the kubelet starts by itself have folders of another name.
      - source_labels:
          - __meta_kubernetes_pod_annotation_kubernetes_io_config_hash
          - __meta_kubernetes_pod_container_name
        separator: /
        regex: ([^/]+/.+)
        replacement: /var/log/pods/*$1/*.log
        target_label: __path__

  # Events of the cluster, and with which reason and code containers ended, such as OOMKilled, in streams with the labels of
  # the pod and stream="events". Promtail does not know this source.
  - job_name: kubernetes-events
    kubernetes_events: {}
    relabel_configs: *labels
