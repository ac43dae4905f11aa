{{- include "skald.prepare" . -}}
{{- /* Checks beyond values.schema.json: rejects conflicting values, and upgrades that would hide data. */ -}}
{{- $errors := list -}}
{{- $values := .Values -}}
{{- $defaults := .Files.Get "files/generated/values.yaml" | fromYaml -}}
{{- $name := include "skald.name" . -}}
{{- $distributed := include "skald.isDistributed" . -}}
{{- $statefulKey := include "skald.statefulKey" . -}}
{{- $stateful := get $values $statefulKey -}}

{{- /* Workloads. */ -}}
{{- if not (has $values.deploymentMode (list "Monolithic" "Distributed")) -}}
{{- $errors = printf "deploymentMode %q is not supported: use Monolithic or Distributed" $values.deploymentMode | append $errors -}}
{{- end -}}
{{- range include "skald.activeKeys" . | fromYamlArray -}}
{{- $section := get $values . -}}
{{- $autoscaled := dig "autoscaling" "enabled" false $section -}}
{{- if and (not $section.replicas) (not $autoscaled) (ne . "ruler") -}}
{{- $errors = printf "%s.replicas is 0, but deploymentMode %s requires this component" . $values.deploymentMode | append $errors -}}
{{- else if and $autoscaled (gt (int $section.autoscaling.minReplicas) (int $section.autoscaling.maxReplicas)) -}}
{{- $errors = printf "%s.autoscaling.minReplicas is greater than maxReplicas" . | append $errors -}}
{{- end -}}
{{- end -}}
{{- if $values.defaults.resources -}}
{{- $errors = append $errors "defaults.resources is not supported: set the resources of each workload, which has its own defaults" -}}
{{- end -}}
{{- if and $distributed $values.ruler.directories (not $values.ruler.replicas) -}}
{{- $errors = append $errors "ruler.directories has no effect, because ruler.replicas is 0" -}}
{{- end -}}
{{- if and $values.ruler.directories ($values.loki.rulerConfig).storage -}}
{{- $errors = append $errors "both ruler.directories and loki.rulerConfig.storage specify where the rules are: choose one" -}}
{{- end -}}
{{- if and (not $values.serviceAccount.create) (or $values.serviceAccount.annotations $values.serviceAccount.labels) -}}
{{- $errors = append $errors "serviceAccount.annotations and labels have no effect without serviceAccount.create: set them on your account" -}}
{{- end -}}
{{- if and $stateful.persistence.existingClaim (gt (int $stateful.replicas) 1) -}}
{{- $errors = printf "%s.persistence.existingClaim serves one pod: for more, create claims named data-%s-0, data-%s-1 and so on. If it holds logs, follow \"Another volume\" in docs/kubernetes.md" $statefulKey $name $name | append $errors -}}
{{- end -}}
{{- if and $values.rbac.namespaced $values.promtail.enabled -}}
{{- $errors = append $errors "the collector needs a ClusterRole: with rbac.namespaced, set promtail.enabled to false" -}}
{{- end -}}
{{- if and $values.rbac.create (not (or $values.rbac.namespaced $values.serviceAccount.create $values.serviceAccount.name)) -}}
{{- $ruler := include "skald.componentWithRole" (list . "ruler") | fromYaml -}}
{{- if not (include "skald.serverValues" (list . $ruler.key) | fromYaml).serviceAccountName -}}
{{- $errors = append $errors "the ruler's ClusterRole would go to every pod with the account `default`: set serviceAccount.name or serviceAccount.create, or set rbac.create to false" -}}
{{- end -}}
{{- end -}}
{{- range $key, $section := $values -}}
{{- if kindIs "map" $section -}}
{{- range $label, $_ := pick ($section.podLabels | default dict) "app" "app.kubernetes.io/name" "app.kubernetes.io/instance" "app.kubernetes.io/component" -}}
{{- $errors = printf "%s.podLabels: label %s is reserved by the chart" $key $label | append $errors -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- /* Protection that is configured but disabled. */ -}}
{{- if and $values.networkPolicy.clients (not $values.networkPolicy.enabled) -}}
{{- $errors = append $errors "networkPolicy.clients is set, but networkPolicy.enabled is false" -}}
{{- end -}}

