{{- include "skald.prepare" . }}
{{- if eq (include "skald.ruleDelivery" .) "api" }}
{{- $name := printf "%s-rules" (include "skald.name" .) }}
{{- $values := include "skald.jobValues" . | fromYaml }}
{{- $files := include "skald.logAlerts" . | fromYaml }}
# Alerts on logs. They have the rule namespaces of PrometheusRule objects, so an object of that name replaces them.
apiVersion: v1
kind: ConfigMap
{{ include "skald.metadata" (list . $name) }}
data:
  {{- range $suffix, $spec := $files }}
  {{ $suffix }}.yaml: |
    namespace: {{ $.Release.Namespace }}/{{ include "skald.name" $ }}-{{ $suffix }}
    {{- toYaml $spec | nindent 4 }}
  {{- end }}
---
{{- /* The retries wait for Skald to start. */}}
{{- $arguments := list "rules" "sync" (print "--addr=" (include "skald.url" .)) "--retries=1000" }}
{{- range $suffix, $_ := $files }}{{ $arguments = printf "/etc/skald/rules/%s.yaml" $suffix | append $arguments }}{{ end }}
{{- $container := dict "name" "sync" "args" $arguments "volumeMounts" (list (dict "name" "rules" "mountPath" "/etc/skald/rules" "readOnly" true)) }}
{{- $_ := set $values.podAnnotations "checksum/rules" (toJson $files | sha256sum) }}
{{ include "skald.job" (list . $name $values $container (dict "volumes" (list (dict "name" "rules" "configMap" (dict "name" $name))))) }}
{{- if .Values.monitoring.rules.useApi }}
  # deploy/apply.sh replaces the image, which is immutable, so the Job must be gone before the next version is applied.
  ttlSecondsAfterFinished: 0
{{- end }}
{{- end }}
