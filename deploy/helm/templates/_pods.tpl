{{/* Fragments that the workloads share. */}}

{{/* Arguments: the root, the values of a component, its name. Renders the fields of a pod that say where it runs. */}}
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

{{/* Arguments: the root, a copy of a component's values. Prepends the lists of `global` to those of the copy, and renders nothing. */}}
{{- define "skald.addGlobalExtras" -}}
{{- $global := (first .).Values.global -}}
{{- $values := last . -}}
{{- range list "extraArgs" "extraEnv" "extraEnvFrom" "extraVolumes" "extraVolumeMounts" -}}
{{- $_ := set $values . (concat (get $global .) (get $values . | default list)) -}}
{{- end -}}
{{- end -}}

{{/* Argument: a user id. */}}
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
Arguments: the root, the values of a component, then names of Secrets. Renders a hash of these Secrets and of those in the
component's environment, as the cluster has them, so that `helm upgrade` rolls the pods after one of them has changed.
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

{{/* Argument: the `persistence` of a component. */}}
{{- define "skald.volumeClaim" -}}
# The volume may hold entries that are nowhere else, so it outlives its pod and the release.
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

{{/* Arguments: the root, the values of a component, its name. Renders its PodDisruptionBudget and HorizontalPodAutoscaler. */}}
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
