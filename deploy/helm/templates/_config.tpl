{{/* Skald's configuration. In increasing precedence: the layout's settings, the sections under `loki`, structuredConfig. */}}
{{- define "skald.config" -}}
{{- $loki := deepCopy .Values.loki -}}
{{- $config := include "skald.layoutConfig" . | fromYaml -}}
{{- range $key, $section := dict "commonConfig" "common" "rulerConfig" "ruler" "schemaConfig" "schema_config" "audit" "audit" "lbac" "lbac" -}}
{{- with get $loki $key }}{{ $config = mustMergeOverwrite $config (dict $section .) }}{{ end -}}
{{- end -}}
{{- $sections := pick $loki "limits_config" "compactor" "server" "distributor" "ingester" "pattern_ingester" "querier" "frontend"
  "query_range" "storage_config" "tracing" "analytics" -}}
{{- mustMergeOverwrite $config $sections $loki.structuredConfig | toYaml -}}
{{- end -}}

{{- define "skald.layoutConfig" -}}
{{- $name := include "skald.name" . -}}
{{- $bucket := include "skald.hasBucket" . -}}
{{- $tls := .Values.tls.existingSecret -}}
auth_enabled: {{ .Values.loki.auth_enabled }}
no_auth_tenant: {{ quote .Values.tenant }}
{{- $auth := dict }}
{{- if include "skald.hasAuthFile" . }}{{ $_ := set $auth "file" "/etc/skald/auth/users.yaml" }}{{ end }}
{{- if .Values.auth.metricsSecret }}{{ $_ := set $auth "metrics_open" false }}{{ end }}
{{- $oidc := omit .Values.auth.oidc "existingSecret" "existingCaSecret" }}
{{- if .Values.auth.oidc.existingSecret }}{{ $_ := set $oidc "client_secret_file" "/etc/skald/oidc/client_secret" }}{{ end }}
{{- if .Values.auth.oidc.existingCaSecret }}{{ $_ := set $oidc "ca_file" "/etc/skald/oidc-ca/ca.crt" }}{{ end }}
{{- if $oidc.issuer }}{{ $_ := set $auth "oidc" $oidc }}{{ end }}
{{- with $auth }}
auth: {{ toJson . }}
{{- end }}
server:
  http_listen_address: 0.0.0.0
  http_listen_port: 3100
  otlp_grpc_listen_port: 4317
  grpc_listen_address: 0.0.0.0
  grpc_listen_port: 9095
  {{- if $tls }}
  http_tls_config: {cert_file: /etc/skald/tls/tls.crt, key_file: /etc/skald/tls/tls.key}
  grpc_tls_config:
    cert_file: /etc/skald/tls/tls.crt
    key_file: /etc/skald/tls/tls.key
    client_auth_type: RequireAndVerifyClientCert
    client_ca_file: /etc/skald/tls/ca.crt
ingester_client:
  grpc_client_config:
    tls_enabled: true
    tls_cert_path: /etc/skald/tls/tls.crt
    tls_key_path: /etc/skald/tls/tls.key
    tls_ca_path: /etc/skald/tls/ca.crt
    tls_server_name: {{ include "skald.host" . }}
  {{- end }}
common:
  path_prefix: /loki
  replication_factor: {{ min 3 (get .Values (include "skald.statefulKey" .)).replicas }}
  {{- if $bucket }}
  bootstrap_member: {{ $name }}-0
  storage:
    {{- include "skald.bucket" (list . .Values.loki.storage.bucketNames.chunks) | nindent 4 }}
memberlist:
  cluster_label: {{ include "skald.host" . }}
  join_members: [{{ $name }}-headless]
  gossip_key_file: /etc/skald/gossip/key
  {{- else }}
  storage:
    filesystem: {chunks_directory: /loki/chunks}
  {{- end }}
ingester:
  wal: {flush_on_shutdown: true}
runtime_config: {file: /etc/loki/overrides.yaml}
ruler:
  kubernetes: {enabled: true}
{{- with .Values.loki.storage.bucketNames.ruler }}
ruler_storage:
  {{- include "skald.bucket" (list $ .) | nindent 2 }}
{{- end }}
{{- end -}}

{{/* Renders the keys of `common.storage`. Arguments: root context, bucket name. */}}
{{- define "skald.bucket" -}}
{{- $root := first . -}}
{{- $storage := $root.Values.loki.storage -}}
{{- if $root.Values.objectStore.enabled -}}
s3:
  endpoint: http://{{ include "skald.name" $root }}-object-store:8333
  bucketnames: skald
  region: us-east-1
  s3forcepathstyle: true
{{- else -}}
{{- $bucket := required "loki.storage.bucketNames.chunks is required" (last .) -}}
{{- if eq $storage.type "s3" -}}
{{- $s3 := dict "bucketnames" $bucket -}}
{{- range $key, $value := omit $storage.s3 "accessKeyId" "secretAccessKey" }}{{ $_ := set $s3 (lower $key) $value }}{{ end -}}
{{- dict "s3" $s3 | toYaml -}}
{{- else if eq $storage.type "gcs" -}}
gcs: {bucket_name: {{ quote $bucket }}}
{{- else -}}
azure:
  container_name: {{ quote $bucket }}
  account_name: {{ required "loki.storage.azure.accountName is required" $storage.azure.accountName | quote }}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* Object storage credentials, as a YAML map of environment variables. */}}
{{- define "skald.bucketCredentials" -}}
{{- $storage := .Values.loki.storage -}}
{{- $keys := .Values.objectStore.enabled | ternary .Values.objectStore $storage.s3 -}}
{{- with $keys.accessKeyId -}}
AWS_ACCESS_KEY_ID: {{ quote . }}
{{- with $keys.secretAccessKey }}
AWS_SECRET_ACCESS_KEY: {{ quote . }}
{{- end }}
{{- end -}}
{{- with $storage.azure.accountKey -}}
SKALD_COMMON__STORAGE__AZURE__ACCOUNT_KEY: {{ quote . }}
{{- if $storage.bucketNames.ruler }}
SKALD_RULER_STORAGE__AZURE__ACCOUNT_KEY: {{ quote . }}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* The generated secret key of the bundled object store, as a YAML list of environment variables. */}}
{{- define "skald.generatedBucketKey" -}}
{{- if and .Values.objectStore.enabled (not .Values.objectStore.secretAccessKey) -}}
- name: AWS_SECRET_ACCESS_KEY
  valueFrom:
    secretKeyRef:
      name: {{ include "skald.name" . }}-object-store
      key: token
{{- end -}}
{{- end -}}

