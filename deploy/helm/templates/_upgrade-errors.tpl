{{/*
Compares the release in the cluster with the one that is rendered, so `helm template` skips these checks.
Each template named *Errors renders one error per line.
*/}}

{{- define "skald.upgradeErrors" -}}
{{- $name := include "skald.name" . -}}
{{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items -}}
  {{- $member := dig "labels" "skald/member" "" .metadata -}}
  {{- if and $member (ne $member $name) (eq (dig "labels" "app.kubernetes.io/instance" "" .metadata) $.Release.Name) }}
this upgrade renames {{ $member }} to {{ $name }}, which would orphan its volumes. Set fullnameOverride to {{ $member }}, or install another release
  {{- end -}}
{{- end -}}

{{- /* Do not advise deleting a StatefulSet for a change that may be a mistake. */ -}}
{{- include "skald.dataErrors" . | default (include "skald.statefulSetErrors" .) -}}
{{- end -}}

{{/* The values keys of the StatefulSets, as a YAML map by name. */}}
{{- define "skald.statefulSets" -}}
{{ include "skald.name" . }}: {{ include "skald.statefulKey" . }}
{{- if .Values.objectStore.enabled }}
{{ include "skald.name" . }}-object-store: objectStore
{{- end -}}
{{- end -}}

{{/* The data volume of the first pod of each StatefulSet, as JSON. Later releases compare these strings. */}}
{{- define "skald.volumeRecord" -}}
{{- $volumes := dict -}}
{{- range $set, $key := include "skald.statefulSets" . | fromYaml -}}
  {{- $id := printf "data-%s-0" $set -}}
  {{- range include "skald.dataVolume" (get $.Values $key).persistence | fromYamlArray -}}
    {{- $id = (.persistentVolumeClaim).claimName | default (hasKey . "emptyDir" | ternary "emptyDir" (omit . "name" | toJson)) -}}
  {{- end -}}
  {{- $_ := set $volumes $set $id -}}
{{- end -}}
{{- toJson $volumes -}}
{{- end -}}

{{/* What locates and retains the data, as a YAML map. Argument: Skald's ConfigMap, which outlives a deleted StatefulSet. */}}
{{- define "skald.dataSettings" -}}
{{- $config := get .data "loki.yaml" | fromYaml -}}
{{- $settings := dict "storage" (include "skald.storageLocation" $config) -}}
{{- range $set, $id := dig "annotations" "skald/volumes" "{}" .metadata | fromJson }}{{ $_ := set $settings (print "volume of " $set) $id }}{{ end -}}

{{- $rules := $config.ruler_storage | default ($config.ruler).storage | default dict -}}
{{- $location := list (include "skald.bucketLocation" (list $rules)) ($rules.local).directory $rules.storage_prefix $rules.prefix -}}
{{- $_ := compact $location | join "/" | default "that of the logs" | set $settings "rule storage" -}}

{{- $isMultiTenant := or $config.auth_enabled ($config.auth).file (($config.auth).oidc).issuer -}}
{{- $_ := empty $isMultiTenant | ternary (print "only " $config.no_auth_tenant) "all" | set $settings "readable tenants" -}}

{{- $_ := set $settings "retention" "unlimited" -}}
{{- if ($config.compactor).retention_enabled -}}
  {{- $limits := dict "retention" $config.limits_config -}}
  {{- range $tenant, $own := (get .data "overrides.yaml" | fromYaml).overrides }}{{ $_ := set $limits (print "retention of " $tenant) $own }}{{ end -}}
  {{- range $setting, $section := $limits -}}
    {{- range pick ($section | default dict) "retention_period" -}}
      {{- $_ := regexReplaceAll "^(0[a-z]*)+$" (toString .) "unlimited" | set $settings $setting -}}
    {{- end -}}
  {{- end -}}
  {{- /* The override of the only tenant is the general setting. */ -}}
  {{- with and (not $isMultiTenant) (get $settings (print "retention of " $config.no_auth_tenant)) }}{{ $_ := set $settings "retention" . }}{{ end -}}
{{- end -}}
{{- toYaml $settings -}}
{{- end -}}

{{/* Renders a duration such as 1w2d in seconds, or nothing if the argument is not a duration. */}}
{{- define "skald.seconds" -}}
{{- if regexMatch `^([\d.]+[smhdwy])+$` . -}}
  {{- $units := dict "s" 1 "m" 60 "h" 3600 "d" 86400 "w" 604800 "y" 31536000 -}}
  {{- $seconds := 0 -}}
  {{- range regexFindAll `[\d.]+.` . -1 }}{{ $seconds = mulf (regexFind `[\d.]+` .) (get $units (trunc -1 .)) | addf $seconds }}{{ end -}}
  {{- int64 $seconds -}}
{{- end -}}
{{- end -}}

{{/* Renders what a change does to the data and what to do about it, or nothing if it is safe. Argument: map with setting, old, new. */}}
{{- define "skald.dataRisk" -}}
{{- if hasPrefix "retention" .setting -}}
  {{- $old := include "skald.seconds" .old | int64 -}}
  {{- if not (or (eq .new "unlimited") (and $old (ge (include "skald.seconds" .new | int64) $old))) -}}
    delete older logs. To keep them, set retention_period to {{ replace "unlimited" "0s" .old }} in loki.{{ eq .setting "retention" | ternary "limits_config, or in loki.structuredConfig if that overrides it" "runtimeConfig" }}
  {{- end -}}
{{- else if eq .setting "readable tenants" -}}
  {{- if ne .new "all" }}hide the logs of other tenants. To keep them readable, set loki.auth_enabled to true{{ end -}}
{{- else if eq .setting "storage" -}}
  {{- /* Skald copies its volume to its first bucket. */ -}}
  {{- if or (ne (splitList "/" .old | first) "filesystem") (eq (splitList "/" .new | first) "filesystem") -}}
    hide the stored logs. Keep the bucket and its prefix, or follow "Another bucket" in docs/kubernetes.md
  {{- end -}}
{{- else if eq .setting "rule storage" -}}
  hide the stored rules. Keep the rule storage, or load the rules again after the upgrade
{{- else if and .old .new -}}
  leave its data behind. Keep its persistence values, also while you add a bucket, or follow "Another volume" in docs/kubernetes.md
{{- end -}}
{{- end -}}

