{{/* Fragments shared by the workloads. */}}

{{/* A server workload's values as YAML, merged with those for all servers. Arguments: root context, values key. */}}
{{- define "skald.serverValues" -}}
{{- $all := (first .).Values -}}
{{- $shared := pick $all.loki "annotations" "podAnnotations" "podLabels" "podSecurityContext" "containerSecurityContext"
  "readinessProbe" "livenessProbe" "startupProbe" "dnsConfig" "enableServiceLinks" "revisionHistoryLimit" "image" -}}
{{- $values := dict -}}
{{- $layers := list $shared $all.defaults (get $all (last .)) -}}
{{- range $layers }}{{ $values = deepCopy . | mustMergeOverwrite $values }}{{ end -}}
{{- range $key := list "extraArgs" "extraEnv" "extraEnvFrom" "extraVolumes" "extraVolumeMounts" -}}
  {{- $items := list -}}
  {{- range prepend $layers $all.global }}{{ $items = get . $key | default list | concat $items }}{{ end -}}
  {{- $_ := set $values $key (eq $key "extraArgs" | ternary $items (uniq $items)) -}}
{{- end -}}

{{- /* A variable takes its last value, but keeps its first position, because later ones may refer to it. */ -}}
{{- $byName := dict -}}
{{- range $values.extraEnv }}{{ $_ := set $byName .name . }}{{ end -}}
{{- $variables := list -}}
{{- range $values.extraEnv }}{{ $variables = get $byName .name | append $variables }}{{ end -}}
{{- set $values "extraEnv" (uniq $variables) | toYaml -}}
{{- end -}}

{{/* Renders those of the given keys that are not empty, each on a new line. Arguments: indentation, map, keys. */}}
{{- define "skald.fields" -}}
{{- range $key := slice . 2 -}}
  {{- $value := get (index $ 1) $key -}}
  {{- if not (has (toJson $value) (list "null" "{}" "[]" "\"\"")) }}{{ dict $key $value | toYaml | nindent (first $) }}{{ end -}}
{{- end -}}
{{- end -}}

{{/* Renders a pod's labels and annotations. Arguments: root context, workload values, the chart's labels and annotations. */}}
{{- define "skald.podMetadata" -}}
{{- $root := first . -}}
{{- $values := index . 1 -}}
labels:
  {{- merge dict (index . 2) (include "skald.labels" $root | fromYaml) ($values.podLabels | default dict) $root.Values.commonLabels | toYaml | nindent 2 }}
annotations:
  {{- merge dict ($values.podAnnotations | default dict) (last .) $root.Values.commonAnnotations | toYaml | nindent 2 }}
{{- end -}}

{{/*
Renders a pod spec, except for its containers and volumes.
Arguments: root context, workload values, the pod's `app` label, default fields.
*/}}
{{- define "skald.podFields" -}}
{{- $root := first . -}}
{{- $values := index . 1 -}}
{{- $fields := dict "enableServiceLinks" false "automountServiceAccountToken" false "securityContext" (deepCopy ($values.podSecurityContext | default dict)) -}}
{{- include "skald.removeNulls" $fields.securityContext -}}
{{- with $root.Values.global.priorityClassName }}{{ $_ := set $fields "priorityClassName" . }}{{ end -}}
{{- with $root.Values.imagePullSecrets }}{{ $_ := set $fields "imagePullSecrets" . }}{{ end -}}
{{- if hasKey $values "replicas" -}}
  {{- $selector := dict "matchLabels" (dict "app" (index . 2)) -}}
  {{- $zones := dig "zoneAwareReplication" "enabled" false $values | ternary "DoNotSchedule" "ScheduleAnyway" -}}
  {{- /* Without matchLabelKeys, old pods would count during a rolling update, which could leave a zone without a new one. */ -}}
  {{- $_ := set $fields "topologySpreadConstraints" (list
    (dict "maxSkew" 1 "topologyKey" "kubernetes.io/hostname" "whenUnsatisfiable" "ScheduleAnyway" "labelSelector" $selector)
    (dict "maxSkew" 1 "topologyKey" "topology.kubernetes.io/zone" "whenUnsatisfiable" $zones "labelSelector" $selector
      "matchLabelKeys" (list "pod-template-hash"))) -}}
{{- end -}}
{{- $own := include "skald.fields" (list 0 $values "nodeSelector" "tolerations" "affinity" "topologySpreadConstraints"
  "priorityClassName" "runtimeClassName" "schedulerName" "dnsConfig" "dnsPolicy" "hostAliases" "hostUsers" "enableServiceLinks"
  "serviceAccountName" "automountServiceAccountToken" "terminationGracePeriodSeconds") | fromYaml -}}
{{- mergeOverwrite $fields (last .) $own | toYaml -}}
{{- if $values.initContainers }}
initContainers:
  {{- include "skald.addedContainers" (list 2 $values "initContainers") }}
{{- end -}}
{{- end -}}