{{/* The collector's configuration: files/promtail.yaml plus the clients and snippets from promtail.config. */}}
{{- define "skald.collectorConfig" -}}
{{- $values := .Values.promtail.config -}}
{{- $config := .Files.Get "files/promtail.yaml" | fromYaml -}}
{{- $client := dict "url" (printf "%s/loki/api/v1/push" (include "skald.url" .)) "tenant_id" .Values.tenant -}}
{{- with include "skald.clientAuth" . | fromYaml -}}
{{- $_ := set $client "basic_auth" (dict "username" .username "password_file" "/etc/skald/client/password") -}}
{{- end -}}
{{- if .Values.tls.existingSecret }}{{ $_ := set $client "tls_config" (dict "ca_file" "/etc/skald/tls/ca.crt") }}{{ end -}}
{{- $_ := set $config "clients" ($values.clients | default (list $client)) -}}
{{- $pods := first $config.scrape_configs -}}
{{- $_ := set $pods "pipeline_stages" (concat $pods.pipeline_stages $values.snippets.pipelineStages) -}}
{{- $_ := set $pods "relabel_configs" (concat $pods.relabel_configs $values.snippets.extraRelabelConfigs) -}}
{{- /* A pod's events belong to the tenant of its logs. */ -}}
{{- $tenantStages := list -}}
{{- range $tenant, $namespaces := .Values.tenants -}}
{{- $selector := printf "{namespace=~%q}" (join "|" $namespaces) -}}
{{- $stage := dict "match" (dict "selector" $selector "stages" (list (dict "tenant" (dict "value" $tenant)))) -}}
{{- $tenantStages = append $tenantStages $stage -}}
{{- end -}}
{{- $_ := set $pods "pipeline_stages" (concat $pods.pipeline_stages $tenantStages) -}}
{{- $events := last $config.scrape_configs -}}
{{- $eventStages := list -}}
{{- range $pods.pipeline_stages -}}
{{- if contains "\"tenant\":{" (toJson .) }}{{ $eventStages = append $eventStages . }}{{ end -}}
{{- end -}}
{{- with $eventStages }}{{ $_ := set $events "pipeline_stages" . }}{{ end -}}
{{- if contains "__tenant_id__" (toJson $pods.relabel_configs) }}{{ $_ := set $events "relabel_configs" $pods.relabel_configs }}{{ end -}}
{{- $extra := $values.snippets.extraScrapeConfigs -}}
{{- if kindIs "string" $extra }}{{ $extra = fromYamlArray $extra }}{{ end -}}
{{- range $extra }}{{ if not (kindIs "map" .) }}{{ fail (printf "invalid extraScrapeConfigs: expected a list of scrape configs, got %v" .) }}{{ end }}{{ end -}}
{{- $_ := set $config "scrape_configs" (concat $config.scrape_configs $extra) -}}
{{- toYaml $config -}}
{{- end -}}

{{/* The Grafana data source, as a YAML list item. Grafana expands `$NAME` in it from its environment. */}}
{{- define "skald.datasource" -}}
{{- $source := dict "name" "Loki" "uid" (include "skald.name" .) "type" "loki" "access" "proxy" "url" (include "skald.url" .) -}}
{{- $json := dict "maxLines" 1000 "httpHeaderName1" "X-Scope-OrgID" -}}
{{- $secure := dict "httpHeaderValue1" .Values.tenant -}}
{{- if .Values.monitoring.datasource.oauthPassThru -}}
{{- /* Without shared credentials, a Grafana user can read only what the user's own groups allow. */ -}}
{{- $_ := set $json "oauthPassThru" true -}}
{{- else if include "skald.clientAuth" . -}}
{{- $client := include "skald.clientAuth" . | fromYaml -}}
{{- $password := $client.password -}}
{{- with $client.existingSecret }}{{ $password = lookup "v1" "Secret" $.Release.Namespace . | dig "data" "password" "" | b64dec }}{{ end -}}
{{- $_ := merge $source (dict "basicAuth" true "basicAuthUser" $client.username) -}}
{{- $_ := set $secure "basicAuthPassword" (replace "$" "$$" $password | default "$SKALD_PASSWORD") -}}
{{- end -}}
{{- with .Values.tls.existingSecret -}}
{{- with lookup "v1" "Secret" $.Release.Namespace . | dig "data" "ca.crt" "" -}}
{{- $_ := set $json "tlsAuthWithCACert" true -}}
{{- $_ := set $secure "tlsCACert" (b64dec .) -}}
{{- end -}}
{{- end -}}
{{- merge $source (dict "jsonData" $json "secureJsonData" $secure) | list | toYaml -}}
{{- end -}}
