# Vector, which sends the logs of all pods to Skald.
# See docs/agents.md. The labels follow deploy/helm/files/promtail.yaml.
apiVersion: v1
kind: ConfigMap
metadata: {name: vector, namespace: logging}
data:
  config.yaml: |
    data_dir: /var/lib/agent

    sources:
      pods:
        type: kubernetes_logs
        # Joins the lines that the runtime has split.
        auto_partial_merge: true
        max_line_bytes: 1048576
        # The default of one minute misses short-lived pods.
        glob_minimum_cooldown_ms: 2000
        insert_namespace_fields: false
      internal:
        type: internal_metrics

    transforms:
      labeled:
        type: remap
        inputs: [pods]
        file: /etc/agent/labels.vrl

    sinks:
      skald:
        type: loki
        inputs: [labeled]
        endpoint: http://loki.logging.svc:3100
        encoding: {codec: text}
        labels:
          "*": "{{ labels }}"
        # Vector otherwise rejects a template without a literal prefix. No label is taken from the text of a line.
        dangerously_allow_unconfined_template_resolution: true
        # Retries are unlimited by default.
        buffer: {type: disk, max_size: 1073741824, when_full: block}
      # Also serves the readiness probe. Vector's API would let any pod read the logs.
      metrics:
        type: prometheus_exporter
        inputs: [internal]
        address: 0.0.0.0:9598
  labels.vrl: |
    # Unlike the pod's metadata, the path is known even after the pod is deleted.
    path = parse_regex!(.file, r'^/var/log/pods/(?P<namespace>[^_]+)_(?P<pod>[^_]+)_[^/]+/(?P<container>[^/]+)/')
    pod_labels = compact(object(.kubernetes.pod_labels) ?? {})
    # `workload` is the owner's name, without the suffix that a Deployment or a CronJob has added.
    owner = parse_regex(.kubernetes.pod_owner, r'^(?P<kind>\w+)/(?P<name>(?P<workload>.+?)(-[0-9a-f]{8,10})?)$') ?? {}

    job = if pod_labels.dag_id != null && pod_labels.task_id != null {
      join!([path.namespace, pod_labels.dag_id, pod_labels.task_id], "/")
    } else if owner.kind == "Job" {
      owner.name
    } else {
      join!([path.namespace, path.pod], "/")
    }

    job_name = pod_labels."jobset.sigs.k8s.io/jobset-name" ||
      pod_labels."training.kubeflow.org/job-name" ||
      pod_labels."batch.kubernetes.io/job-name"

    labels = compact({
      "namespace": path.namespace,
      "pod": path.pod,
      "container": path.container,
      "app": pod_labels.app || pod_labels."app.kubernetes.io/name" || owner.workload || path.pod,
      "job": job,
      "job_name": job_name,
      "stream": .stream,
      "filename": .file
    })

    # Other fields would only fill the buffer.
    . = {"timestamp": .timestamp, "message": .message, "labels": labels}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: vector, namespace: logging}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: logging-vector}
rules:
  - apiGroups: [""]
    resources: [pods, nodes]
    verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: logging-vector}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: logging-vector}
subjects:
  - {kind: ServiceAccount, name: vector, namespace: logging}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: vector, namespace: logging}
spec:
  selector:
    matchLabels: {app: vector}
  template:
    metadata:
      labels: {app: vector}
    spec:
      serviceAccountName: vector
      terminationGracePeriodSeconds: 90
      nodeSelector: {kubernetes.io/os: linux}
      tolerations:
        - operator: Exists
      securityContext:
        # Container log files are owned by root.
        runAsUser: 0
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: vector
          image: docker.io/timberio/vector:0.57.0-distroless-libc
          args: [--config=/etc/agent/config.yaml]
          env:
            - name: VECTOR_SELF_NODE_NAME
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
          ports:
            - {name: http, containerPort: 9598}
          readinessProbe:
            httpGet: {path: /metrics, port: http}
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
          configMap: {name: vector}
        - name: logs
          hostPath: {path: /var/log/pods}
        # With the Docker runtime, /var/log/pods contains symlinks to these files.
        - name: docker
          hostPath: {path: /var/lib/docker/containers, type: DirectoryOrCreate}
        # The positions and the buffer must outlive the pod.
        - name: state
          hostPath: {path: /var/lib/skald-agents/vector, type: DirectoryOrCreate}
