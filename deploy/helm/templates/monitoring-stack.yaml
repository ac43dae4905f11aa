{{- include "skald.prepare" . -}}
{{- if .Values.monitoring.stack.enabled }}
{{- $namespace := .Values.monitoring.namespace }}
{{- $placement := dict "namespace" $namespace }}
{{- $name := include "skald.name" . }}
{{- $token := include "skald.metricsToken" . | fromYaml }}
# Grafana and Prometheus, for test clusters that have neither. Unless Skald has accounts, the login is admin/admin.
apiVersion: v1
kind: Namespace
{{ include "skald.metadata" (list . $namespace (dict "isClusterWide" true)) }}
---
apiVersion: v1
kind: Secret
{{ include "skald.metadata" (list . "grafana-datasources" $placement) }}
stringData:
  datasources.yaml: |
    apiVersion: 1
    datasources:
      {{- include "skald.datasource" . | nindent 6 }}
      - name: Prometheus
        uid: prometheus
        type: prometheus
        access: proxy
        url: http://prometheus:9090
---
apiVersion: v1
kind: ConfigMap
{{ include "skald.metadata" (list . "grafana-dashboards" $placement) }}
data:
  {{- include "skald.dashboards" (list . "*") | nindent 2 }}
---
apiVersion: v1
kind: ConfigMap
{{ include "skald.metadata" (list . "prometheus-config" $placement) }}
data:
  alerts.yaml: |
    {{- include "skald.healthAlerts" . | nindent 4 }}
  prometheus.yaml: |
    global:
      scrape_interval: 15s
    rule_files: [alerts.yaml]
    scrape_configs:
      {{- /* Every target of a job receives its token, so Skald's members get a job of their own. */}}
      {{- range $job := list "pods" (and $token "skald") | compact }}
      - job_name: {{ $job }}
        kubernetes_sd_configs:
          - role: pod
        {{- if eq $job "skald" }}
            namespaces: {names: [{{ $.Release.Namespace }}]}
        authorization: {credentials_file: /etc/skald-metrics/token}
        {{- end }}
        # Pods are scraped by IP address, which the certificates do not cover.
        tls_config: {insecure_skip_verify: true}
        relabel_configs:
          - source_labels: [__meta_kubernetes_pod_annotation_prometheus_io_scrape, __meta_kubernetes_pod_phase]
            regex: true;Running
            action: keep
          {{- if $token }}
          - source_labels: [__meta_kubernetes_namespace, __meta_kubernetes_pod_label_skald_member]
            regex: {{ $.Release.Namespace }};{{ $name }}
            action: {{ eq $job "skald" | ternary "keep" "drop" }}
          {{- end }}
          - source_labels: [__meta_kubernetes_pod_annotation_prometheus_io_scheme]
            regex: (https)
            target_label: __scheme__
          # One target per pod, regardless of how many ports it declares.
          - source_labels: [__meta_kubernetes_pod_ip, __meta_kubernetes_pod_annotation_prometheus_io_port]
            separator: ":"
            target_label: __address__
          - source_labels: [__meta_kubernetes_namespace]
            target_label: namespace
          - source_labels: [__meta_kubernetes_namespace, __meta_kubernetes_pod_label_app]
            separator: /
            target_label: job
          - source_labels: [__meta_kubernetes_pod_name]
            target_label: instance
          - source_labels: [__meta_kubernetes_pod_node_name]
            target_label: node
      {{- end }}
---
{{- $values := .Values.monitoring.stack.grafana }}
{{- $labels := dict "app" "grafana" }}
apiVersion: apps/v1
kind: Deployment
{{ include "skald.metadata" (list . "grafana" $placement (dict "labels" $labels) $values) }}
spec:
  replicas: 1
  {{- include "skald.fields" (list 2 $values "revisionHistoryLimit" "minReadySeconds") }}
  strategy:
    {{- $values.strategy | default (dict "type" "RollingUpdate") | toYaml | nindent 4 }}
  selector:
    matchLabels:
      app: grafana
  template:
    metadata:
      {{- include "skald.podMetadata" (list . $values $labels (dict "checksum/config" (include "skald.datasource" . | sha256sum))) | nindent 6 }}
    spec:
      {{- include "skald.podFields" (list . $values "grafana" (dict "serviceAccountName" "grafana")) | nindent 6 }}
      containers:
        - name: grafana
          {{- include "skald.containerFields" (list . $values "grafana") | nindent 10 }}
          env:
            - name: GF_ANALYTICS_REPORTING_ENABLED
              value: "false"
            - name: GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH
              value: /etc/grafana/provisioning/dashboards/platform.json
            # A failed update of the bundled Loki plugin removes the data source: https://github.com/grafana/grafana/issues/132528
            - name: GF_PLUGINS_PREINSTALL_AUTO_UPDATE
              value: "false"
            {{- if include "skald.generatesGrafanaPassword" . }}
            - name: GF_SECURITY_ADMIN_PASSWORD
              valueFrom:
                secretKeyRef: {name: {{ $name }}-keys, key: grafana}
            {{- end }}
            {{- include "skald.items" (list 12 $values.extraEnv) }}
          ports:
            - name: http
              containerPort: 3000
          {{- include "skald.fields" (list 10 (dict "args" $values.extraArgs "envFrom" $values.extraEnvFrom) "args" "envFrom") }}
          volumeMounts:
            - name: datasources
              mountPath: /etc/grafana/provisioning/datasources
            - name: dashboards
              mountPath: /etc/grafana/provisioning/dashboards
            - name: data
              mountPath: /var/lib/grafana
            {{- include "skald.items" (list 12 $values.extraVolumeMounts) }}
        {{- include "skald.addedContainers" (list 8 $values "extraContainers") }}
      volumes:
        - name: datasources
          secret:
            secretName: grafana-datasources
        - name: dashboards
          configMap:
            name: grafana-dashboards
        {{- with include "skald.dataVolume" ($values.persistence | default dict) }}
        {{- nindent 8 . }}
        {{- end }}
        {{- include "skald.items" (list 8 $values.extraVolumes) }}
