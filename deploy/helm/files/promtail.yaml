# Collector configuration, in Promtail's syntax. The chart adds `clients` and promtail.config.snippets.
server:
  http_listen_port: 9080
positions:
  filename: /run/promtail/positions.yaml

scrape_configs:
  - job_name: kubernetes-pods
    kubernetes_sd_configs:
      - role: pod
    pipeline_stages:
      # The log format of containerd and CRI-O.
      - cri: {}
      # Docker writes JSON, which the cri stage does not parse, so the `stream` label is still unset.
      - match:
          selector: '{stream=""} |~ "^{\"log\":"'
          stages:
            - docker: {}
            - replace: {expression: '(\n)$', replace: ''}
      # Reduce progress bars to their latest state, add the rank of a distributed job's process as structured metadata,
      # and merge each Python traceback into one entry. Promtail does not have these stages.
      - progress: {}
      - launcher: {}
      - traceback: {}
    relabel_configs: &labels
      # Each collector reads only the pods on its own node.
      - source_labels: [__meta_kubernetes_pod_node_name]
        target_label: __host__
      - source_labels: [__meta_kubernetes_namespace]
        target_label: namespace
      - source_labels: [__meta_kubernetes_pod_name]
        target_label: pod
      - source_labels: [__meta_kubernetes_pod_container_name]
        target_label: container
      # app: the first non-empty value of the `app` label, the `app.kubernetes.io/name` label, the controller name and
      # the pod name.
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
      # job: namespace/pod by default.
      - source_labels: [__meta_kubernetes_namespace, __meta_kubernetes_pod_name]
        separator: /
        target_label: job
      # For pods of a Job, use the Job's name, so that {job=~"training-.*"} matches all its runs.
      - source_labels: [__meta_kubernetes_pod_controller_kind, __meta_kubernetes_pod_controller_name]
        regex: Job;(.+)
        target_label: job
      # job_name: the run of a batch workload. It is the name of the JobSet, of the PyTorchJob or other Kubeflow job, or of
      # the Job. The Job that submits a RayJob has its name and its output.
      - source_labels:
          - __meta_kubernetes_pod_label_jobset_sigs_k8s_io_jobset_name
          - __meta_kubernetes_pod_label_training_kubeflow_org_job_name
          - __meta_kubernetes_pod_label_batch_kubernetes_io_job_name
        regex: ;*([^;]+).*
        target_label: job_name
      # job_uid tells apart the Jobs that have had one name.
      - source_labels: [__meta_kubernetes_pod_label_batch_kubernetes_io_controller_uid]
        target_label: job_uid
      # dag_id says that the pod is a task of a DAG run, and no run of its own.
      - source_labels: [__meta_kubernetes_pod_label_dag_id]
        target_label: dag_id
      # For Airflow task pods, use namespace/DAG/task.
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
      # The log directory of a static pod is named after its config hash instead of its UID.
      - source_labels:
          - __meta_kubernetes_pod_annotation_kubernetes_io_config_hash
          - __meta_kubernetes_pod_container_name
        separator: /
        regex: ([^/]+/.+)
        replacement: /var/log/pods/*$1/*.log
        target_label: __path__

  # The node's kernel log, which has the faults of its GPUs and memory. It explains the failures of runs on that node.
  - job_name: kernel
    journal:
      matches: _TRANSPORT=kernel
      labels: {job: kernel}
    relabel_configs:
      - source_labels: [__journal__hostname]
        target_label: host

  # Kubernetes events, and container terminations with their reason (such as OOMKilled) and exit code. The streams have
  # the pod's labels and stream="events". The state reports of Jobs and batch pods have stream="run_state".
  # Promtail does not support this source.
  - job_name: kubernetes-events
    kubernetes_events: {}
    relabel_configs: *labels
