{{/* Skald's configuration. In increasing precedence: the layout's settings, the sections under `loki`, structuredConfig. */}}
{{- define "skald.config" -}}
{{- $loki := deepCopy .Values.loki -}}
{{- $config := include "skald.layoutConfig" . | fromYaml -}}
{{- range $key, $section := dict "commonConfig" "common" "rulerConfig" "ruler" "audit" "audit" "lbac" "lbac" -}}
{{- with get $loki $key }}{{ $config = mustMergeOverwrite $config (dict $section .) }}{{ end -}}
{{- end -}}
{{- $sections := pick $loki "limits_config" "compactor" "server" "distributor" "ingester" "pattern_ingester" "querier" "frontend"
  "ingester_client" "query_range" "storage_config" "tracing" "analytics" -}}
{{- $text := mustMergeOverwrite $config $sections ($loki.structuredConfig | default dict) | toYaml -}}
{{- /* Only references to the release are expanded, because settings can hold templates of their own. */ -}}
{{- range regexFindAll `\{\{-?\s*\$?\.(Release|Values)\.[^}]*\}\}` $text -1 }}{{ $text = replace . (tpl . $) $text }}{{ end -}}
{{- $text -}}
{{- end -}}

{{- define "skald.layoutConfig" -}}
{{- $name := include "skald.name" . -}}
{{- $bucket := include "skald.hasBucket" . -}}
{{- $tls := .Values.tls.existingSecret -}}
auth_enabled: {{ .Values.loki.auth_enabled }}
no_auth_tenant: {{ quote .Values.tenant }}
{{- /* Without accounts, any pod could otherwise delete logs or stop an ingester. */}}
{{- $auth := dict "admin_open" false }}
{{- if include "skald.hasAuthFile" . }}{{ $_ := set $auth "file" "/etc/skald/auth/users.yaml" }}{{ end }}
{{- if .Values.auth.metricsSecret }}{{ $_ := set $auth "metrics_open" false }}{{ end }}
{{- if include "skald.generatesMetricsToken" . }}{{ $_ := set $auth "metrics_token_file" "/etc/skald/metrics/token" }}{{ end }}
{{- $oidc := omit .Values.auth.oidc "existingSecret" "existingCaSecret" }}
{{- if .Values.auth.oidc.existingSecret }}{{ $_ := set $oidc "client_secret_file" "/etc/skald/oidc/client_secret" }}{{ end }}
{{- if .Values.auth.oidc.existingCaSecret }}{{ $_ := set $oidc "ca_file" "/etc/skald/oidc-ca/ca.crt" }}{{ end }}
{{- if $oidc.issuer }}{{ $_ := set $auth "oidc" $oidc }}{{ end }}
auth: {{ toJson $auth }}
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
  kubernetes:
    enabled: {{ not .Values.rbac.namespaced }}
    {{- if not .Values.rbac.namespaced }}
    {{- include "skald.fields" (list 4 (dict "namespaces" (include "skald.ruleNamespaces" . | fromYaml)) "namespaces") }}
    {{- end }}
{{- /* Links in messages lead through the Ingress, unless the values name an address. */}}
{{- $ingress := .Values.ingress }}
{{- if and ($ingress).enabled $ingress.hosts (not (.Values.loki.rulerConfig).external_url) (not ((.Values.loki.structuredConfig).ruler).external_url) }}
{{- $host := first $ingress.hosts }}
{{- $host = tpl ((kindIs "string" $host | ternary (dict "host" $host) $host).host | default "") . }}
{{- if and $host (not (contains "*" $host)) }}
  ui_url: {{ empty $ingress.tls | ternary "http" "https" }}://{{ $host }}
{{- end }}
{{- end }}
{{- if .Values.ruler.directories }}
ruler_storage:
  local: {directory: /etc/skald/rules}
{{- else if and .Values.loki.storage.bucketNames.ruler (not (.Values.loki.rulerConfig).storage) (not ((.Values.loki.structuredConfig).ruler).storage) }}
ruler_storage:
  {{- include "skald.bucket" (list . .Values.loki.storage.bucketNames.ruler) | nindent 2 }}
{{- end }}
{{- end -}}

{{/*
The namespaces whose rule resources may run in each tenant, as YAML. The release's namespace may use any tenant, and a
team's namespaces only the team's. Without accounts and teams, Skald opens the default tenant to all namespaces.
*/}}
{{- define "skald.ruleNamespaces" -}}
{{- $namespaces := dict -}}
{{- $hasTeams := or .Values.tenants (include "skald.hasAccounts" .) -}}
{{- if or $hasTeams .Values.loki.auth_enabled }}{{ $_ := set $namespaces "*" (list .Release.Namespace) }}{{ end -}}
{{- if $hasTeams -}}
  {{- $bundled := .Values.monitoring.rules.namespace | default .Release.Namespace -}}
  {{- range $tenant := keys .Values.tenants | concat (list .Values.tenant) -}}
    {{- $_ := append (get $.Values.tenants $tenant | default list) $bundled | uniq | set $namespaces $tenant -}}
  {{- end -}}
{{- end -}}
{{- toYaml $namespaces -}}
{{- end -}}

{{/* The collector's configuration: files/promtail.yaml plus the clients and snippets from promtail.config. */}}
{{- define "skald.collectorConfig" -}}
{{- $values := .Values.promtail.config -}}
{{- $config := .Files.Get "files/promtail.yaml" | fromYaml -}}
{{- /* A Service picks a pod for each connection. One that stayed open would never return to its zone, or reach a new pod. */ -}}
{{- $url := printf "%s://%s-distributor.%s.svc:3100/loki/api/v1/push" (include "skald.scheme" .) (include "skald.name" .) .Release.Namespace -}}
{{- $client := dict "url" $url "tenant_id" .Values.tenant "headers" (dict "Connection" "Close") -}}
{{- with include "skald.clientAuth" . | fromYaml -}}
{{- $_ := set $client "basic_auth" (dict "username" .username "password_file" "/etc/skald/client/password") -}}
{{- end -}}
{{- if .Values.tls.existingSecret }}{{ $_ := set $client "tls_config" (dict "ca_file" "/etc/skald/tls/ca.crt" "server_name" (include "skald.host" .)) }}{{ end -}}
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
{{- if not (dig "podLogs" true .Values.promtail) }}{{ $_ := set $config "scrape_configs" (list $events) }}{{ end -}}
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

{{/* The rule file with the alerts on Skald's health. */}}
{{- define "skald.healthAlerts" -}}
{{- $file := .Files.Get "files/generated/health-alerts.yaml" | fromYaml -}}
{{- range $file.groups -}}
{{- range $rule := .rules -}}
{{- if $rule.alert -}}
{{- with $.Values.monitoring.runbookUrl }}{{ $_ := set $rule.annotations "runbook_url" (printf "%s#%s" . (lower $rule.alert)) }}{{ end -}}
{{- with $.Values.monitoring.alerts.additionalRuleLabels }}{{ $_ := mergeOverwrite $rule.labels . }}{{ end -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- toYaml $file -}}
{{- end -}}

{{/* The dashboards, as the data of a ConfigMap. Their links lead where those of messages do. Takes the root and a glob. */}}
{{- define "skald.dashboards" -}}
{{- $root := first . -}}
{{- $default := "http://127.0.0.1:3100" -}}
{{- $url := (include "skald.config" $root | fromYaml).ruler.ui_url | default $default | trimSuffix "/" -}}
{{- ($root.Files.Glob (print "files/generated/dashboards/" (last .))).AsConfig | replace $default $url -}}
{{- end -}}
