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
{{- /* A repository may start with its registry, which then replaces the default one. */ -}}
{{- $host := regexFind "^([^/]*[.:][^/]*|localhost)/" .repository -}}
{{- $name := list .registry .repository | compact | join "/" -}}
{{- if $root.Values.global.imageRegistry -}}
  {{- $mirror := print (trimSuffix "/" $root.Values.global.imageRegistry) "/" -}}
  {{- $name = trimPrefix $mirror .repository | trimPrefix $host | print $mirror -}}
{{- else if and $host (eq (toString .registry) "docker.io") -}}
  {{- $name = .repository -}}
{{- end -}}
{{- /* Helm reads a number in a values file as a float. */ -}}
{{- $tag := kindIs "float64" .tag | ternary (int64 .tag) .tag -}}
image: {{ $name }}{{ with .digest }}@{{ . }}{{ else }}:{{ $tag | default $root.Chart.AppVersion }}{{ end }}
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

{{/*
Arguments: root context, object name, and any number of maps with `labels`, `annotations`, `namespace` or `isClusterWide`.
Earlier maps take precedence.
*/}}
{{- define "skald.metadata" -}}
{{- $root := first . -}}
{{- $fields := dict "labels" (include "skald.labels" $root | fromYaml) -}}
{{- $common := dict "namespace" $root.Release.Namespace "labels" $root.Values.commonLabels "annotations" $root.Values.commonAnnotations -}}
{{- range append (slice . 2) $common }}{{ $fields = pick . "labels" "annotations" "namespace" "isClusterWide" | deepCopy | merge $fields }}{{ end -}}
{{- if $fields.isClusterWide }}{{ $_ := unset $fields "namespace" }}{{ end -}}
metadata:
  name: {{ index . 1 }}
  {{- include "skald.fields" (list 2 $fields "namespace" "labels" "annotations") }}
{{- end -}}

{{/* Renders the fields of a Service's spec that say how it is exposed. Argument: its values. */}}
{{- define "skald.serviceFields" -}}
{{- include "skald.fields" (list 2 . "type" "clusterIP" "loadBalancerIP" "loadBalancerClass" "loadBalancerSourceRanges"
  "externalTrafficPolicy" "internalTrafficPolicy" "trafficDistribution" "sessionAffinity" "ipFamilyPolicy" "ipFamilies") -}}
{{- end -}}

{{/* Whether the roles run in separate workloads. */}}
{{- define "skald.isDistributed" -}}
{{- if eq .Values.deploymentMode "Distributed" }}true{{ end -}}
{{- end -}}

{{/* Whether the Prometheus Operator's CRD is installed. `helm template` learns that from --api-versions. */}}
{{- define "skald.hasRuleCrd" -}}
{{- if .Capabilities.APIVersions.Has "monitoring.coreos.com/v1/PrometheusRule" }}true{{ end -}}
{{- end -}}

{{/* Whether a Job without credentials can store rules. */}}
{{- define "skald.hasOpenRulerApi" -}}
{{- $config := include "skald.config" . | fromYaml -}}
{{- $auth := or $config.auth_enabled (include "skald.hasAccounts" .) -}}
{{- if not (or $auth .Values.tls.existingSecret .Values.networkPolicy.clients .Values.ruler.directories) }}true{{ end -}}
{{- end -}}

{{/* How the alerts on logs are installed: `api`, `crd`, or not at all. */}}
{{- define "skald.ruleDelivery" -}}
{{- if not .Values.monitoring.rules.enabled -}}
{{- else if and (include "skald.hasRuleCrd" .) (not .Values.monitoring.rules.useApi) }}crd
{{- else if include "skald.hasOpenRulerApi" . }}api
{{- end -}}
{{- end -}}

{{/* The keys to generate in the Secret RELEASE-keys, separated by spaces. */}}
{{- define "skald.generatedKeys" -}}
{{- list
  (and (include "skald.hasBucket" .) (not .Values.gossip.existingSecret) "gossip")
  (and (include "skald.generatedBucketKey" .) "object-store")
  (and (include "skald.generatesMetricsToken" .) "metrics")
  (and (include "skald.generatesGrafanaPassword" .) "grafana") | compact | join " " -}}
{{- end -}}

{{/* The generated keys that other namespaces need in their own Secret RELEASE-keys, as a YAML map of lists by namespace. */}}
{{- define "skald.copiedKeys" -}}
{{- $monitoring := .Values.monitoring -}}
{{- $token := and (include "skald.generatesMetricsToken" .) "metrics" -}}
{{- $copies := dict -}}
{{- if and $monitoring.serviceMonitor.enabled $token -}}
  {{- $_ := set $copies ($monitoring.serviceMonitor.namespace | default .Release.Namespace) (list $token) -}}
{{- end -}}
{{- if $monitoring.stack.enabled -}}
  {{- with list $token (and (include "skald.generatesGrafanaPassword" .) "grafana") | compact }}{{ $_ := set $copies $monitoring.namespace . }}{{ end -}}
{{- end -}}
{{- omit $copies .Release.Namespace | toYaml -}}
{{- end -}}

