{{/* Operations on the tree of values. They change it in place and render nothing. */}}

{{/* Records that a value has no effect, for NOTES.txt. Arguments: root context, path, reason. */}}
{{- define "skald.ignore" -}}
{{- $_ := set (first .).Values._report.ignored (index . 1) (last .) -}}
{{- end -}}

{{/* Records an error, for validate.yaml. Arguments: root context, path, what to write instead. */}}
{{- define "skald.refuse" -}}
{{- $_ := set (first .).Values._report.refused (index . 1) (last .) -}}
{{- end -}}

{{/* Moves a value, if it is set, to `value` in the result. Arguments: map, dotted path, result map. */}}
{{- define "skald.take" -}}
{{- $section := first . -}}
{{- $keys := index . 1 | splitList "." -}}
{{- range initial $keys -}}
  {{- $section = kindIs "map" (get $section .) | ternary (get $section .) dict -}}
{{- end -}}
{{- if hasKey $section (last $keys) -}}
  {{- $_ := set (last .) "value" (get $section (last $keys)) -}}
  {{- $_ := unset $section (last $keys) -}}
{{- end -}}
{{- end -}}

{{/* Merges a value into a map. Arguments: map, dotted path, value. */}}
{{- define "skald.put" -}}
{{- $tree := last . -}}
{{- range index . 1 | splitList "." | reverse }}{{ $tree = dict . $tree }}{{ end -}}
{{- $_ := mustMergeOverwrite (first .) $tree -}}
{{- end -}}

{{/* Arguments: map, map from old to new dotted paths. */}}
{{- define "skald.rename" -}}
{{- range $from, $to := last . -}}
  {{- $taken := dict -}}
  {{- include "skald.take" (list (first $) $from $taken) -}}
  {{- if or $taken.value (has (toJson $taken.value) (list "false" "0")) }}{{ include "skald.put" (list (first $) $to $taken.value) }}{{ end -}}
{{- end -}}
{{- end -}}

{{/* Removes a value and records that it has no effect. Arguments: root context, dotted path, reason. */}}
{{- define "skald.drop" -}}
{{- $taken := dict -}}
{{- include "skald.take" (list (first .).Values (index . 1) $taken) -}}
{{- if $taken.value }}{{ include "skald.ignore" . }}{{ end -}}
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
Removes and reports the keys that the schema does not list. Helm could reject them, but could not say what to write instead.
Arguments: map with root, definitions and rules; section; its schema; its path with a trailing dot.
*/}}
{{- define "skald.checkKeys" -}}
{{- $context := first . -}}
{{- $section := index . 1 -}}
{{- $known := dict -}}
{{- include "skald.collectProperties" (list $context.definitions (index . 2) $known) -}}
{{- range $key, $value := empty $known | ternary dict (omit $section "_report") -}}
  {{- $path := print (last $) $key -}}
  {{- /* A parent chart shares `global` with its other subcharts, and may set `enabled` as a condition. */ -}}
  {{- $isFromParent := and (contains "/charts/" $context.root.Template.BasePath) (regexMatch "^(global\\.|enabled$)" $path) -}}
  {{- if hasKey $known $key -}}
    {{- if kindIs "map" $value }}{{ include "skald.checkKeys" (list $context $value (get $known $key) (print $path ".")) }}{{ end -}}
  {{- else if not $isFromParent -}}
    {{- $_ := unset $section $key -}}
    {{- include "skald.reportKey" (list $context $path $value (keys $known | sortAlpha)) -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* Arguments: map with root and rules, path, value, the valid keys of its section. */}}
{{- define "skald.reportKey" -}}
{{- $root := (first .).root -}}
{{- $path := index . 1 -}}
{{- $value := index . 2 -}}
{{- $rule := dict -}}
{{- range (first .).rules -}}
  {{- if and (not $rule) (regexMatch (printf "^(%s)$" .keys) $path) }}{{ $rule = . }}{{ end -}}
{{- end -}}
{{- $isOn := $value -}}
{{- if kindIs "map" $value }}{{ $isOn = and (values $value | compact) (dig "enabled" true $value) (dig "replicas" 1 $value) }}{{ end -}}

{{- if and $rule.ignore (or $isOn (kindIs "bool" $value)) -}}
  {{- include "skald.ignore" (list $root $path $rule.ignore) -}}
{{- else if and $rule.refuse $isOn -}}
  {{- include "skald.refuse" (list $root $path $rule.refuse) -}}
{{- else if and (not $rule) (not (has (toJson $value) (list "{}" "[]" "\"\""))) -}}
  {{- include "skald.refuse" (list $root $path (print "remove it, or use one of " (last . | join ", "))) -}}
{{- end -}}
{{- end -}}
