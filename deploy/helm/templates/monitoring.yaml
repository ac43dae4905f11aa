{{- $name := include "skald.name" . }}
{{- $values := .Values.monitoring }}
{{- if $values.dashboards.enabled }}
---
apiVersion: v1
kind: ConfigMap
{{ include "skald.metadata" (list . (print $name "-dashboards") $values.dashboards.labels) }}
data:
  {{- (.Files.Glob "files/dashboards/*.json").AsConfig | nindent 2 }}
{{- end }}
{{- if $values.datasource.enabled }}
{{- $isSecret := include "skald.clientAuth" . | empty | not }}
---
apiVersion: v1
kind: {{ ternary "Secret" "ConfigMap" $isSecret }}
{{ include "skald.metadata" (list . (print $name "-datasource") $values.datasource.labels) }}
{{ ternary "stringData" "data" $isSecret }}:
  {{ $name }}.yaml: |
    apiVersion: 1
    datasources:
      {{- include "skald.datasource" . | nindent 6 }}
{{- end }}
{{- if $values.rules.enabled }}
{{- range $suffix, $spec := .Files.Get "files/log-alerts.yaml" | fromYaml }}
---
# LogQL rules, evaluated by Skald.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
{{ include "skald.metadata" (list $ (printf "%s-%s" $name $suffix) $values.rules.labels) }}
spec:
  {{- toYaml $spec | nindent 2 }}
{{- range $tenant, $_ := omit $.Values.tenants $.Values.tenant }}
{{- $copy := deepCopy $spec }}
{{- /* Alertmanager would otherwise merge the equal alerts of two tenants. */}}
{{- range $copy.groups }}{{ range .rules }}{{ $_ := set .labels "tenant" $tenant }}{{ end }}{{ end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
{{ include "skald.metadata" (list $ (printf "%s-%s-%s" $name $suffix $tenant) $values.rules.labels) }}
  annotations:
    skald/tenant: {{ quote $tenant }}
spec:
  {{- /* All logs of the tenant are the team's, in whichever namespace. */}}
  {{- regexReplaceAllLiteral "namespace=\"ml-platform\"" (toYaml $copy) "namespace=~\".+\"" | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}
{{- if $values.alerts.enabled }}
---
# PromQL rules, evaluated by Prometheus.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
{{ include "skald.metadata" (list . (print $name "-health") $values.alerts.labels) }}
spec:
  {{- .Files.Get "files/health-alerts.yaml" | fromYaml | toYaml | nindent 2 }}
{{- end }}
{{- if $values.serviceMonitor.enabled }}
{{- $members := dict "skald/member" $name }}
{{- $monitors := dict $name $members }}
{{- $collector := include "skald.collectorName" . }}
{{- if .Values.promtail.enabled }}{{ $_ := set $monitors $collector (dict "app" $collector) }}{{ end }}
{{- range $monitor, $labels := $monitors }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
{{ include "skald.metadata" (list $ $monitor $values.serviceMonitor.labels) }}
spec:
  jobLabel: app
  selector:
    matchLabels:
      {{- toYaml $labels | nindent 6 }}
  podMetricsEndpoints:
    - port: http
      interval: {{ $values.serviceMonitor.interval }}
      {{- if and $.Values.auth.metricsSecret (eq $monitor $name) }}
      authorization:
        credentials: {name: {{ $.Values.auth.metricsSecret }}, key: token}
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