{{/* Whether a scrape configuration of the chart needs a token that the values do not provide. */}}
{{- define "skald.generatesMetricsToken" -}}
{{- $isScraped := or .Values.monitoring.serviceMonitor.enabled .Values.monitoring.stack.enabled -}}
{{- $isOpen := eq (((.Values.loki.structuredConfig).auth).metrics_open | toString) "true" -}}
{{- if and $isScraped (include "skald.hasAccounts" .) (not $isOpen) (not .Values.auth.metricsSecret) }}true{{ end -}}
{{- end -}}

{{/* The `name` and `key` of the Secret with the token for /metrics, as YAML, if a token is needed. */}}
{{- define "skald.metricsToken" -}}
{{- if .Values.auth.metricsSecret -}}
{name: {{ .Values.auth.metricsSecret }}, key: token}
{{- else if include "skald.generatesMetricsToken" . -}}
{name: {{ include "skald.name" . }}-keys, key: metrics}
{{- end -}}
{{- end -}}

{{/* The bundled Grafana has an account of Skald, which its default password would give to everyone. */}}
{{- define "skald.generatesGrafanaPassword" -}}
{{- $stack := .Values.monitoring.stack -}}
{{- if and $stack.enabled (include "skald.hasAccounts" .) (not (toJson $stack.grafana.extraEnv | contains "GF_SECURITY_ADMIN_PASSWORD")) }}true{{ end -}}
{{- end -}}

{{/* Whether Skald authenticates its clients. */}}
{{- define "skald.hasAccounts" -}}
{{- $own := (.Values.loki.structuredConfig).auth -}}
{{- if or (include "skald.hasAuthFile" .) .Values.auth.oidc.issuer ($own).file (($own).oidc).issuer }}true{{ end -}}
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
{{- (include "skald.componentWithRole" (list . "ingester") | fromYaml).key -}}
{{- end -}}

{{/* Credentials for the collector and Grafana, as YAML with the keys of clientAuth. */}}
{{- define "skald.clientAuth" -}}
{{- if .Values.clientAuth.username }}{{ toYaml .Values.clientAuth }}{{ end -}}
{{- end -}}

{{/*
The server workloads, as a YAML list. The StatefulSet has the same name in all modes, so changing the mode is a rolling
update in which each ingester keeps its volume and its ring tokens.
*/}}
{{- define "skald.components" -}}
{{- $name := include "skald.name" . -}}
{{- if include "skald.isDistributed" . }}
- {key: ingester, target: ingester, roles: [ingester], name: {{ $name }}, stateful: true}
- {key: distributor, target: distributor, roles: [distributor], name: {{ $name }}-distributor}
- {key: querier, target: querier, roles: [querier], name: {{ $name }}-querier}
- {key: queryFrontend, target: query-frontend, roles: [query-frontend], name: {{ $name }}-query-frontend}
- {key: compactor, target: compactor, roles: [compactor], name: {{ $name }}-compactor}
- {key: ruler, target: ruler, roles: [ruler], name: {{ $name }}-ruler}
{{- else }}
- key: singleBinary
  target: all
  roles: [distributor, ingester, query-frontend, querier, compactor, ruler]
  name: {{ $name }}
  stateful: true
{{- end }}
{{- end -}}

{{/* Arguments: root context, role. */}}
{{- define "skald.componentWithRole" -}}
{{- range include "skald.components" (first .) | fromYamlArray }}{{ if has (last $) .roles }}{{ toYaml . }}{{ end }}{{ end -}}
{{- end -}}

{{/* The values keys of the workloads that depend on deploymentMode. */}}
{{- define "skald.workloadKeys" -}}
[singleBinary, ingester, distributor, querier, queryFrontend, compactor, ruler]
{{- end -}}

{{/* Those of skald.workloadKeys that are deployed. */}}
{{- define "skald.activeKeys" -}}
{{- range include "skald.components" . | fromYamlArray }}
- {{ .key }}
{{- end }}
{{- end -}}

{{/* The groups of alerts on logs, as YAML, by the name suffix of their PrometheusRule. */}}
{{- define "skald.logAlerts" -}}
{{- $alerts := .Files.Get "files/log-alerts.yaml" | fromYaml -}}
{{- set $alerts "run-alerts" (.Files.Get "files/generated/run-alerts.yaml" | fromYaml) | toYaml -}}
{{- end }}
