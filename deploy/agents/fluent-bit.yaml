# Fluent Bit, which sends the logs of all pods to Skald.
# See docs/agents.md. The labels follow deploy/helm/files/promtail.yaml.
apiVersion: v1
kind: ConfigMap
metadata: {name: fluent-bit, namespace: logging}
data:
  config.yaml: |
    service:
      flush: 1
      http_server: on
      storage.path: /var/lib/agent/buffer
      # A chunk takes up to 2 MB of memory.
      storage.max_chunks_up: 64
      # The longest wait between retries, in seconds. The default is over half an hour.
      scheduler.cap: 30

    parsers:
      # The tag is the file's path, with dots for slashes. The pod's UID serves as `docker_id`, so that a new pod does
      # not get the cached metadata of an earlier one with the same name.
      - name: pod-path
        format: regex
        regex: '^(?<namespace_name>[^_]+)_(?<pod_name>[^_]+)_(?<docker_id>[^.]+)\.(?<container_name>[^.]+)\.'

    pipeline:
      inputs:
        - name: tail
          tag: kube.*
          # Unlike those in /var/log/containers, these paths have the restart count, which Skald reports for a run.
          path: /var/log/pods/*/*/*.log
          # Fluent Bit logs every retry. During an outage, that would push other logs out of the buffer.
          exclude_path: /var/log/pods/logging_fluent-bit-*/*/*.log
          path_key: filename
          # Also joins the lines that the runtime has split.
          multiline.parser: cri, docker
          read_from_head: on
          refresh_interval: 2
          rotate_wait: 30
          # A timer ends all incomplete lines every 4 seconds. With larger reads, it splits fewer of them.
          buffer_chunk_size: 256K
          buffer_max_size: 1M
          # A longer line would otherwise stop the reading of its file.
          skip_long_lines: on
          db: /var/lib/agent/positions.db
          storage.type: filesystem

      filters:
        - name: kubernetes
          match: kube.*
          kube_tag_prefix: kube.var.log.pods.
          regex_parser: pod-path
          cache_use_docker_id: on
          owner_references: on
          annotations: off
          # A pod whose object is larger gets no metadata.
          buffer_size: 2M
        - name: lua
          match: kube.*
          script: /etc/agent/labels.lua
          call: add_labels

      outputs:
        - name: loki
          match: kube.*
          host: loki-distributor.logging.svc
          port: 3100
          # Each new connection prefers a distributor in this zone. See "Keep pushes in their zone" in docs/agents.md.
          net.keepalive_max_recycle: 100
          label_keys: $namespace, $pod, $container, $app, $job, $job_name, $job_uid, $dag_id, $stream, $filename
          # Only `log` is left, and is sent as the application wrote it.
          remove_keys: namespace, pod, container, app, job, job_name, job_uid, dag_id, stream, filename
          drop_single_key: raw
          compress: gzip
          retry_limit: no_limits
          storage.total_limit_size: 1G
  labels.lua: |
    -- Tells Fluent Bit to take the new record and to keep the timestamp, which a Lua number would round.
    local KEEP_TIMESTAMP = 2

    local function label(pod, name)
      local value = (pod.labels or {})[name]
      if value ~= "" then return value end
    end

    local function controller(pod)
      for _, owner in ipairs(pod.ownerReferences or {}) do
        if owner.controller then return owner end
      end
      return {}
    end

    -- The controller's name, without the suffix that a Deployment or a CronJob has added.
    local function workload(pod)
      local name = controller(pod).name
      return name and (name:match("^(.+)%-%x%x%x%x%x%x%x%x%x?%x?$") or name)
    end

    local function job(pod)
      local dag = label(pod, "dag_id")
      local task = label(pod, "task_id")
      if dag and task then return pod.namespace_name .. "/" .. dag .. "/" .. task end

      local owner = controller(pod)
      if owner.kind == "Job" then return owner.name end

      return pod.namespace_name .. "/" .. pod.pod_name
    end

    function add_labels(_, timestamp, record)
      -- Unlike the pod's metadata, the path is known even if the API server is unreachable.
      local pod = record.kubernetes or {}
      pod.namespace_name, pod.pod_name, pod.container_name = record.filename:match("/pods/([^_]+)_([^_]+)_[^/]+/([^/]+)/")

      return KEEP_TIMESTAMP, timestamp, {
        -- Docker keeps the line terminator.
        log = (record.log or ""):gsub("\n$", ""),
        namespace = pod.namespace_name,
        pod = pod.pod_name,
        container = pod.container_name,
        app = label(pod, "app") or label(pod, "app.kubernetes.io/name") or workload(pod) or pod.pod_name,
        job = job(pod),
        job_name = label(pod, "jobset.sigs.k8s.io/jobset-name")
          or label(pod, "training.kubeflow.org/job-name")
          or label(pod, "batch.kubernetes.io/job-name"),
        job_uid = label(pod, "batch.kubernetes.io/controller-uid"),
        dag_id = label(pod, "dag_id"),
        stream = record.stream,
        filename = record.filename,
      }
    end
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: fluent-bit, namespace: logging}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: logging-fluent-bit}
rules:
  - apiGroups: [""]
    resources: [pods]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: logging-fluent-bit}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: logging-fluent-bit}
subjects:
  - {kind: ServiceAccount, name: fluent-bit, namespace: logging}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: fluent-bit, namespace: logging}
spec:
  selector:
    matchLabels: {app: fluent-bit}
  template:
    metadata:
      labels: {app: fluent-bit}
    spec:
      serviceAccountName: fluent-bit
      terminationGracePeriodSeconds: 30
      nodeSelector: {kubernetes.io/os: linux}
      tolerations:
        - operator: Exists
      securityContext:
        # Container log files are owned by root.
        runAsUser: 0
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: fluent-bit
          image: cr.fluentbit.io/fluent/fluent-bit:5.1.1
          args: [--config=/etc/agent/config.yaml]
          ports:
            - {name: http, containerPort: 2020}
          readinessProbe:
            httpGet: {path: /, port: http}
          resources:
            requests: {cpu: 25m, memory: 64Mi}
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
          configMap: {name: fluent-bit}
        - name: logs
          hostPath: {path: /var/log/pods}
        # With the Docker runtime, /var/log/pods contains symlinks to these files.
        - name: docker
          hostPath: {path: /var/lib/docker/containers, type: DirectoryOrCreate}
        # The positions and the buffer must outlive the pod.
        - name: state
          hostPath: {path: /var/lib/skald-agents/fluent-bit, type: DirectoryOrCreate}