{{- /* Storage. */ -}}
{{- $storage := $values.loki.storage -}}
{{- if and (not (include "skald.hasBucket" .)) (or $distributed (gt (int $stateful.replicas) 1)) -}}
{{- $errors = append $errors "multiple pods require object storage: set loki.storage.type and its bucket, or objectStore.enabled" -}}
{{- end -}}
{{- if and $values.objectStore.enabled (ne $storage.type "filesystem") -}}
{{- $errors = append $errors "both loki.storage and objectStore specify a bucket: set objectStore.enabled to false to use your own" -}}
{{- end -}}
{{- range $key, $section := omit $storage "type" $storage.type -}}
{{- if and (values $section | compact) (or (ne $key "bucketNames") (eq $storage.type "filesystem")) -}}
{{- $errors = printf "loki.storage.%s has no effect, because loki.storage.type is %s" $key $storage.type | append $errors -}}
{{- end -}}
{{- end -}}
{{- if and (contains "${" (toString $storage.s3.accessKeyId)) (not (contains "${" (toString $storage.s3.secretAccessKey))) -}}
{{- $errors = append $errors "a literal secretAccessKey beside a variable in accessKeyId would be stored in a ConfigMap. Use variables for both keys, or for neither" -}}
{{- end -}}
{{- $configText := include "skald.config" . -}}
{{- $stores := pick (fromYaml $configText) "common" "storage_config" | toJson -}}
{{- if and (include "skald.hasBucket" .) (not (regexMatch `"(bucketnames|bucket_name|container_name|s3)":"` $stores)) -}}
{{- $errors = append $errors "no bucket is named: set loki.storage.bucketNames.chunks, or objectStore.enabled" -}}
{{- end -}}
{{- if and (eq $storage.type "azure") (not (contains `"account_name":` $stores)) -}}
{{- $errors = append $errors "loki.storage.azure.accountName is required" -}}
{{- end -}}
{{- if ne (empty $storage.s3.accessKeyId) (empty $storage.s3.secretAccessKey) -}}
{{- $errors = append $errors "loki.storage.s3 requires both accessKeyId and secretAccessKey, or neither" -}}
{{- end -}}
{{- /* Elsewhere, a lowercase name may be a group of a regular expression. */ -}}
{{- with regexFind `\$\{\w+` $stores | default (regexFind `\$\{[A-Z][A-Z0-9_]*\b` $configText) -}}
{{- $unexpanded := list -}}
{{- range include "skald.components" $ | fromYamlArray -}}
{{- $server := include "skald.serverValues" (list $ .key) | fromYaml -}}
{{- $runs := or $server.replicas ($server.autoscaling).enabled -}}
{{- if and $runs (not (toJson $server.extraArgs | regexMatch `(?i)-config\.expand-env(=(true|t|1))?"`)) }}{{ $unexpanded = append $unexpanded .key }}{{ end -}}
{{- end -}}
{{- if $unexpanded -}}
{{- $errors = printf "%s} is not expanded in %s: add -config.expand-env=true to global.extraArgs" . (join ", " $unexpanded) | append $errors -}}
{{- end -}}
{{- end -}}
{{- if and $values.tenants (not $values.loki.auth_enabled) (not (include "skald.hasAuthFile" .)) (not $values.auth.oidc.issuer) -}}
{{- $errors = append $errors "tenants requires multi-tenancy: configure auth, or set loki.auth_enabled" -}}
{{- end -}}
{{- if and $values.gossip.existingSecret (not (include "skald.hasBucket" .)) -}}
{{- $errors = append $errors "gossip.existingSecret has no effect: a single pod with filesystem storage does not use gossip" -}}
{{- end -}}

