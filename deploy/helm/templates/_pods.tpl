{{/* Fragments shared by the workloads. */}}

{{/* Renders the scheduling fields of a pod spec. Arguments: root context, component values, component name. */}}
{{- define "skald.scheduling" -}}
{{- $root := index . 0 -}}
{{- $values := index . 1 -}}
{{- $fields := pick $values "nodeSelector" "tolerations" "affinity" "topologySpreadConstraints" -}}
{{- $_ := set $fields "enableServiceLinks" false -}}
{{- with $values.priorityClassName | default $root.Values.global.priorityClassName }}{{ $_ := set $fields "priorityClassName" . }}{{ end -}}
{{- with $root.Values.imagePullSecrets }}{{ $_ := set $fields "imagePullSecrets" . }}{{ end -}}
{{- if and (hasKey $values "replicas") (not $values.topologySpreadConstraints) -}}
{{- $selector := dict "matchLabels" (dict "app" (index . 2)) -}}
{{- $zones := dig "zoneAwareReplication" "enabled" false $values | ternary "DoNotSchedule" "ScheduleAnyway" -}}
{{- $_ := set $fields "topologySpreadConstraints" (list
  (dict "maxSkew" 1 "topologyKey" "kubernetes.io/hostname" "whenUnsatisfiable" "ScheduleAnyway" "labelSelector" $selector)
  (dict "maxSkew" 1 "topologyKey" "topology.kubernetes.io/zone" "whenUnsatisfiable" $zones "labelSelector" $selector)) -}}
{{- end -}}
{{- toYaml $fields -}}
{{- end -}}

{{/* Prepends the `global.extra*` lists to a component's lists in place. Arguments: root context, a copy of the component values. */}}
{{- define "skald.addGlobalExtras" -}}
{{- $global := (first .).Values.global -}}
{{- $values := last . -}}
{{- range list "extraArgs" "extraEnv" "extraEnvFrom" "extraVolumes" "extraVolumeMounts" -}}
{{- $_ := set $values . (concat (get $global .) (get $values . | default list)) -}}
{{- end -}}
{{- end -}}

{{/* Argument: user ID. */}}
{{- define "skald.podSecurityContext" -}}
securityContext:
  runAsNonRoot: true
  runAsUser: {{ . }}
  runAsGroup: {{ . }}
  fsGroup: {{ . }}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
{{- end -}}

{{- define "skald.containerSecurityContext" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: ["ALL"]
{{- end -}}

{{/*
Renders a checksum of the live contents of the given Secrets and of those in the component's environment, so that
`helm upgrade` restarts the pods when one has changed. Arguments: root context, component values, Secret names.
*/}}
{{- define "skald.secretsChecksum" -}}
{{- $root := index . 0 -}}
{{- $values := index . 1 -}}
{{- $names := slice . 2 -}}
{{- range $values.extraEnvFrom }}{{ $names = append $names (dig "secretRef" "name" "" .) }}{{ end -}}
{{- range $values.extraEnv }}{{ $names = append $names (dig "valueFrom" "secretKeyRef" "name" "" .) }}{{ end -}}
{{- $data := list -}}
{{- range compact $names }}{{ $data = append $data (lookup "v1" "Secret" $root.Release.Namespace .).data }}{{ end -}}
{{- toJson $data | sha256sum -}}
{{- end -}}

{{/* Argument: a component's `persistence` values. */}}
{{- define "skald.volumeClaim" -}}
# The volume may hold the only copy of some entries, so it outlives its pod and the release.
persistentVolumeClaimRetentionPolicy:
  whenDeleted: Retain
  whenScaled: Retain
volumeClaimTemplates:
  - metadata:
      name: data
    spec:
      accessModes: ["ReadWriteOnce"]
      {{- with .storageClass }}
      storageClassName: {{ . }}
      {{- end }}
      resources:
        requests:
          storage: {{ .size }}
{{- end -}}

{{/* Renders a PodDisruptionBudget and a HorizontalPodAutoscaler. Arguments: root context, component values, component name. */}}
{{- define "skald.scaling" -}}
{{- $root := index . 0 -}}
{{- $values := index . 1 -}}
{{- $name := index . 2 -}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "skald.metadata" (list $root $name) }}
spec:
  maxUnavailable: {{ dig "maxUnavailable" 1 $values }}
  selector:
    matchLabels:
      app: {{ $name }}
{{- if dig "autoscaling" "enabled" false $values }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
{{ include "skald.metadata" (list $root $name) }}
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: Deployment
    name: {{ $name }}
  minReplicas: {{ $values.autoscaling.minReplicas }}
  maxReplicas: {{ $values.autoscaling.maxReplicas }}
  metrics:
    - type: Resource
      resource:
        name: cpu
        target:
          type: Utilization
          averageUtilization: {{ $values.autoscaling.targetCPUUtilizationPercentage }}
{{- end }}
{{- end -}}
