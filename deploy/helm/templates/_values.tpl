{{/* Checks and completes the values. */}}

{{/*
Fails if a value is refused, and otherwise completes .Values in place. Every template starts with this call, because Helm
does not define their order. Only the first call does the work.
*/}}
{{- define "skald.prepare" -}}
{{- if not .Values._isPrepared -}}
  {{- $defaults := .Files.Get "files/generated/values.yaml" | fromYaml -}}
  {{- range $key, $default := $defaults -}}
    {{- if kindIs "invalid" (index $.Values $key) }}{{ $_ := set $.Values $key (deepCopy $default) }}{{ end -}}
  {{- end -}}
  {{- include "skald.removeNulls" .Values -}}

  {{- $schema := .Files.Get "files/generated/values.schema.json" | fromJson -}}
  {{- $workloads := include "skald.workloadKeys" . | fromYamlArray | concat (list "promtail" "objectStore") -}}
  {{- $anyWorkload := append $workloads "defaults" | join "|" | printf "(%s)" -}}
  {{- $rows := .Files.Get "files/refused-values.yaml" | replace "WORKLOAD" $anyWorkload | fromYamlArray -}}
  {{- $context := dict "rows" $rows "definitions" $schema.definitions "isSubchart" (contains "/charts/" .Template.BasePath) -}}
  {{- with include "skald.refusals" (list $context .Values $defaults $schema "") }}{{ fail . }}{{ end -}}

  {{- range $workloads }}{{ include "skald.fitResources" (list (get $.Values .).resources (get $defaults .).resources) }}{{ end -}}
  {{- include "skald.completeStorage" . -}}
  {{- include "skald.keepRetention" . -}}
  {{- $_ := set .Values "_isPrepared" true -}}
{{- end -}}
{{- end -}}