{{/*
Renders the user's containers as list items. One without a security context gets what the restricted Pod Security Standard
requires. Arguments: indentation, workload values, key of the list.
*/}}
{{- define "skald.addedContainers" -}}
{{- $restricted := dict "allowPrivilegeEscalation" false "capabilities" (dict "drop" (list "ALL")) -}}
{{- range get (index . 1) (last .) | default list -}}
  {{- set (deepCopy .) "securityContext" (.securityContext | default $restricted) | list | toYaml | nindent (first $) -}}
{{- end -}}
{{- end -}}

{{/*
Renders a container's image, resources, security context, probes and lifecycle.
Arguments: root context, workload values, key in files/probes.yaml.
*/}}
{{- define "skald.containerFields" -}}
{{- $root := first . -}}
{{- $values := index . 1 -}}
{{- $probes := get ($root.Files.Get "files/probes.yaml" | fromYaml) (last .) | default dict -}}
{{- $servesApi := eq (last .) "server" -}}
{{- $fields := dict "resources" $values.resources "securityContext" (deepCopy ($values.containerSecurityContext | default dict)) -}}
{{- include "skald.removeNulls" $fields.securityContext -}}

{{- range $kind := list "startupProbe" "readinessProbe" "livenessProbe" -}}
  {{- $own := get $values $kind | default dict | deepCopy -}}
  {{- $probe := get $probes $kind | default (and $own (deepCopy $probes.readinessProbe)) -}}
  {{- /* A probe has exactly one handler. */ -}}
  {{- range $handler, $_ := pick $own "httpGet" "tcpSocket" "exec" "grpc" -}}
    {{- if not (hasKey $probe $handler) }}{{ $probe = omit $probe "httpGet" "tcpSocket" "exec" }}{{ end -}}
  {{- end -}}
  {{- $probe = mergeOverwrite $probe (omit $own "enabled") -}}
  {{- with $probe.httpGet | default $probe.tcpSocket }}{{ $_ := set . "port" (.port | default "http") }}{{ end -}}
  {{- if and $servesApi $probe.httpGet }}{{ $_ := merge $probe.httpGet (dict "scheme" (include "skald.scheme" $root | upper)) }}{{ end -}}
  {{- if and $probe (dig "enabled" true $own) }}{{ $_ := set $fields $kind $probe }}{{ end -}}
{{- end -}}

{{- $lifecycle := $values.lifecycle | default dict | deepCopy -}}
{{- if and $servesApi (not $lifecycle.preStop) -}}
  {{- /* Keep serving until every node has removed this pod from its Service endpoints. */ -}}
  {{- $_ := set $lifecycle "preStop" (dict "sleep" (dict "seconds" (include "skald.shutdownDelaySeconds" $values | int))) -}}
{{- end -}}
{{- with $lifecycle }}{{ $_ := set $fields "lifecycle" . }}{{ end -}}
{{ include "skald.image" (list $root ($values.image | default $root.Values.loki.image)) }}
{{ toYaml $fields }}
{{- end -}}

{{/* Argument: workload values. */}}
{{- define "skald.shutdownDelaySeconds" -}}
{{- toDate "2006 MST" "1970 UTC" | mustDateModify (.shutdownDelay | default "5s") | unixEpoch | max 1 -}}
{{- end -}}

{{/* Renders list items, each on a new line. Arguments: indentation, list. */}}
{{- define "skald.items" -}}
{{- with last . }}{{ toYaml . | nindent (first $) }}{{ end -}}
{{- end -}}

