{{/*
Rewrites .Values in place, so that the other templates see one spelling of each value and none that only Loki's chart has.
Every template starts with this call, because Helm does not define their order. Only the first call does the work.
*/}}
{{- define "skald.translate" -}}
{{- if not .Values._report -}}
  {{- $table := .Files.Get "files/loki-values.yaml" | fromYaml -}}
  {{- $defaults := .Files.Get "files/generated/values.yaml" | fromYaml -}}
  {{- $schema := .Files.Get "files/generated/values.schema.json" | fromJson -}}
  {{- range $key, $default := $defaults -}}
    {{- if kindIs "invalid" (index $.Values $key) }}{{ $_ := set $.Values $key (deepCopy $default) }}{{ end -}}
  {{- end -}}
  {{- include "skald.removeNulls" .Values -}}

  {{- /* Loki requires a schema, and Skald does not. */ -}}
  {{- $loki := .Values.loki -}}
  {{- $isForLoki := or $loki.schemaConfig $loki.useTestSchema ($loki.structuredConfig).schema_config | empty | not -}}
  {{- $_ := set .Values "_report" (dict "isForLoki" $isForLoki "ignored" dict "refused" dict) -}}
  {{- include "skald.applyDefaults" (list . $table.defaults) -}}

  {{- range include "skald.workloadKeys" . | fromYamlArray | concat (list "promtail" "objectStore") -}}
    {{- include "skald.rename" (list (get $.Values .) $table.renamedInWorkloads) -}}
    {{- include "skald.translateWorkload" (list $ . (get $defaults .)) -}}
  {{- end -}}
  {{- include "skald.rename" (list .Values $table.renamed) -}}
  {{- range $table.directories }}{{ include "skald.drop" (list $ (print "loki." .) "all data is on the volume at /loki") }}{{ end -}}
  {{- range $table.memberlist -}}
    {{- include "skald.drop" (list $ (print "loki.structuredConfig.memberlist." .) "the chart configures how members find each other") -}}
  {{- end -}}
  {{- if not (($loki.structuredConfig).memberlist) }}{{ include "skald.take" (list $loki "structuredConfig.memberlist" dict) }}{{ end -}}
  {{- if eq (toString .Values.namespaceOverride) .Release.Namespace }}{{ $_ := unset .Values "namespaceOverride" }}{{ end -}}
  {{- include "skald.translateStorage" . -}}

  {{- $context := dict "root" . "definitions" $schema.definitions "rules" $table.other -}}
  {{- include "skald.checkKeys" (list $context .Values $schema "") -}}
  {{- include "skald.translateMode" (list . $defaults) -}}
  {{- include "skald.translateExposure" (list . $defaults) -}}
  {{- include "skald.translateGatewayProbes" . -}}
  {{- include "skald.reportVolumes" (list . $defaults) -}}
  {{- include "skald.translateRuler" . -}}
  {{- include "skald.reportUnused" (list . $defaults) -}}
{{- end -}}
{{- end -}}

{{/* Arguments: root context, the `defaults` of files/loki-values.yaml. */}}
{{- define "skald.applyDefaults" -}}
{{- $values := (first .).Values -}}
{{- $origin := ternary "loki" "skald" $values._report.isForLoki -}}
{{- range $path, $choices := last . -}}
  {{- $result := hasKey $choices $origin | ternary (dict "value" (get $choices $origin)) dict -}}
  {{- include "skald.take" (list $values $path $result) -}}
  {{- if $result }}{{ include "skald.put" (list $values $path $result.value) }}{{ end -}}
{{- end -}}
{{- end -}}

{{/* Arguments: root context, values key of the workload, its defaults. */}}
{{- define "skald.translateWorkload" -}}
{{- $root := first . -}}
{{- $key := index . 1 -}}
{{- $values := get $root.Values $key -}}
{{- $defaults := last . -}}

{{- range $field, $value := pick $values "affinity" "topologySpreadConstraints" -}}
  {{- if toJson $value | regexMatch `\{\{|"app.kubernetes.io/name":"loki"|"single-binary"` -}}
    {{- $advice := "select pods by their `app` label, without templates or Loki's labels. Without it, pods spread across nodes and zones" -}}
    {{- include "skald.refuse" (list $root (printf "this %s.%s" $key $field) $advice) -}}
  {{- end -}}
{{- end -}}
{{- if kindIs "string" $values.affinity }}{{ $_ := set $values "affinity" (fromYaml $values.affinity) }}{{ end -}}

