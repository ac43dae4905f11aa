{{- include "skald.translate" . -}}
{{- /* Only the binaries can fully validate their configuration, so run them in a hook before an upgrade replaces any pod. */ -}}
{{- if .Release.IsUpgrade }}
{{- $name := printf "%s-verify" (include "skald.name" .) }}
{{- $server := include "skald.serverValues" (list . (include "skald.statefulKey" .)) | fromYaml }}
{{- $hook := dict "helm.sh/hook" "pre-upgrade" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $pods := dict "server" (list $server (list "/usr/bin/skald" "serve" "--config.file=/etc/loki/loki.yaml" "--verify-config")) }}
{{- if .Values.promtail.enabled }}
{{- $_ := set $pods "collector" (list .Values.promtail (list "/usr/bin/skald-collector" "-config.file=/etc/loki/promtail.yaml" "-check-syntax")) }}
{{- end }}
{{- $secrets := dict "/etc/loki" $name "/etc/skald/auth" (.Values.auth.existingSecret | default $name) }}
{{- with .Values.tls.existingSecret }}{{ $_ := set $secrets "/etc/skald/tls" . }}{{ end }}
{{- range $directory, $secret := include "skald.oidcSecrets" . | fromYaml }}{{ $_ := set $secrets (print "/etc/skald/" $directory) $secret }}{{ end }}
apiVersion: v1
kind: Secret
{{ include "skald.metadata" (list . $name (dict "annotations" (merge (dict "helm.sh/hook-weight" "-1") $hook))) }}
stringData:
  loki.yaml: {{ include "skald.config" . | quote }}
  overrides.yaml: {{ toYaml .Values.loki.runtimeConfig | quote }}
  users.yaml: {{ include "skald.authFile" . | default "{}" | quote }}
  promtail.yaml: {{ include "skald.collectorConfig" . | quote }}
{{- range $component, $pod := $pods }}
{{- $values := first $pod }}
{{- $job := include "skald.jobValues" $ | fromYaml }}
{{- $annotations := merge (dict "helm.sh/hook-output-log-policy" "hook-failed") $hook $job.podAnnotations }}
---
apiVersion: v1
kind: Pod
{{ include "skald.metadata" (list $ (printf "%s-%s" $name $component) (dict "labels" $job.podLabels "annotations" $annotations)) }}
spec:
  {{- include "skald.podFields" (list $ $job "" (dict "restartPolicy" "Never")) | nindent 2 }}
  containers:
    - name: verify
      {{- include "skald.containerFields" (list $ $job "") | nindent 6 }}
      command: {{ concat (last $pod) ($values.extraArgs | default list) | toJson }}
      env: {{ $values.extraEnv | default list | toJson }}
      envFrom: {{ $values.extraEnvFrom | default list | toJson }}
      volumeMounts:
        {{- range $path, $_ := $secrets }}
        - {name: {{ base $path }}, mountPath: {{ $path }}, readOnly: true}
        {{- end }}
        {{- range $values.extraVolumeMounts }}
        - {{ toJson . }}
        {{- end }}
  volumes:
    {{- range $path, $secret := $secrets }}
    - {name: {{ base $path }}, secret: {secretName: {{ $secret }}}}
    {{- end }}
    {{- range $values.extraVolumes }}
    - {{ toJson . }}
    {{- end }}
{{- end }}
{{- end }}
