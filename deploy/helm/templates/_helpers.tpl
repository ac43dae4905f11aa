{{/* Names, labels and derived values. Predicates render "true" or an empty string. */}}

{{- define "skald.name" -}}
{{- .Values.fullnameOverride | default .Values.nameOverride | default .Release.Name | trunc 45 | trimSuffix "-" -}}
{{- end -}}

{{- define "skald.collectorName" -}}
{{- $name := include "skald.name" . -}}
{{- eq $name "loki" | ternary "promtail" (printf "%s-promtail" $name) -}}
{{- end -}}

{{- define "skald.serviceAccountName" -}}
{{- .Values.serviceAccount.name | default (.Values.serviceAccount.create | ternary (include "skald.name" .) "default") -}}
{{- end -}}

{{/* Arguments: root context, image values. */}}
{{- define "skald.image" -}}
{{- $root := first . -}}
{{- with last . -}}
image: {{ printf "%s:%s" (list .registry .repository | compact | join "/") (.tag | default $root.Chart.AppVersion | toString) }}
imagePullPolicy: {{ .pullPolicy }}
{{- end -}}
{{- end -}}

{{- define "skald.scheme" -}}
{{- empty .Values.tls.existingSecret | ternary "http" "https" -}}
{{- end -}}

{{- define "skald.host" -}}
{{ include "skald.name" . }}.{{ .Release.Namespace }}.svc
{{- end -}}

{{- define "skald.url" -}}
{{ include "skald.scheme" . }}://{{ include "skald.host" . }}:3100
{{- end -}}

{{- define "skald.labels" -}}
app.kubernetes.io/name: skald
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{/* Arguments: root context, object name, optional maps of extra labels. */}}
{{- define "skald.metadata" -}}
{{- $root := first . -}}
metadata:
  name: {{ index . 1 }}
  namespace: {{ $root.Release.Namespace }}
  labels:
    {{- $labels := include "skald.labels" $root | fromYaml }}
    {{- range slice . 2 }}{{ $labels = merge $labels . }}{{ end }}
    {{- toYaml $labels | nindent 4 }}
{{- end -}}

{{- define "skald.isDistributed" -}}
{{- if ne .Values.deploymentMode "SingleBinary" }}true{{ end -}}
{{- end -}}

{{- define "skald.hasGateway" -}}
{{- if or (include "skald.isDistributed" .) .Values.gateway.enabled .Values.gateway.basicAuth.enabled }}true{{ end -}}
{{- end -}}

{{/* With a bucket, even a single pod runs in cluster mode, so that pods added later can query its unflushed entries. */}}
{{- define "skald.hasBucket" -}}
{{- if or .Values.objectStore.enabled (ne .Values.loki.storage.type "filesystem") }}true{{ end -}}
{{- end -}}

{{- define "skald.hasAuthFile" -}}
{{- if or (include "skald.authFile" .) .Values.auth.existingSecret }}true{{ end -}}
{{- end -}}

{{/* The content of the auth file, if the values define any accounts. */}}
{{- define "skald.authFile" -}}
{{- with .Values.auth }}{{ if or .users .tokens .groups }}{{ pick . "users" "tokens" "groups" | toYaml }}{{ end }}{{ end -}}
{{- end -}}

{{/* The Secrets for the OpenID Connect provider, as a YAML map from the directory in /etc/skald to the Secret's name. */}}
{{- define "skald.oidcSecrets" -}}
{{- with .Values.auth.oidc.existingSecret }}
oidc: {{ quote . }}
{{- end }}
{{- with .Values.auth.oidc.existingCaSecret }}
oidc-ca: {{ quote . }}
{{- end }}
{{- end -}}

{{/* The values key of the component that runs the ingesters. */}}
{{- define "skald.statefulKey" -}}
{{- empty (include "skald.isDistributed" .) | ternary "singleBinary" "ingester" -}}
{{- end -}}

{{/* The storage location of the tables in the merged configuration. An upgrade that changes it must migrate them. */}}
{{- define "skald.storageLocation" -}}
{{- $config := include "skald.config" . | fromYaml -}}
{{- $parts := empty (include "skald.hasBucket" .) | ternary (list "filesystem") (list) -}}
{{- range $section := list $config.common.storage ($config.storage_config | default dict) -}}
{{- range list "s3" "aws" "gcs" "azure" -}}
{{- $store := get $section . | default dict -}}
{{- range list "endpoint" "account_name" "bucketnames" "bucket_name" "container_name" }}{{ $parts = get $store . | append $parts }}{{ end -}}
{{- end -}}
{{- end -}}
{{- dig "prefix" (empty $config.schema_config | ternary "" "skald") $config.common.storage | append $parts | compact | uniq | join "/" -}}
{{- end -}}

{{/* Credentials for the collector and Grafana, as YAML with the keys of clientAuth. */}}
{{- define "skald.clientAuth" -}}
{{- if .Values.clientAuth.username -}}
{{- toYaml .Values.clientAuth -}}
{{- else if .Values.gateway.basicAuth.username -}}
{{- pick .Values.gateway.basicAuth "username" "password" | toYaml -}}
{{- end -}}
{{- end -}}

{{/*
The server workloads, as a YAML list. The StatefulSet has the same name in both modes, so changing the mode is a rolling
update in which each ingester keeps its volume and its ring tokens.
*/}}
{{- define "skald.components" -}}
{{- $name := include "skald.name" . -}}
{{- if include "skald.isDistributed" . }}
- {key: ingester, target: ingester, name: {{ $name }}, stateful: true}
- {key: distributor, target: distributor, name: {{ $name }}-distributor, service: true}
- {key: querier, target: querier, name: {{ $name }}-querier}
- {key: queryFrontend, target: query-frontend, name: {{ $name }}-query-frontend, service: true}
- {key: compactor, target: compactor, name: {{ $name }}-compactor, service: true}
- {key: ruler, target: ruler, name: {{ $name }}-ruler, service: true}
{{- else }}
- {key: singleBinary, target: all, name: {{ $name }}, stateful: true, service: {{ include "skald.hasGateway" . | empty | not }}}
{{- end }}
{{- end -}}

{{/* Renders the name of the Service through which the gateway reaches a target. Arguments: root context, target. */}}
{{- define "skald.upstream" -}}
{{- $root := first . -}}
{{ include "skald.name" $root }}-{{ empty (include "skald.isDistributed" $root) | ternary "all" (last .) }}
{{- end -}}
