# Grafana Alloy, which sends the logs of all pods to Skald.
# See docs/agents.md. The labels follow deploy/helm/files/promtail.yaml.
apiVersion: v1
kind: ConfigMap
metadata: {name: alloy, namespace: logging}
data:
  config.alloy: |
    discovery.kubernetes "pods" {
      role = "pod"
      selectors {
        role  = "pod"
        field = "spec.nodeName=" + sys.env("NODE_NAME")
      }
    }

    discovery.relabel "pods" {
      targets = discovery.kubernetes.pods.targets

      rule {
        source_labels = ["__meta_kubernetes_namespace"]
        target_label  = "namespace"
      }
      rule {
        source_labels = ["__meta_kubernetes_pod_name"]
        target_label  = "pod"
      }
      rule {
        source_labels = ["__meta_kubernetes_pod_container_name"]
        target_label  = "container"
      }

      // The controller's name, without the suffix that a Deployment or a CronJob has added.
      rule {
        source_labels = ["__meta_kubernetes_pod_controller_name"]
        regex         = "(.+?)(-[0-9a-f]{8,10})?"
        target_label  = "__tmp_workload"
      }
      // The expression selects the first value that is not empty.
      rule {
        source_labels = [
          "__meta_kubernetes_pod_label_app",
          "__meta_kubernetes_pod_label_app_kubernetes_io_name",
          "__tmp_workload",
          "__meta_kubernetes_pod_name",
        ]
        regex         = ";*([^;]+).*"
        target_label  = "app"
      }
      rule {
        source_labels = [
          "__meta_kubernetes_pod_label_jobset_sigs_k8s_io_jobset_name",
          "__meta_kubernetes_pod_label_training_kubeflow_org_job_name",
          "__meta_kubernetes_pod_label_batch_kubernetes_io_job_name",
        ]
        regex         = ";*([^;]+).*"
        target_label  = "job_name"
      }
      rule {
        source_labels = ["__meta_kubernetes_pod_label_batch_kubernetes_io_controller_uid"]
        target_label  = "job_uid"
      }
      rule {
        source_labels = ["__meta_kubernetes_pod_label_dag_id"]
        target_label  = "dag_id"
      }

      // The last rule that matches sets `job`.
      rule {
        source_labels = ["__meta_kubernetes_namespace", "__meta_kubernetes_pod_name"]
        separator     = "/"
        target_label  = "job"
      }
      rule {
        source_labels = ["__meta_kubernetes_pod_controller_kind", "__meta_kubernetes_pod_controller_name"]
        regex         = "Job;(.+)"
        target_label  = "job"
      }
      rule {
        source_labels = [
          "__meta_kubernetes_namespace",
          "__meta_kubernetes_pod_label_dag_id",
          "__meta_kubernetes_pod_label_task_id",
        ]
        regex         = "(.+);(.+);(.+)"
        replacement   = "$1/$2/$3"
        target_label  = "job"
      }

      rule {
        source_labels = ["__meta_kubernetes_pod_uid", "__meta_kubernetes_pod_container_name"]
        separator     = "/"
        replacement   = "/var/log/pods/*$1/*.log"
        target_label  = "__path__"
      }
      // The log directory of a static pod is named after its config hash instead of its UID.
      rule {
        source_labels = [
          "__meta_kubernetes_pod_annotation_kubernetes_io_config_hash",
          "__meta_kubernetes_pod_container_name",
        ]
        separator     = "/"
        regex         = "([^/]+/.+)"
        replacement   = "/var/log/pods/*$1/*.log"
        target_label  = "__path__"
      }
    }

    loki.source.file "pods" {
      targets    = discovery.relabel.pods.output
      forward_to = [loki.process.pods.receiver]
      file_match {
        enabled     = true
        sync_period = "2s"
      }
    }

    loki.process "pods" {
      forward_to = [loki.write.skald.receiver]

      // Also joins the lines that the runtime has split.
      stage.cri {}

      // Docker writes JSON, which stage.cri does not parse, so the `stream` label is still unset.
      stage.match {
        selector = `{stream=""} |~ "^{\"log\":"`
        stage.docker {}
        stage.replace {
          expression = `(\n)$`
          replace    = ""
        }
      }
    }

    loki.write "skald" {
      endpoint {
        url = "http://loki-distributor.logging.svc:3100/loki/api/v1/push"
        // Each new connection prefers a distributor in this zone. See "Keep pushes in their zone" in docs/agents.md.
        headers = {"Connection" = "close"}
        // 0 means no limit. Reading pauses once the queue is full.
        max_backoff_retries = 0
        max_backoff_period  = "30s"
      }
    }
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: alloy, namespace: logging}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: logging-alloy}
rules:
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: logging-alloy}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: logging-alloy}
subjects:
  - {kind: ServiceAccount, name: alloy, namespace: logging}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: alloy, namespace: logging}
spec:
  selector:
    matchLabels: {app: alloy}
  template:
    metadata:
      labels: {app: alloy}
    spec:
      serviceAccountName: alloy
      terminationGracePeriodSeconds: 90
      nodeSelector: {kubernetes.io/os: linux}
      tolerations:
        - operator: Exists
      securityContext:
        # Container log files are owned by root.
        runAsUser: 0
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: alloy
          image: docker.io/grafana/alloy:v1.18.1
          args:
            - run
            - /etc/agent/config.alloy
            - --storage.path=/var/lib/agent
            - --server.http.listen-addr=0.0.0.0:12345
            - --server.http.enable-pprof=false
            - --server.http.disable-support-bundle
            - --disable-reporting
          env:
            - name: NODE_NAME
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
          ports:
            - {name: http, containerPort: 12345}
          readinessProbe:
            httpGet: {path: /-/ready, port: http}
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
          configMap: {name: alloy}
        - name: logs
          hostPath: {path: /var/log/pods}
        # With the Docker runtime, /var/log/pods contains symlinks to these files.
        - name: docker
          hostPath: {path: /var/lib/docker/containers, type: DirectoryOrCreate}
        # The positions must outlive the pod.
        - name: state
          hostPath: {path: /var/lib/skald-agents/alloy, type: DirectoryOrCreate}