{{/* Gives values without a retention period the one that the installed release applies. Part of skald.prepare. */}}
{{- define "skald.keepRetention" -}}
{{- $live := lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-config" (include "skald.name" .)) -}}
{{- $installed := dig "data" "loki.yaml" "" $live | fromYaml -}}
{{- $limits := .Values.loki.limits_config | default dict -}}
{{- if and ($installed.compactor).retention_enabled (not (hasKey $limits "retention_period")) -}}
  {{- $_ := pick ($installed.limits_config | default dict) "retention_period" | merge $limits | set .Values.loki "limits_config" -}}
{{- end -}}
{{- end -}}

{{/*
Helm removes a null only where the chart has a default. This removes the others, except within a security context, where
a null overrides an inherited field. Argument: map.
*/}}
{{- define "skald.removeNulls" -}}
{{- range $key, $value := . -}}
  {{- if kindIs "invalid" $value }}{{ $_ := unset $ $key }}{{ end -}}
  {{- if and (kindIs "map" $value) (not (hasSuffix "SecurityContext" $key)) }}{{ include "skald.removeNulls" $value }}{{ end -}}
{{- end -}}
{{- end -}}

{{/* Collects the properties of a schema and of those that it refers to. Arguments: definitions, schema, result map. */}}
{{- define "skald.collectProperties" -}}
{{- $definitions := first . -}}
{{- $schema := index . 1 -}}
{{- $result := last . -}}
{{- with get $schema "$ref" }}{{ $schema = get $definitions (base .) }}{{ end -}}
{{- range $schema.allOf }}{{ include "skald.collectProperties" (list $definitions . $result) }}{{ end -}}
{{- if not $schema.additionalProperties -}}
  {{- range $key, $property := $schema.properties }}{{ $_ := set $result $key $property }}{{ end -}}
{{- end -}}
{{- end -}}

{{/*
Renders a list item for each value that files/refused-values.yaml matches or that the schema does not list. Helm could reject
them, but could not say what to write instead.
Arguments: map with rows, definitions and isSubchart; section; its defaults; its schema; its path with a trailing dot.
*/}}
{{- define "skald.refusals" -}}
{{- $context := first . -}}
{{- $defaults := index . 2 -}}
{{- $known := dict -}}
{{- include "skald.collectProperties" (list $context.definitions (index . 3) $known) -}}
{{- range $key, $value := index . 1 -}}
  {{- $path := print (last $) $key -}}
  {{- $default := get $defaults $key -}}
  {{- /* A parent chart shares `global` with its other subcharts, and may set `enabled` as a condition. */ -}}
  {{- $isFromParent := and $context.isSubchart (regexMatch "^(global|enabled)$" $path) -}}
  {{- if or $isFromParent (and (hasKey $defaults $key) (deepEqual $value $default)) }}{{ continue }}{{ end -}}

  {{- $row := dict -}}
  {{- range $context.rows -}}
    {{- if and (regexMatch (printf "^(%s)$" .keys) $path) (regexMatch (get . "value") (toJson $value)) }}{{ $row = . }}{{ break }}{{ end -}}
  {{- end -}}
  {{- if $row }}
- {{ if $row.value }}this value of {{ end }}{{ $path }} is not supported: {{ $row.advice }}
  {{- else if and $known (not (hasKey $known $key)) }}
- {{ $path }} is not supported: remove it, or use one of {{ keys $known | sortAlpha | join ", " }}
  {{- else if kindIs "map" $value -}}
    {{- include "skald.refusals" (list $context $value ($default | default dict) (get $known $key | default dict) (print $path ".")) -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/*
Kubernetes rejects a request above its limit, so the default gives way to the one that the user has set.
Arguments: a workload's resources, their defaults.
*/}}
{{- define "skald.fitResources" -}}
{{- $requests := (first . | default dict).requests | default dict -}}
{{- $limits := (first . | default dict).limits | default dict -}}
{{- $defaults := last . -}}
{{- range $resource, $limit := pick $limits "cpu" "memory" -}}
  {{- $request := get $requests $resource -}}
  {{- if gt (include "skald.quantity" $request | float64) (include "skald.quantity" $limit | float64) -}}
    {{- if eq (toString $limit) (get $defaults.limits $resource) -}}
      {{- $_ := set $limits $resource $request -}}
    {{- else if eq (toString $request) (get $defaults.requests $resource) -}}
      {{- $_ := set $requests $resource $limit -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* Renders a Kubernetes quantity as a number. */}}
{{- define "skald.quantity" -}}
{{- $factors := dict "m" 0.001 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15
  "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 "Pi" 1125899906842624 -}}
{{- $suffix := toString . | regexFind "[a-zA-Z]*$" -}}
{{- mulf (toString . | trimSuffix $suffix | float64) (get $factors $suffix | default 1) -}}
{{- end -}}

{{/* Renders the values of workloads and features that are not deployed, one on each line. */}}
{{- define "skald.ignoredValues" -}}
{{- $defaults := .Files.Get "files/generated/values.yaml" | fromYaml -}}
{{- $active := include "skald.activeKeys" . | fromYamlArray -}}
{{- range $key := include "skald.workloadKeys" . | fromYamlArray -}}
  {{- /* This also applies without the workload's pods. */ -}}
  {{- $exempt := eq $key "ruler" | ternary (list "directories") list -}}
  {{- range $field, $value := has $key $active | ternary dict (get $.Values $key) -}}
    {{- if and $value (not (has $field $exempt)) (ne (toJson $value) (dig $key $field "" $defaults | toJson)) }}
{{ $key }}.{{ $field }}: {{ $key }} does not run in deploymentMode {{ $.Values.deploymentMode }}
    {{- end -}}
  {{- end -}}
{{- end -}}

{{- if and .Values.monitoring.alerts.enabled (not (include "skald.hasRuleCrd" .)) }}
monitoring.alerts: the cluster lacks the PrometheusRule CRD. Give deploy/prometheus/skald.yaml to your Prometheus
{{- end -}}
{{- if and .Values.monitoring.rules.enabled (not (include "skald.ruleDelivery" .)) }}
monitoring.rules: the cluster lacks the PrometheusRule CRD. Load deploy/rules with `skald rules sync`
{{- end -}}

{{- $features := list "ingress" "objectStore" "promtail" "monitoring.serviceMonitor" "monitoring.dashboards"
  "monitoring.datasource" "monitoring.rules" "monitoring.alerts" "monitoring.stack" -}}
{{- range $active }}{{ $features = append $features (print . ".autoscaling") }}{{ end -}}
{{- range $path := $features -}}
  {{- $section := $.Values -}}
  {{- $default := $defaults -}}
  {{- range splitList "." $path }}{{ $section = get $section . | default dict }}{{ $default = get $default . | default dict }}{{ end -}}
  {{- if and (not $section.enabled) (ne (omit $section "enabled" | toJson) (omit $default "enabled" | toJson)) }}
{{ $path }}: {{ $path }}.enabled is false
  {{- end -}}
{{- end -}}
{{- end -}}
