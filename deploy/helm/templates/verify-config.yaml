{{- /* Only the binaries can fully validate their configuration, so run them in a hook before an upgrade replaces any pod. */ -}}
{{- if .Release.IsUpgrade }}
{{- $name := printf "%s-verify" (include "skald.name" .) }}
{{- $server := get .Values (include "skald.statefulKey" .) | deepCopy }}
{{- include "skald.addGlobalExtras" (list . $server) }}
{{- $pods := dict "server" (list $server (list "/usr/bin/skald" "serve" "--config.file=/etc/loki/loki.yaml" "--verify-config")) }}
{{- if .Values.promtail.enabled }}
{{- $_ := set $pods "collector" (list .Values.promtail (list "/usr/bin/skald-collector" "-config.file=/etc/loki/promtail.yaml" "-check-syntax")) }}
{{- end }}
{{- $secrets := dict "/etc/loki" $name "/etc/skald/auth" (.Values.auth.existingSecret | default $name) }}
{{- with .Values.tls.existingSecret }}{{ $_ := set $secrets "/etc/skald/tls" . }}{{ end }}
{{- range $directory, $secret := include "skald.oidcSecrets" . | fromYaml }}{{ $_ := set $secrets (print "/etc/skald/" $directory) $secret }}{{ end }}
apiVersion: v1
kind: Secret
{{ include "skald.metadata" (list . $name) }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
stringData:
  loki.yaml: {{ include "skald.config" . | quote }}
  overrides.yaml: {{ toYaml .Values.loki.runtimeConfig | quote }}
  users.yaml: {{ include "skald.authFile" . | default "{}" | quote }}
  promtail.yaml: {{ include "skald.collectorConfig" . | quote }}
{{- range $component, $pod := $pods }}
{{- $values := first $pod }}
---
apiVersion: v1
kind: Pod
{{ include "skald.metadata" (list $ (printf "%s-%s" $name $component)) }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
    # A sidecar would keep the pod from completing.
    sidecar.istio.io/inject: "false"
    linkerd.io/inject: disabled
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  {{- include "skald.podSecurityContext" 10001 | nindent 2 }}
  {{- include "skald.scheduling" (list $ (pick $values "nodeSelector" "tolerations" "priorityClassName") "") | nindent 2 }}
  containers:
    - name: verify
      {{- include "skald.image" (list $ $.Values.loki.image) | nindent 6 }}
      command: {{ concat (last $pod) ($values.extraArgs | default list) | toJson }}
      env: {{ $values.extraEnv | default list | toJson }}
      envFrom: {{ $values.extraEnvFrom | default list | toJson }}
      resources:
        requests: {cpu: 10m, memory: 32Mi}
        limits: {memory: 256Mi}
      {{- include "skald.containerSecurityContext" $ | nindent 6 }}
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
