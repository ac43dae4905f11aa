{{/* Checks the rendered workloads for what Kubernetes would reject. Each template renders one error per line. */}}

{{- define "skald.workloadErrors" -}}
{{- range list "server" "collector" "object-store" "monitoring-stack" -}}
  {{- range include (printf "%s/%s.yaml" $.Template.BasePath .) $ | splitList "\n---" -}}
    {{- if regexMatch "(?m)^apiVersion: apps/v1$" . -}}
      {{- $workload := fromYaml . -}}
      {{- include "skald.strategyErrors" $workload -}}
      {{- include "skald.shutdownErrors" $workload -}}
      {{- include "skald.volumeErrors" $workload -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* Argument: workload. */}}
{{- define "skald.strategyErrors" -}}
{{- $patterns := dict "StatefulSet" `maxSurge|Recreate|maxUnavailable: 0` "Deployment" "partition|OnDelete" "DaemonSet" "partition|Recreate" -}}
{{- with .spec.strategy | default .spec.updateStrategy | toYaml | regexFind (get $patterns .kind) }}
the strategy of the {{ $.kind }} {{ $.metadata.name }} cannot have {{ . }}. Set it only for the workloads that support it, not in `defaults`
{{- end -}}
{{- end -}}

{{/* Argument: workload. */}}
{{- define "skald.shutdownErrors" -}}
{{- $pod := .spec.template.spec -}}
{{- $delay := dig "lifecycle" "preStop" "sleep" "seconds" 0 (first $pod.containers) | int -}}
{{- if and $delay (ge $delay (dig "terminationGracePeriodSeconds" 30 $pod | int)) }}
{{ .metadata.name }} would be killed before its shutdownDelay of {{ $delay }}s ends: shorten it, or raise terminationGracePeriodSeconds
{{- end -}}
{{- end -}}

{{/* Argument: workload. */}}
{{- define "skald.volumeErrors" -}}
{{- $pod := .spec.template.spec -}}
{{- $names := list -}}
{{- range .spec.volumeClaimTemplates }}{{ $names = append $names .metadata.name }}{{ end -}}
{{- range $pod.volumes -}}
  {{- if has .name $names }}
{{ $.metadata.name }} already has a volume named {{ .name }}: rename the one in extraVolumes
  {{- end -}}
  {{- $names = append $names .name -}}
{{- end -}}

{{- range $container := concat $pod.containers ($pod.initContainers | default list) -}}
  {{- $paths := list -}}
  {{- range .volumeMounts -}}
    {{- if not (has .name $names) }}
container {{ $container.name }} of {{ $.metadata.name }} mounts the unknown volume {{ .name }}: add it to extraVolumes
      {{- if has "data" $names }}, or write `data` for the data volume{{ end -}}
    {{- else if has .mountPath $paths }}
container {{ $container.name }} of {{ $.metadata.name }} already has a volume at {{ .mountPath }}: choose another path
      {{- if eq .mountPath "/loki" }}, or set persistence.existingClaim{{ end -}}
    {{- end -}}
    {{- $paths = append $paths .mountPath -}}
  {{- end -}}
{{- end -}}
{{- end -}}