{{- /* The default target suits only the small default request. */ -}}
{{- $target := "targetCPUUtilizationPercentage" -}}
{{- if and $root.Values._report.isForLoki ($values.autoscaling).enabled $defaults.autoscaling (ne (toString (($values.resources).requests).cpu) $defaults.resources.requests.cpu) -}}
  {{- if eq (get $values.autoscaling $target | int) (get $defaults.autoscaling $target | int) }}{{ $_ := set $values.autoscaling $target 60 }}{{ end -}}
{{- end -}}

{{- $claims := ($values.persistence).claims | default list -}}
{{- if eq (len $claims) 1 -}}
  {{- $_ := mergeOverwrite (unset $values.persistence "claims") (omit (first $claims) "name") -}}
{{- end -}}

{{- /* Kubernetes rejects a request above its limit, so the default gives way to the one that the user has set. */ -}}
{{- $requests := ($values.resources).requests | default dict -}}
{{- $limits := ($values.resources).limits | default dict -}}
{{- range $resource, $limit := pick $limits "cpu" "memory" -}}
  {{- $request := get $requests $resource -}}
  {{- if gt (include "skald.quantity" $request | float64) (include "skald.quantity" $limit | float64) -}}
    {{- if eq (toString $limit) (get $defaults.resources.limits $resource) -}}
      {{- $_ := set $limits $resource $request -}}
    {{- else if eq (toString $request) (get $defaults.resources.requests $resource) -}}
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

{{/* Arguments: root context, default values. */}}
{{- define "skald.translateMode" -}}
{{- $root := first . -}}
{{- $values := $root.Values -}}
{{- $mode := $values.deploymentMode -}}
{{- if not $mode -}}
  {{- /* SimpleScalable was long the default of Loki's chart, so many files configure it without naming it. */ -}}
  {{- $isConfigured := ne (pick $values "write" "read" "backend" | toJson) (pick (last .) "write" "read" "backend" | toJson) -}}
  {{- $mode = and $isConfigured (dig "replicas" 1 $values.write) (include "skald.hasBucket" $root) | empty | ternary "Monolithic" "SimpleScalable" -}}
{{- else if contains "<->" $mode -}}
  {{- include "skald.refuse" (list $root (print "deploymentMode " $mode) "set the final mode. Changing it is a rolling update") -}}
{{- end -}}
{{- $aliases := dict "SingleBinary" "Monolithic" "Microservices" "Distributed" -}}
{{- $_ := set $values "deploymentMode" (get $aliases $mode | default $mode) -}}

{{- range $key, $replicas := dict "write" 3 "read" 2 "backend" 2 -}}
  {{- $section := get $values $key -}}
  {{- if and (eq $mode "SimpleScalable") (not (hasKey $section "replicas")) }}{{ $_ := set $section "replicas" $replicas }}{{ end -}}
{{- end -}}
{{- end -}}

{{/* The leftover values of a disabled workload must not expose the API. Arguments: root context, default values. */}}
{{- define "skald.translateExposure" -}}
{{- $root := first . -}}
{{- $values := $root.Values -}}
{{- if include "skald.isDistributed" $root -}}
  {{- include "skald.drop" (list $root "singleBinary.service" (print "singleBinary does not run in deploymentMode " $values.deploymentMode)) -}}
{{- else -}}
  {{- include "skald.rename" (list $values (dict "singleBinary.service" "service")) -}}
{{- end -}}