{{- /* Settings that probes, Services and volumes rely on. */ -}}
{{- $config := fromYaml $configText -}}
{{- $layout := include "skald.layoutConfig" . | fromYaml -}}
{{- range list "server.http_listen_port" "server.otlp_grpc_listen_port" "server.grpc_listen_port" "server.http_path_prefix" "server.http_tls_config" "common.path_prefix" -}}
{{- $path := splitList "." . -}}
{{- if ne (dig (first $path) (last $path) "" $config | toJson) (dig (first $path) (last $path) "" $layout | toJson) -}}
{{- $errors = printf "%s is set by the chart and cannot be changed" . | append $errors -}}
{{- end -}}
{{- end -}}
{{- if and (not (include "skald.hasBucket" .)) (or (pick ($config.storage_config | default dict) "aws" "s3" "gcs" "azure" "object_store" "named_stores") (omit $config.common.storage "filesystem" "prefix")) -}}
{{- $errors = append $errors "the configuration specifies a bucket, but loki.storage.type is filesystem: set the bucket in loki.storage" -}}
{{- end -}}
{{- if gt (int $config.common.replication_factor) (int $stateful.replicas | max 1) -}}
{{- $errors = printf "replication_factor is greater than %s.replicas" $statefulKey | append $errors -}}
{{- end -}}
{{- if and (dig "zoneAwareReplication" "enabled" false $stateful) (semverCompare "<1.35.0-0" .Capabilities.KubeVersion.Version) -}}
{{- $errors = append $errors "ingester.zoneAwareReplication requires Kubernetes 1.35 or later, which labels pods with their zone" -}}
{{- end -}}
{{- if and $values.service.nodePort (eq $values.service.type "ClusterIP") -}}
{{- $errors = append $errors "service.nodePort requires the type NodePort or LoadBalancer" -}}
{{- end -}}
{{- if and $values.ingress.enabled (not $values.ingress.hosts) }}{{ $errors = append $errors "ingress.hosts is empty" }}{{ end -}}

