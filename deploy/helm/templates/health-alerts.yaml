{{- include "skald.prepare" . }}
{{- if .Values.monitoring.alerts.enabled }}
# PromQL rules, evaluated by Prometheus.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
{{ include "skald.metadata" (list . (printf "%s-health" (include "skald.name" .)) .Values.monitoring.alerts) }}
spec:
  {{- include "skald.healthAlerts" . | nindent 2 }}
{{- end }}