{{- if not (dig "enabled" true $values.gateway) -}}
  {{- range $key, $default := pick (last .).gateway "service" "ingress" "route" -}}
    {{- if ne (get $values.gateway $key | toJson) (toJson $default) -}}
      {{- include "skald.ignore" (list $root (print "gateway." $key) "gateway.enabled is false") -}}
      {{- $_ := set $values.gateway $key (deepCopy $default) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* Drops the HTTP probes that basic auth would reject. */}}
{{- define "skald.translateGatewayProbes" -}}
{{- $gateway := .Values.gateway -}}
{{- range $kind, $probe := pick $gateway "startupProbe" "readinessProbe" "livenessProbe" -}}
  {{- if and $gateway.basicAuth.enabled $probe.httpGet -}}
    {{- $path := $probe.httpGet.path | default "/" -}}
    {{- $hasOwnLocation := toJson $gateway.nginxConfig | regexMatch (printf "location[ =]+%s *[{]" (regexQuoteMeta $path)) -}}
    {{- $hasCredentials := toJson $probe.httpGet.httpHeaders | lower | contains "authorization" -}}
    {{- if not (or (eq $path "/ready") $hasOwnLocation $hasCredentials) -}}
      {{- include "skald.drop" (list $ (printf "gateway.%s.httpGet" $kind) "with basicAuth, only /ready is open, so the default check applies") -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* Reports the volumes and claim settings that would hold no data. Arguments: root context, default values. */}}
{{- define "skald.reportVolumes" -}}
{{- $root := first . -}}
{{- $key := include "skald.statefulKey" $root -}}
{{- range $workload := list $key "objectStore" -}}
  {{- $persistence := (get $root.Values $workload).persistence -}}
  {{- $unused := pick $persistence "dataVolumeParameters" -}}
  {{- $reason := "persistence is enabled" -}}
  {{- if $persistence.existingClaim -}}
    {{- $unused = omit $persistence "enabled" "existingClaim" -}}
    {{- $reason = "existingClaim applies" -}}
  {{- else if not $persistence.enabled -}}
    {{- $unused = omit $persistence "enabled" "dataVolumeParameters" -}}
    {{- $reason = "persistence is disabled" -}}
  {{- end -}}
  {{- range $field, $value := $unused -}}
    {{- if and $value (ne (toJson $value) (dig $workload "persistence" $field "" (last $) | toJson)) -}}
      {{- include "skald.ignore" (list $root (printf "%s.persistence.%s" $workload $field) $reason) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}

{{- $server := include "skald.serverValues" (list $root $key) | fromYaml -}}
{{- $isEphemeral := include "skald.dataVolume" $server.persistence | contains "emptyDir:" -}}
{{- $durable := list -}}
{{- range $server.extraVolumes -}}
  {{- if omit . "name" "emptyDir" "ephemeral" "configMap" "secret" "projected" "downwardAPI" "image" }}{{ $durable = append $durable .name }}{{ end -}}
{{- end -}}
{{- range $server.extraVolumeMounts -}}
  {{- $path := printf "%s.extraVolumeMounts at %s" $key .mountPath -}}
  {{- if and $isEphemeral (has .name $durable) (not .readOnly) (not (hasPrefix "/loki/" .mountPath)) -}}
    {{- $advice := printf "the data would go to an emptyDir at /loki. Set %s.persistence.existingClaim or dataVolumeParameters. If this volume is not for the data, mount it readOnly" $key -}}
    {{- include "skald.refuse" (list $root $path $advice) -}}
  {{- else if eq (clean .mountPath) "/var/loki" -}}
    {{- include "skald.ignore" (list $root $path "all data is on the volume at /loki. See persistence.existingClaim") -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{- define "skald.translateRuler" -}}
{{- $isEnabled := dig "enabled" true .Values.ruler -}}
{{- if not $isEnabled }}{{ $_ := set .Values.ruler "replicas" 0 }}{{ end -}}
{{- if ne .Values.deploymentMode "Distributed" -}}
  {{- if not $isEnabled }}{{ include "skald.ignore" (list . "ruler.enabled" "this mode always runs the ruler") }}{{ end -}}
{{- else if not (or .Values.ruler.replicas (.Values.ruler.autoscaling).enabled) -}}
  {{- range list "ruler.directories" "loki.rulerConfig" }}{{ include "skald.drop" (list $ . "no ruler runs. See ruler.enabled and ruler.replicas") }}{{ end -}}
{{- end -}}

{{- $directory := (((.Values.loki.rulerConfig).storage).local).directory -}}
{{- if .Values.ruler.directories -}}
  {{- include "skald.drop" (list . "loki.rulerConfig.storage" "the rules come from ruler.directories") -}}
{{- else if $directory -}}
  {{- $key := (include "skald.componentWithRole" (list . "ruler") | fromYaml).key -}}
  {{- $isMounted := false -}}
  {{- range (include "skald.serverValues" (list . $key) | fromYaml).extraVolumeMounts -}}
    {{- if or (hasPrefix $directory .mountPath) (hasPrefix .mountPath $directory) }}{{ $isMounted = true }}{{ end -}}
  {{- end -}}
  {{- if not $isMounted -}}
    {{- $reason := "no volume is mounted there. Rules come from the API and PrometheusRule objects, not from labeled ConfigMaps" -}}
    {{- include "skald.drop" (list . "loki.rulerConfig.storage" $reason) -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* Reports the values of workloads and features that are not deployed. Arguments: root context, default values. */}}
{{- define "skald.reportUnused" -}}
{{- $root := first . -}}
{{- $values := $root.Values -}}
{{- $defaults := last . -}}
{{- $active := include "skald.activeKeys" $root | fromYamlArray -}}
{{- range $key := include "skald.workloadKeys" $root | fromYamlArray -}}
  {{- $section := get $values $key -}}
  {{- $default := get $defaults $key -}}
  {{- if has $key $active -}}
    {{- if and ($section.autoscaling).enabled (ne (int $section.replicas) (int ($default.replicas | default 2))) -}}
      {{- include "skald.ignore" (list $root (print $key ".replicas") (printf "%s.autoscaling.minReplicas applies" $key)) -}}
    {{- end -}}
  {{- else -}}
    {{- /* Zero replicas disable a workload on purpose, but its volume may hold logs. */ -}}
    {{- if not (dig "replicas" 1 $section) }}{{ $section = pick $section "persistence" }}{{ end -}}
    {{- $reason := printf "%s does not run in deploymentMode %s" $key $values.deploymentMode -}}
    {{- if eq $key "gateway" -}}
      {{- $reason = "without gateway.enabled, the gateway's Service leads directly to Skald" -}}
      {{- $section = omit $section "service" "ingress" "route" -}}
    {{- end -}}
    {{- range $field, $value := omit $section "enabled" "directories" -}}
      {{- if and $value (ne (toJson $value) (get $default $field | toJson)) -}}
        {{- include "skald.ignore" (list $root (printf "%s.%s" $key $field) $reason) -}}
      {{- end -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- if and (include "skald.isDistributed" $root) (not (dig "enabled" true $values.gateway)) -}}
  {{- include "skald.ignore" (list $root "gateway.enabled" "this mode always runs the gateway, which routes each path to its component") -}}
{{- end -}}
{{- if and $values.fullnameOverride $values.nameOverride }}{{ include "skald.ignore" (list $root "nameOverride" "fullnameOverride applies") }}{{ end -}}
{{- if not $values.serviceAccount.create -}}
  {{- range list "annotations" "labels" }}{{ include "skald.drop" (list $root (print "serviceAccount." .) "serviceAccount.create is false") }}{{ end -}}
{{- end -}}

{{- $features := list "ingress" "gateway.ingress" "objectStore" "promtail" "monitoring.serviceMonitor" "monitoring.dashboards"
  "monitoring.datasource" "monitoring.rules" "monitoring.alerts" "monitoring.stack" -}}
{{- range $active }}{{ $features = append $features (print . ".autoscaling") }}{{ end -}}
{{- range $path := $features -}}
  {{- $section := $values -}}
  {{- $default := $defaults -}}
  {{- range splitList "." $path }}{{ $section = get $section . | default dict }}{{ $default = get $default . | default dict }}{{ end -}}
  {{- if and (not $section.enabled) (ne (omit $section "enabled" | toJson) (omit $default "enabled" | toJson)) -}}
    {{- include "skald.ignore" (list $root $path (print $path ".enabled is false")) -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* Renders the values that have no effect, one on each line. */}}
{{- define "skald.ignoredValues" -}}
{{- range $path, $reason := .Values._report.ignored }}
{{ $path }}: {{ $reason }}
{{- end }}
{{- end -}}