{{/* Changes that hide or delete data, unless confirmUpgrade has the code of exactly these changes. */}}
{{- define "skald.dataErrors" -}}
{{- $live := lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-config" (include "skald.name" .)) -}}
{{- if dig "data" "loki.yaml" "" $live -}}
  {{- $rendered := include (print .Template.BasePath "/config.yaml") . | splitList "\n---" | first | fromYaml -}}
  {{- $old := include "skald.dataSettings" $live | fromYaml -}}
  {{- $new := include "skald.dataSettings" $rendered | fromYaml -}}

  {{- $errors := list -}}
  {{- range $setting := keys $old $new | uniq | sortAlpha -}}
    {{- /* A tenant without an override has the general setting. */ -}}
    {{- $general := splitList " of " $setting | first -}}
    {{- $from := get $old $setting | default (get $old $general) -}}
    {{- $to := get $new $setting | default (get $new $general) -}}
    {{- with and (ne $from $to) (include "skald.dataRisk" (dict "setting" $setting "old" $from "new" $to)) -}}
      {{- $errors = printf "this upgrade changes the %s from %s to %s, which would %s" $setting $from $to . | append $errors -}}
    {{- end -}}
  {{- end -}}

  {{- $code := toJson $errors | sha256sum | trunc 8 | print "change-" -}}
  {{- if and $errors (ne .Values.confirmUpgrade $code) }}
{{ join "\n" $errors }}
if you intend all of this, add --set confirmUpgrade={{ $code }}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* Changes that a rolling update cannot apply. */}}
{{- define "skald.statefulSetErrors" -}}
{{- $namespace := .Release.Namespace -}}
{{- $storage := include "skald.config" . | fromYaml | include "skald.storageLocation" -}}
{{- range $set, $key := include "skald.statefulSets" . | fromYaml -}}
  {{- $live := lookup "apps/v1" "StatefulSet" $namespace $set -}}
  {{- $delete := printf "run `kubectl delete statefulset -n %s %s` (claims are retained) and retry the upgrade" $namespace $set -}}
  {{- $oldStorage := dig "metadata" "annotations" "skald/storage" $storage $live -}}
  {{- if and (ne $oldStorage $storage) (hasPrefix "filesystem" $oldStorage) (include "skald.hasBucket" $) }}
this upgrade moves the logs from the volume of {{ $set }}-0 to a bucket, and Skald is unavailable while it copies them. To proceed, {{ $delete }}
  {{- else if ne $oldStorage $storage }}
the storage cannot change while Skald runs. Stop it as in "Another bucket" in docs/kubernetes.md
  {{- end -}}

  {{- $persistence := (get $.Values $key).persistence -}}
  {{- $oldClaims := ($live.spec).volumeClaimTemplates -}}
  {{- $newClaims := and (not (include "skald.dataVolume" $persistence)) (include "skald.volumeClaim" $persistence | fromYaml).volumeClaimTemplates -}}
  {{- if and $live (ne (empty $oldClaims) (empty $newClaims)) }}
{{ $key }}.persistence adds or removes the claim template of {{ $set }}, which is immutable. To proceed, {{ $delete }}
  {{- else if $newClaims -}}
    {{- $new := include "skald.claimFields" (first $newClaims) | fromYaml -}}
    {{- $claim := $oldClaims | default list | first -}}
    {{- if not $live -}}
      {{- /* A new StatefulSet adopts the claims of an earlier one. The cluster fills in their other fields. */ -}}
      {{- $claim = lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-0" $set) -}}
      {{- $new = pick $new "size" -}}
    {{- end -}}
    {{- range $field, $old := and $claim (include "skald.claimFields" $claim | fromYaml) -}}
      {{- $isSame := eq (toJson $old) (get $new $field | toJson) -}}
      {{- if eq $field "size" }}{{ $isSame = eq (include "skald.quantity" $old) (include "skald.quantity" $new.size) }}{{ end -}}
      {{- if and (hasKey $new $field) (not $isSame) }}
{{ $key }}.persistence.{{ $field }} is {{ empty $old | ternary "unset" (toJson $old) }} for the volumes of {{ $set }}. Keep it so, or follow "Resizing volumes" in docs/kubernetes.md
      {{- end -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* The `persistence` values of a claim as YAML, without the fields that the API server adds or drops. Argument: claim. */}}
{{- define "skald.claimFields" -}}
size: {{ quote .spec.resources.requests.storage }}
storageClass: {{ hasKey .spec "storageClassName" | ternary (.spec.storageClassName | default "-") "" | quote }}
accessModes: {{ toJson .spec.accessModes }}
volumeAttributesClassName: {{ toJson .spec.volumeAttributesClassName }}
labels: {{ toJson .metadata.labels }}
annotations: {{ toJson .metadata.annotations }}
selector.matchLabels: {{ (.spec.selector).matchLabels | default dict | toJson }}
selector.matchExpressions:
  {{- range (.spec.selector).matchExpressions }}
  - {{ empty .values | ternary (omit . "values") . | toJson }}
  {{- end }}
{{- end -}}