{{/* Renders the volume `data` as a list item, unless a claim template provides it. Argument: `persistence` values. */}}
{{- define "skald.dataVolume" -}}
{{- if .existingClaim -}}
- name: data
  persistentVolumeClaim:
    claimName: {{ .existingClaim }}
{{- else if not .enabled -}}
{{- .dataVolumeParameters | default (dict "emptyDir" dict) | merge (dict "name" "data") | list | toYaml -}}
{{- end -}}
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
      {{- include "skald.fields" (list 6 . "labels" "annotations") }}
    spec:
      accessModes: {{ .accessModes | default (list "ReadWriteOnce") | toJson }}
      {{- include "skald.fields" (list 6 . "selector" "volumeAttributesClassName") }}
      {{- with .storageClass }}
      storageClassName: {{ trimPrefix "-" . | quote }}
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
{{- if dig "podDisruptionBudget" "enabled" true $values -}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "skald.metadata" (list $root $name) }}
spec:
  maxUnavailable: {{ dig "maxUnavailable" 1 $values }}
  selector:
    matchLabels:
      app: {{ $name }}
{{- end }}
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
  {{- $behavior := $values.autoscaling.behavior | default dict }}
  {{- if and $behavior (dig "enabled" true $behavior) }}
  behavior: {{ omit $behavior "enabled" | toJson }}
  {{- end }}
  metrics:
    {{- with and (not $values.autoscaling.targetCPUUtilizationPercentage) $values.autoscaling.targetCPUAverageValue }}
    - {type: Resource, resource: {name: cpu, target: {type: AverageValue, averageValue: {{ quote . }}}}}
    {{- end }}
    {{- range $resource, $key := dict "cpu" "targetCPUUtilizationPercentage" "memory" "targetMemoryUtilizationPercentage" }}
    {{- with get $values.autoscaling $key }}
    - type: Resource
      resource:
        name: {{ $resource }}
        target:
          type: Utilization
          averageUtilization: {{ . }}
    {{- end }}
    {{- end }}
    {{- include "skald.items" (list 4 $values.autoscaling.customMetrics) }}
{{- end }}
{{- end -}}

{{/* The values of a pod that runs to completion, as YAML. It is placed and secured like the ingesters. */}}
{{- define "skald.jobValues" -}}
{{- $server := include "skald.serverValues" (list . (include "skald.statefulKey" .)) | fromYaml -}}
{{- $values := pick $server "nodeSelector" "tolerations" "priorityClassName" "podLabels" "podSecurityContext" "containerSecurityContext" -}}
{{- /* A sidecar would keep the pod from completing. */ -}}
{{- $_ := set $values "podAnnotations" (dict "sidecar.istio.io/inject" "false" "linkerd.io/inject" "disabled") -}}
{{- mergeOverwrite $values (dict "podLabels" (dict "sidecar.istio.io/inject" "false")) .Values.jobs | toYaml -}}
{{- end -}}

{{/*
Renders a Job. Its name ends with a hash of its pod, because that is immutable. The last line belongs to its spec.
Arguments: root context, name, values from skald.jobValues, the container, further fields of the pod.
*/}}
{{- define "skald.job" -}}
{{- $root := first . -}}
{{- $name := index . 1 -}}
{{- $values := index . 2 -}}
{{- $labels := dict "app" $name -}}
{{- $container := include "skald.containerFields" (list $root $values "") | fromYaml | merge (index . 3) -}}
{{- $fields := merge (dict "restartPolicy" "OnFailure" "terminationGracePeriodSeconds" 1 "containers" (list $container)) (last .) -}}
{{- $pod := dict
  "metadata" (include "skald.podMetadata" (list $root $values $labels dict) | fromYaml)
  "spec" (include "skald.podFields" (list $root $values $name $fields) | fromYaml) | toYaml -}}
apiVersion: batch/v1
kind: Job
{{ include "skald.metadata" (list $root (printf "%s-%s" $name (sha256sum $pod | trunc 8)) (dict "labels" $labels)) }}
spec:
  template:
    {{- nindent 4 $pod }}
  backoffLimit: 20
{{- end -}}
