{{- include "skald.prepare" . }}
{{- if and .Values.monitoring.rules.enabled .Values.monitoring.rules.useApi }}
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
apiVersion: batch/v1
kind: Job
{{ include "skald.metadata" (list . $name) }}
spec:
  # A Job is immutable, so it must be gone before the next version is applied.
  ttlSecondsAfterFinished: 0
  backoffLimit: 20
  template:
    metadata:
      {{- include "skald.podMetadata" (list . $values (dict "app" $name) dict) | nindent 6 }}
    spec:
      {{- include "skald.podFields" (list . $values $name (dict "restartPolicy" "OnFailure" "terminationGracePeriodSeconds" 1)) | nindent 6 }}
      containers:
        - name: sync
          {{- include "skald.containerFields" (list . $values "") | nindent 10 }}
          args:
            - rules
            - sync
            - --addr={{ include "skald.url" . }}
            - --keep-others
            # Waits for Skald to start.
            - --retries=1000
            {{- range $suffix, $_ := $files }}
            - /etc/skald/rules/{{ $suffix }}.yaml
            {{- end }}
          volumeMounts:
            - name: rules
              mountPath: /etc/skald/rules
              readOnly: true
      volumes:
        - name: rules
          configMap:
            name: {{ $name }}
{{- end }}
