{{- include "skald.prepare" . -}}
{{- /* Only the binaries can fully validate their configuration, so run them in a hook before an upgrade replaces any pod. */ -}}
{{- if .Release.IsUpgrade }}
{{- $name := printf "%s-verify" (include "skald.name" .) }}
{{- $server := include "skald.serverValues" (list . (include "skald.statefulKey" .)) | fromYaml }}
{{- $hook := dict "helm.sh/hook" "pre-upgrade" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- /* Volumes have the names that they have in the workload, so its extraVolumes and init containers fit. */}}
{{- $shared := dict "config" $name }}
{{- with .Values.tls.existingSecret }}{{ $_ := set $shared "tls" . }}{{ end }}
{{- $secrets := merge (include "skald.oidcSecrets" . | fromYaml) $shared }}
{{- if include "skald.hasAuthFile" . }}{{ $_ := set $secrets "auth" (.Values.auth.existingSecret | default $name) }}{{ end }}
{{- if include "skald.hasBucket" . }}{{ $_ := set $secrets "gossip" (.Values.gossip.existingSecret | default $name) }}{{ end }}
{{- if include "skald.generatesMetricsToken" . }}{{ $_ := set $secrets "metrics" $name }}{{ end }}
{{- $credentials := include "skald.bucketCredentials" . | fromYaml }}
{{- if include "skald.generatedBucketKey" . }}{{ $_ := set $credentials "AWS_SECRET_ACCESS_KEY" "stand-in" }}{{ end }}
{{- $variables := list }}
{{- range $key, $_ := $credentials }}
{{- $variables = dict "name" $key "valueFrom" (dict "secretKeyRef" (dict "name" $name "key" $key)) | append $variables }}
{{- end }}
{{- $pods := dict "server" (dict "values" $server "variables" $variables "secrets" $secrets "account" (include "skald.serviceAccountName" .) "directory" "/etc/loki"
  "command" (list "/usr/bin/skald" "serve" "--config.file=/etc/loki/loki.yaml" "--verify-config")) }}
{{- if .Values.promtail.enabled }}
{{- $_ := set $pods "collector" (dict "values" .Values.promtail "secrets" $shared "account" (include "skald.collectorName" .) "directory" "/etc/promtail"
  "command" (list "/usr/bin/skald-collector" "-config.file=/etc/promtail/promtail.yaml" "-check-syntax")) }}
{{- end }}
{{- $isLive := lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-config" (include "skald.name" .)) }}
apiVersion: v1
kind: Secret
{{ include "skald.metadata" (list . $name (dict "annotations" (merge (dict "helm.sh/hook-weight" "-1") $hook))) }}
stringData:
  loki.yaml: {{ include "skald.config" . | quote }}
  overrides.yaml: {{ toYaml .Values.loki.runtimeConfig | quote }}
  users.yaml: {{ include "skald.authFile" . | default "{}" | quote }}
  # These stand in for the gossip key and the token for /metrics, which this upgrade may be the first to generate.
  key: {{ repeat 64 "0" | quote }}
  token: {{ repeat 64 "0" | quote }}
  promtail.yaml: {{ include "skald.collectorConfig" . | quote }}
  {{- range $key, $value := $credentials }}
  {{ $key }}: {{ quote $value }}
  {{- end }}
{{- range $component, $pod := $pods }}
{{- $values := $pod.values }}
{{- $job := include "skald.jobValues" $ | fromYaml }}
{{- $annotations := merge (dict "helm.sh/hook-output-log-policy" "hook-failed") $hook $job.podAnnotations }}

{{- /* An account that this upgrade creates does not exist yet. */}}
{{- $fields := set (pick $values "automountServiceAccountToken") "restartPolicy" "Never" }}
{{- $account := $values.serviceAccountName | default $pod.account }}
{{- if or (not $isLive) (lookup "v1" "ServiceAccount" $.Release.Namespace $account) }}{{ $_ := set $fields "serviceAccountName" $account }}{{ end }}

{{- /* A running pod may hold a claim or a disk exclusively, so an emptyDir stands in for it. */}}
{{- $available := dict }}
{{- range $values.extraVolumes }}
{{- if not (omit . "name" "emptyDir" "configMap" "secret" "projected" "downwardAPI" "image" "csi" "hostPath" "nfs") }}{{ $_ := set $available .name . }}{{ end }}
{{- end }}

{{- /* Only an init container that mounts one of these can provide files for the configuration. */}}
{{- $initContainers := list }}
{{- range $container := $values.initContainers }}
{{- range .volumeMounts }}{{ if hasKey $available .name }}{{ $initContainers = append $initContainers $container | uniq }}{{ end }}{{ end }}
{{- end }}
{{- $_ := set $job "initContainers" $initContainers }}
{{- $mounts := $values.extraVolumeMounts | default list }}
{{- range $initContainers }}{{ $mounts = concat $mounts .volumeMounts }}{{ end }}
{{- $volumes := dict }}
{{- range $mounts }}
{{- if not (hasKey $pod.secrets .name) }}{{ $_ := get $available .name | default (dict "name" .name "emptyDir" dict) | set $volumes .name }}{{ end }}
{{- end }}
---
apiVersion: v1
kind: Pod
{{ include "skald.metadata" (list $ (printf "%s-%s" $name $component) (dict "labels" (dict "app" $name)) (dict "labels" $job.podLabels "annotations" $annotations)) }}
spec:
  {{- include "skald.podFields" (list $ $job "" $fields) | nindent 2 }}
  containers:
    - name: verify
      {{- include "skald.containerFields" (list $ $job "") | nindent 6 }}
      command: {{ concat $pod.command ($values.extraArgs | default list) | toJson }}
      env: {{ concat ($pod.variables | default list) ($values.extraEnv | default list) | default list | toJson }}
      envFrom: {{ $values.extraEnvFrom | default list | toJson }}
      volumeMounts:
        {{- range $volume, $_ := $pod.secrets }}
        - {name: {{ $volume }}, mountPath: {{ eq $volume "config" | ternary $pod.directory (print "/etc/skald/" $volume) }}, readOnly: true}
        {{- end }}
        {{- range $values.extraVolumeMounts }}
        - {{ toJson . }}
        {{- end }}
  volumes:
    {{- range $volume, $secret := $pod.secrets }}
    - {name: {{ $volume }}, secret: {secretName: {{ $secret }}}}
    {{- end }}
    {{- range $volumes }}
    - {{ toJson . }}
    {{- end }}
{{- end }}
{{- end }}