{{- /* Credentials. The collector cannot push without them. */ -}}
{{- $hasAuthFile := or (include "skald.hasAuthFile" .) (dig "auth" "file" "" $config) -}}
{{- $hasOidc := dig "auth" "oidc" "issuer" "" $config -}}
{{- $hasAuth := include "skald.hasAccounts" . -}}
{{- $datasource := $values.monitoring.datasource -}}
{{- $client := include "skald.clientAuth" . | fromYaml -}}
{{- $usesDefaultClient := and $values.promtail.enabled (not $values.promtail.config.clients) -}}
{{- if and $values.monitoring.rules.useApi (not (include "skald.hasOpenRulerApi" .)) -}}
{{- $errors = append $errors "monitoring.rules.useApi requires an open, writable ruler API with one tenant: remove it to get PrometheusRule objects" -}}
{{- end -}}
{{- $replacements := dict "gossip" "gossip.existingSecret" "object-store" "objectStore.secretAccessKey" "metrics" "auth.metricsSecret"
  "grafana" "GF_SECURITY_ADMIN_PASSWORD in monitoring.stack.grafana.extraEnv" -}}
{{- range $values.rbac.create | ternary "" (include "skald.generatedKeys" .) | splitList " " | compact -}}
{{- $errors = printf "generating the key %s needs a Role: without rbac.create, set %s" . (get $replacements .) | append $errors -}}
{{- end -}}
{{- if and $values.auth.existingSecret (include "skald.authFile" .) -}}
{{- $errors = append $errors "auth.existingSecret cannot be combined with auth.users, auth.tokens or auth.groups" -}}
{{- end -}}
{{- if and (not $values.auth.oidc.issuer) (ne (toJson $values.auth.oidc) (toJson $defaults.auth.oidc)) -}}
{{- $errors = append $errors "auth.oidc is configured, but auth.oidc.issuer is empty" -}}
{{- end -}}
{{- if and $values.auth.metricsSecret (not $hasAuth) -}}
{{- $errors = append $errors "auth.metricsSecret has no effect without accounts: add its token to auth.tokens" -}}
{{- end -}}
{{- if and (dig "lbac" "enabled" false $config) (not $hasAuth) (eq (dig "auth" "metrics_open" "auto" $config | toString) "auto") -}}
{{- $errors = append $errors "loki.lbac.enabled closes /metrics, and without accounts there are no tokens: configure auth, or set loki.structuredConfig.auth.metrics_open explicitly (docs/access.md)" -}}
{{- end -}}
{{- if hasKey $values.auth.oidc "client_secret" -}}
{{- $errors = append $errors "auth.oidc.client_secret would be stored in a ConfigMap: set auth.oidc.existingSecret" -}}
{{- end -}}
{{- range $key, $value := dict "auth.groups" $values.auth.groups "monitoring.datasource.oauthPassThru" $datasource.oauthPassThru -}}
{{- if and $value (not $hasOidc) }}{{ $errors = printf "%s has no effect without auth.oidc" $key | append $errors }}{{ end -}}
{{- end -}}
{{- if $hasAuth -}}
{{- if and (not $client) (or $usesDefaultClient (and $datasource.enabled (not $datasource.oauthPassThru))) -}}
{{- $errors = append $errors "the collector and the Grafana data source require credentials: set clientAuth" -}}
{{- else if and $client (eq (empty $client.password) (empty $client.existingSecret)) -}}
{{- $errors = printf "user %s requires either a password or an existingSecret" $client.username | append $errors -}}
{{- end -}}
{{- else if ne (toJson $values.clientAuth) (toJson $defaults.clientAuth) -}}
{{- $errors = append $errors "clientAuth has no effect without auth" -}}
{{- end -}}
{{- if and $usesDefaultClient $client (or (include "skald.authFile" .) (and $hasOidc (not $hasAuthFile))) -}}
{{- $canWrite := false -}}
{{- range $values.auth.users -}}
{{- $isClient := eq .name $client.username -}}
{{- range append (.grants | default list) . -}}
{{- if and $isClient (has "write" .permissions) (or (has $values.tenant .tenants) (has "*" .tenants)) }}{{ $canWrite = true }}{{ end -}}
{{- end -}}
{{- end -}}
{{- if not $canWrite -}}
{{- $errors = printf "auth.users has no user %s with write permission for tenant %s (clientAuth.username, tenant)" $client.username $values.tenant | append $errors -}}
{{- end -}}
{{- end -}}
{{- range $values.promtail.config.clients -}}
{{- if and $config.auth_enabled (contains (printf "//%s" $name) .url) (not .tenant_id) (not (dig "headers" "X-Scope-OrgID" "" .)) -}}
{{- $errors = append $errors "auth_enabled is true, but an entry in promtail.config.clients has no tenant_id" -}}
{{- end -}}
{{- if and $hasAuth (contains (printf "//%s" $name) .url) (not (or .basic_auth .authorization .bearer_token .bearer_token_file (dig "headers" "Authorization" "" .))) -}}
{{- $errors = append $errors "authentication is enabled, but an entry in promtail.config.clients has no basic_auth" -}}
{{- end -}}
{{- end -}}

{{- if not $hasAuth }}{{ $errors = include "skald.exposureErrors" . | splitList "\n" | compact | concat $errors }}{{ end -}}

{{- /* Only valid values can be rendered. */ -}}
{{- if not $errors }}{{ $errors = print (include "skald.workloadErrors" .) (include "skald.upgradeErrors" .) | splitList "\n" | compact }}{{ end -}}

{{- if $errors }}{{ fail (printf "\n- %s" (join "\n- " $errors)) }}{{ end -}}