---
apiVersion: v1
kind: Service
{{ include "skald.metadata" (list . "grafana" $placement (dict "labels" $labels)) }}
spec:
  {{- /* With its default password, Grafana would open the logs to whoever reaches a node. */}}
  {{- $hasPassword := or (include "skald.hasAccounts" .) (toJson $values.extraEnv | contains "GF_SECURITY_ADMIN_PASSWORD") }}
  {{- $hasNodePort := or $hasPassword (has .Values.service.protectedBy (list "network" "nodeNetwork")) }}
  type: {{ if $hasNodePort }}NodePort{{ else }}ClusterIP{{ end }}
  selector:
    app: grafana
  ports:
    - name: http
      port: 3000
      targetPort: http
      {{- if $hasNodePort }}
      nodePort: 30504
      {{- end }}
---
apiVersion: v1
kind: ServiceAccount
{{ include "skald.metadata" (list . "grafana" $placement) }}
---
{{- $values = .Values.monitoring.stack.prometheus }}
{{- $labels = dict "app" "prometheus" }}
apiVersion: apps/v1
kind: Deployment
{{ include "skald.metadata" (list . "prometheus" $placement (dict "labels" $labels) $values) }}
spec:
  replicas: 1
  {{- include "skald.fields" (list 2 $values "revisionHistoryLimit" "minReadySeconds") }}
  strategy:
    {{- $values.strategy | default (dict "type" "Recreate") | toYaml | nindent 4 }}
  selector:
    matchLabels:
      app: prometheus
  template:
    metadata:
      {{- include "skald.podMetadata" (list . $values $labels dict) | nindent 6 }}
    spec:
      {{- include "skald.podFields" (list . $values "prometheus" (dict "serviceAccountName" "prometheus" "automountServiceAccountToken" true)) | nindent 6 }}
      containers:
        - name: prometheus
          {{- include "skald.containerFields" (list . $values "prometheus") | nindent 10 }}
          args:
            - --config.file=/etc/prometheus/prometheus.yaml
            - --storage.tsdb.path=/prometheus
            - --storage.tsdb.retention.time=2d
            {{- include "skald.items" (list 12 $values.extraArgs) }}
          ports:
            - name: http
              containerPort: 9090
          {{- include "skald.fields" (list 10 (dict "env" $values.extraEnv "envFrom" $values.extraEnvFrom) "env" "envFrom") }}
          volumeMounts:
            - name: config
              mountPath: /etc/prometheus
            - name: data
              mountPath: /prometheus
            {{- if $token }}
            - {name: token, mountPath: /etc/skald-metrics}
            {{- end }}
            {{- include "skald.items" (list 12 $values.extraVolumeMounts) }}
        {{- include "skald.addedContainers" (list 8 $values "extraContainers") }}
      volumes:
        {{- with $token }}
        - {name: token, secret: {secretName: {{ .name }}, items: [{key: {{ .key }}, path: token}]}}
        {{- end }}
        - name: config
          configMap:
            name: prometheus-config
        {{- with include "skald.dataVolume" ($values.persistence | default dict) }}
        {{- nindent 8 . }}
        {{- end }}
        {{- include "skald.items" (list 8 $values.extraVolumes) }}
---
apiVersion: v1
kind: Service
{{ include "skald.metadata" (list . "prometheus" $placement (dict "labels" $labels)) }}
spec:
  selector:
    app: prometheus
  ports:
    - name: http
      port: 9090
      targetPort: http
---
apiVersion: v1
kind: ServiceAccount
{{ include "skald.metadata" (list . "prometheus" $placement) }}
{{- if $token }}
---
# Prometheus would otherwise show Skald's metrics to every pod.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "skald.metadata" (list . "prometheus" $placement) }}
spec:
  podSelector:
    matchLabels:
      app: prometheus
  policyTypes: ["Ingress"]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app: grafana
{{- end }}
{{- if .Values.rbac.create }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
{{ include "skald.metadata" (list . "prometheus-pods" (dict "isClusterWide" true)) }}
rules:
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
{{ include "skald.metadata" (list . "prometheus-pods" (dict "isClusterWide" true)) }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: prometheus-pods
subjects:
  - kind: ServiceAccount
    name: {{ $values.serviceAccountName | default "prometheus" }}
    namespace: {{ $namespace }}
{{- end }}
{{- end }}
