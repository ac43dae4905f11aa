{{- include "skald.prepare" . -}}
{{- $name := include "skald.name" . }}
{{- $values := .Values.monitoring }}
{{- if $values.dashboards.enabled }}
---
apiVersion: v1
kind: ConfigMap
{{ include "skald.metadata" (list . (print $name "-dashboards") $values.dashboards) }}
data:
  {{- include "skald.dashboards" (list . "*.json") | nindent 2 }}
{{- $operator := $values.dashboards.grafanaOperator }}
{{- if ($operator).enabled }}
{{- range $path, $_ := .Files.Glob "files/generated/dashboards/*.json" }}
---
apiVersion: grafana.integreatly.org/v1beta1
kind: GrafanaDashboard
{{ include "skald.metadata" (list $ (printf "%s-%s" $name (base $path | trimSuffix ".json")) $operator (pick $values.dashboards "namespace")) }}
spec:
  allowCrossNamespaceImport: true
  instanceSelector: {{ $operator.instanceSelector | default dict | toJson }}
  configMapRef: {name: {{ $name }}-dashboards, key: {{ base $path }}}
  {{- include "skald.fields" (list 2 $operator "folder" "resyncPeriod") }}
{{- end }}
{{- end }}
{{- end }}
{{- if $values.datasource.enabled }}
{{- $isSecret := include "skald.clientAuth" . | empty | not }}
---
apiVersion: v1
kind: {{ ternary "Secret" "ConfigMap" $isSecret }}
{{ include "skald.metadata" (list . (print $name "-datasource") $values.datasource) }}
{{ ternary "stringData" "data" $isSecret }}:
  {{ $name }}.yaml: |
    apiVersion: 1
    datasources:
      {{- include "skald.datasource" . | nindent 6 }}
{{- end }}
{{- if eq (include "skald.ruleDelivery" .) "crd" }}
{{- range $suffix, $spec := include "skald.logAlerts" . | fromYaml }}
---
# LogQL rules, evaluated by Skald.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
{{ include "skald.metadata" (list $ (printf "%s-%s" $name $suffix) $values.rules) }}
spec:
  {{- toYaml $spec | nindent 2 }}
{{- range $tenant, $_ := omit $.Values.tenants $.Values.tenant }}
{{- $copy := deepCopy $spec }}
{{- /* Alertmanager would otherwise merge the equal alerts of two tenants. */}}
{{- range $copy.groups }}{{ range .rules }}{{ $_ := set .labels "tenant" $tenant }}{{ end }}{{ end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
{{ include "skald.metadata" (list $ (printf "%s-%s-%s" $name $suffix $tenant) $values.rules (dict "annotations" (dict "skald/tenant" $tenant))) }}
spec:
  {{- /* All logs of the tenant are the team's, in whichever namespace. */}}
  {{- regexReplaceAllLiteral "namespace=\"ml-platform\"" (toYaml $copy) "namespace=~\".+\"" | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}
{{- if $values.serviceMonitor.enabled }}
{{- $members := dict "skald/member" $name }}
{{- $monitors := dict $name $members }}
{{- $collector := include "skald.collectorName" . }}
{{- if .Values.promtail.enabled }}{{ $_ := set $monitors $collector (dict "app" $collector) }}{{ end }}
{{- $store := print $name "-object-store" }}
{{- if .Values.objectStore.enabled }}{{ $_ := set $monitors $store (dict "app" $store) }}{{ end }}
{{- range $monitor, $labels := $monitors }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
{{ include "skald.metadata" (list $ $monitor $values.serviceMonitor) }}
spec:
  jobLabel: app
  namespaceSelector: {matchNames: [{{ $.Release.Namespace }}]}
  selector:
    matchLabels:
      {{- toYaml $labels | nindent 6 }}
  podMetricsEndpoints:
    - port: {{ eq $monitor $store | ternary "s3" "http" }}
      {{- include "skald.fields" (list 6 $values.serviceMonitor "interval" "scrapeTimeout" "metricRelabelings") }}
      relabelings:
        - {action: replace, sourceLabels: [__meta_kubernetes_pod_node_name], targetLabel: node}
        {{- include "skald.items" (list 8 $values.serviceMonitor.relabelings) }}
      {{- with and (eq $monitor $name) (include "skald.metricsToken" $) }}
      authorization:
        credentials: {{ . }}
      {{- end }}
      {{- if and $.Values.tls.existingSecret (eq $monitor $name) }}
      scheme: https
      tlsConfig:
        serverName: {{ include "skald.host" $ }}
        ca:
          secret: {name: {{ $.Values.tls.existingSecret }}, key: ca.crt}
      {{- end }}
{{- end }}
{{- end }}
