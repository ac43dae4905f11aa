{{- include "skald.prepare" . }}
{{- if and .Values.monitoring.alerts.enabled (include "skald.hasRuleCrd" .) }}
# PromQL rules, evaluated by Prometheus.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
{{ include "skald.metadata" (list . (printf "%s-health" (include "skald.name" .)) .Values.monitoring.alerts) }}
spec:
  {{- include "skald.healthAlerts" . | nindent 2 }}
{{- end }}
