# The OpenTelemetry Collector, which sends the logs of all pods to Skald. Skald needs the `otlp_config` of values.yaml.
# See docs/agents.md. The labels follow deploy/helm/files/promtail.yaml.
apiVersion: v1
kind: ConfigMap
metadata: {name: otel-collector, namespace: logging}
data:
  config.yaml: |
    extensions:
      file_storage:
        directory: /var/lib/agent
        # Frees the disk space that the queue took during an outage.
        compaction: {on_rebound: true, directory: /var/lib/agent}
      health_check:
        endpoint: 0.0.0.0:13133

    receivers:
      file_log:
        include: [/var/log/pods/*/*/*.log]
        start_at: beginning
        include_file_name: false
        include_file_path: true
        # The runtime may split a long line after a space.
        preserve_trailing_whitespaces: true
        storage: file_storage
        # Reading pauses while memory is short.
        retry_on_failure: {enabled: true, max_elapsed_time: 0s}
        operators:
          # Also joins the lines that the runtime has split, and takes the pod's name from the path.
          - type: container
          - {type: move, from: 'attributes["log.iostream"]', to: resource.stream}
          - {type: move, from: 'attributes["log.file.path"]', to: resource.filename}

    processors:
      memory_limiter: {check_interval: 1s, limit_percentage: 80, spike_limit_percentage: 20}

      k8s_attributes:
        filter: {node_from_env_var: NODE_NAME}
        # The first lines after a restart would otherwise get other labels.
        wait_for_metadata: true
        # By name, because the path of a static pod does not have its UID.
        pod_association:
          - sources:
              - {from: resource_attribute, name: k8s.pod.name}
              - {from: resource_attribute, name: k8s.namespace.name}
        extract:
          metadata:
            - k8s.namespace.name
            - k8s.pod.name
            - k8s.replicaset.name
            - k8s.statefulset.name
            - k8s.daemonset.name
            - k8s.job.name
          labels:
            - {tag_name: label.app, key: app}
            - {tag_name: label.name, key: app.kubernetes.io/name}
            - {tag_name: label.dag, key: dag_id}
            - {tag_name: label.task, key: task_id}
            - {tag_name: label.job, key: batch.kubernetes.io/job-name}
            - {tag_name: label.kubeflow, key: training.kubeflow.org/job-name}
            - {tag_name: label.jobset, key: jobset.sigs.k8s.io/jobset-name}

      transform:
        error_mode: ignore
        log_statements:
          # For each label, the last statement that applies wins.
          - statements:
              - set(resource.attributes["namespace"], resource.attributes["k8s.namespace.name"])
              - set(resource.attributes["pod"], resource.attributes["k8s.pod.name"])
              - set(resource.attributes["container"], resource.attributes["k8s.container.name"])

              - set(resource.attributes["app"], resource.attributes["k8s.replicaset.name"])
                where resource.attributes["k8s.replicaset.name"] != nil
              - set(resource.attributes["app"], resource.attributes["k8s.statefulset.name"])
                where resource.attributes["k8s.statefulset.name"] != nil
              - set(resource.attributes["app"], resource.attributes["k8s.daemonset.name"])
                where resource.attributes["k8s.daemonset.name"] != nil
              - set(resource.attributes["app"], resource.attributes["k8s.job.name"])
                where resource.attributes["k8s.job.name"] != nil
              # Removes the suffix that a Deployment or a CronJob has added. `$$` is an escaped `$`.
              - replace_pattern(resource.attributes["app"], "-[0-9a-f]{8,10}$$", "")
                where resource.attributes["app"] != nil
              - set(resource.attributes["app"], resource.attributes["pod"])
                where resource.attributes["app"] == nil
              - set(resource.attributes["app"], resource.attributes["label.name"])
                where resource.attributes["label.name"] != nil
              - set(resource.attributes["app"], resource.attributes["label.app"])
                where resource.attributes["label.app"] != nil
              - set(resource.attributes["service.name"], resource.attributes["app"])

              - set(resource.attributes["job"], Concat([resource.attributes["namespace"], resource.attributes["pod"]], "/"))
              - set(resource.attributes["job"], resource.attributes["k8s.job.name"])
                where resource.attributes["k8s.job.name"] != nil
              - set(resource.attributes["job"],
                Concat([resource.attributes["namespace"], resource.attributes["label.dag"], resource.attributes["label.task"]], "/"))
                where resource.attributes["label.dag"] != nil and resource.attributes["label.task"] != nil

              - set(resource.attributes["job_name"], resource.attributes["label.job"])
                where resource.attributes["label.job"] != nil
              - set(resource.attributes["job_name"], resource.attributes["label.kubeflow"])
                where resource.attributes["label.kubeflow"] != nil
              - set(resource.attributes["job_name"], resource.attributes["label.jobset"])
                where resource.attributes["label.jobset"] != nil
          - statements:
              - delete_key(log.attributes, "logtag")
              # Skald would store this as metadata, and then not deduplicate a line that is read twice.
              - set(log.observed_time_unix_nano, 0)
              # Docker keeps the line terminator.
              - replace_pattern(log.body, "\\n$$", "")
          - statements:
              - delete_matching_keys(resource.attributes, "^(label|k8s)[.]")

    exporters:
      otlp_http:
        endpoint: http://loki.logging.svc:3100/otlp
        retry_on_failure: {max_elapsed_time: 0s}
        sending_queue:
          storage: file_storage
          sizer: bytes
          queue_size: 1073741824
          block_on_overflow: true

    service:
      extensions: [file_storage, health_check]
      pipelines:
        logs:
          receivers: [file_log]
          processors: [memory_limiter, k8s_attributes, transform]
          exporters: [otlp_http]
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: otel-collector, namespace: logging}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: logging-otel-collector}
rules:
  - apiGroups: [""]
    resources: [pods, namespaces]
    verbs: [get, list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: logging-otel-collector}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: logging-otel-collector}
subjects:
  - {kind: ServiceAccount, name: otel-collector, namespace: logging}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: otel-collector, namespace: logging}
spec:
  selector:
    matchLabels: {app: otel-collector}
  template:
    metadata:
      labels: {app: otel-collector}
    spec:
      serviceAccountName: otel-collector
      terminationGracePeriodSeconds: 30
      nodeSelector: {kubernetes.io/os: linux}
      tolerations:
        - operator: Exists
      securityContext:
        # Container log files are owned by root.
        runAsUser: 0
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: otel-collector
          image: ghcr.io/open-telemetry/opentelemetry-collector-releases/opentelemetry-collector-k8s:0.158.0
          args: [--config=/etc/agent/config.yaml]
          env:
            - name: NODE_NAME
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
          ports:
            - {name: http, containerPort: 13133}
          readinessProbe:
            httpGet: {path: /, port: http}
          resources:
            requests: {cpu: 25m, memory: 128Mi}
            limits: {memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: config, mountPath: /etc/agent, readOnly: true}
            - {name: logs, mountPath: /var/log/pods, readOnly: true}
            - {name: docker, mountPath: /var/lib/docker/containers, readOnly: true}
            - {name: state, mountPath: /var/lib/agent}
      volumes:
        - name: config
          configMap: {name: otel-collector}
        - name: logs
          hostPath: {path: /var/log/pods}
        # With the Docker runtime, /var/log/pods contains symlinks to these files.
        - name: docker
          hostPath: {path: /var/lib/docker/containers, type: DirectoryOrCreate}
        # The positions and the buffer must outlive the pod.
        - name: state
          hostPath: {path: /var/lib/skald-agents/otel-collector, type: DirectoryOrCreate}
