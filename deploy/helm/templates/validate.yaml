{{- /* Rejects what values.schema.json cannot express: values without effect, contradictions, and upgrades that would hide data. */ -}}
{{- $errors := list -}}
{{- $values := .Values -}}
{{- $defaults := .Files.Get "files/defaults.yaml" | fromYaml -}}
{{- $name := include "skald.name" . -}}
{{- $distributed := include "skald.isDistributed" . -}}
{{- $statefulKey := include "skald.statefulKey" . -}}
{{- $stateful := get $values $statefulKey -}}

{{- /* Components that do not run. As in Loki's chart, `replicas: 0` says so. */ -}}
{{- $active := empty (include "skald.hasGateway" .) | ternary (list) (list "gateway") -}}
{{- range include "skald.components" . | fromYamlArray }}{{ $active = append $active .key }}{{ end -}}
{{- range list "singleBinary" "ingester" "distributor" "querier" "queryFrontend" "compactor" "ruler" "gateway" -}}
{{- $section := get $values . -}}
{{- $changed := ne (omit $section "enabled" | toJson) (get $defaults . | toJson) -}}
{{- $autoscaled := dig "autoscaling" "enabled" false $section -}}
{{- if not (has . $active) -}}
{{- if and $changed $section.replicas -}}
{{- $hint := eq . "gateway" | ternary "set gateway.enabled" (printf "change deploymentMode or set %s.replicas to 0" .) -}}
{{- $errors = printf "%s has values, but does not run in deploymentMode %s: %s" . $values.deploymentMode $hint | append $errors -}}
{{- end -}}
{{- else if and (not $section.replicas) (not $autoscaled) -}}
{{- $errors = printf "%s.replicas is 0, but deploymentMode %s needs this component" . $values.deploymentMode | append $errors -}}
{{- else if and $autoscaled $section.replicas (ne (int $section.replicas) (int (get $defaults .).replicas)) -}}
{{- $errors = printf "%s.replicas has no effect with autoscaling: set %s.autoscaling.minReplicas" . . | append $errors -}}
{{- else if and $autoscaled (gt (int $section.autoscaling.minReplicas) (int $section.autoscaling.maxReplicas)) -}}
{{- $errors = printf "%s.autoscaling.minReplicas is greater than maxReplicas" . | append $errors -}}
{{- end -}}
{{- end -}}
{{- if and (include "skald.hasGateway" .) (not (dig "enabled" true $values.gateway)) -}}
{{- $errors = append $errors "gateway.enabled is false, but Distributed mode and gateway.basicAuth need the gateway" -}}
{{- end -}}
{{- if and $values.fullnameOverride $values.nameOverride }}{{ $errors = append $errors "nameOverride has no effect with fullnameOverride" }}{{ end -}}
{{- range $key, $section := $values -}}
{{- if kindIs "map" $section -}}
{{- range $label, $_ := pick ($section.podLabels | default dict) "app" "app.kubernetes.io/name" "app.kubernetes.io/instance" "app.kubernetes.io/component" -}}
{{- $errors = printf "%s.podLabels: the chart sets the label %s" $key $label | append $errors -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- /* Features that are configured but off. */ -}}
{{- range $path := list "ingress" "networkPolicy" "objectStore" "promtail" "gateway.basicAuth" "monitoring.serviceMonitor"
  "monitoring.dashboards" "monitoring.datasource" "monitoring.rules" "monitoring.alerts"
  "distributor.autoscaling" "querier.autoscaling" "queryFrontend.autoscaling" "gateway.autoscaling" -}}
{{- $section := $values -}}
{{- $default := $defaults -}}
{{- range splitList "." $path }}{{ $section = get $section . }}{{ $default = get $default . }}{{ end -}}
{{- if and (not $section.enabled) (ne (omit $section "enabled" | toJson) (omit $default "enabled" | toJson)) -}}
{{- $errors = printf "%s has values, but %s.enabled is false" $path $path | append $errors -}}
{{- end -}}
{{- end -}}

{{- /* Components of Loki that Skald does not have. */ -}}
{{- $reasons := dict
  "read" "use queryFrontend and querier" "write" "use distributor and ingester" "backend" "use compactor and ruler"
  "queryScheduler" "query frontends schedule their own tasks" "indexGateway" "indexes are part of the blocks"
  "bloomPlanner" "blocks have their own filters" "bloomBuilder" "blocks have their own filters"
  "bloomCompactor" "blocks have their own filters" "bloomGateway" "blocks have their own filters"
  "patternIngester" "ingesters find patterns" "chunksCache" "queriers have their own cache"
  "resultsCache" "queriers have their own cache" "minio" "set objectStore.enabled"
  "lokiCanary" "see monitoring.alerts" "test" "see deploy/tests" -}}
{{- range $key, $reason := $reasons -}}
{{- with get $values $key -}}
{{- if and (dig "enabled" true .) (dig "replicas" 1 .) -}}
{{- $errors = printf "%s is a part of Loki that Skald does not have (%s): remove it" $key $reason | append $errors -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- /* A parent chart shares `global` with its other subcharts. */ -}}
{{- if not (contains "/charts/" .Template.BasePath) -}}
{{- range $key, $_ := $values.global -}}
{{- if not (hasKey $defaults.global $key) }}{{ $errors = printf "global.%s is not supported" $key | append $errors }}{{ end -}}
{{- end -}}
{{- end -}}

{{- /* Storage. */ -}}
{{- $storage := $values.loki.storage -}}
{{- if and (not (include "skald.hasBucket" .)) (or $distributed (gt (int $stateful.replicas) 1)) -}}
{{- $errors = append $errors "several pods need a bucket: set loki.storage.type and its bucket, or objectStore.enabled" -}}
{{- end -}}
{{- if and $values.objectStore.enabled (ne $storage.type "filesystem") -}}
{{- $errors = append $errors "both loki.storage and objectStore name a bucket: set objectStore.enabled to false to use your own" -}}
{{- end -}}
{{- range $key, $applies := dict "s3" (eq $storage.type "s3") "azure" (eq $storage.type "azure") "bucketNames" (ne $storage.type "filesystem") -}}
{{- if and (get $storage $key) (not $applies) -}}
{{- $errors = printf "loki.storage.%s has no effect with loki.storage.type %s" $key $storage.type | append $errors -}}
{{- end -}}
{{- end -}}
{{- if and $values.gossip.existingSecret (not (include "skald.hasBucket" .)) -}}
{{- $errors = append $errors "gossip.existingSecret has no effect: one pod without a bucket does not gossip" -}}
{{- end -}}

{{- /* Settings that probes, Services and volumes rely on. */ -}}
{{- $config := include "skald.config" . | fromYaml -}}
{{- $layout := include "skald.layoutConfig" . | fromYaml -}}
{{- range list "server.http_listen_port" "server.grpc_listen_port" "server.http_path_prefix" "server.http_tls_config" "common.path_prefix" -}}
{{- $path := splitList "." . -}}
{{- if ne (dig (first $path) (last $path) "" $config | toJson) (dig (first $path) (last $path) "" $layout | toJson) -}}
{{- $errors = printf "%s is set by the chart and cannot be changed" . | append $errors -}}
{{- end -}}
{{- end -}}
{{- if and (not (include "skald.hasBucket" .)) (or (pick ($config.storage_config | default dict) "aws" "s3" "gcs" "azure" "object_store" "named_stores") (omit $config.common.storage "filesystem" "prefix")) -}}
{{- $errors = append $errors "the configuration names a bucket, but loki.storage.type is filesystem: name the bucket in loki.storage" -}}
{{- end -}}
{{- if gt (int $config.common.replication_factor) (int $stateful.replicas | max 1) -}}
{{- $errors = printf "replication_factor is greater than %s.replicas" $statefulKey | append $errors -}}
{{- end -}}
{{- if and (dig "zoneAwareReplication" "enabled" false $stateful) (semverCompare "<1.35.0-0" .Capabilities.KubeVersion.Version) -}}
{{- $errors = append $errors "ingester.zoneAwareReplication needs Kubernetes 1.35, which labels pods with their zone" -}}
{{- end -}}
{{- if and $values.service.nodePort (eq $values.service.type "ClusterIP") -}}
{{- $errors = append $errors "service.nodePort needs service.type NodePort or LoadBalancer" -}}
{{- end -}}
{{- if and $values.ingress.enabled (not $values.ingress.hosts) }}{{ $errors = append $errors "ingress.hosts is empty" }}{{ end -}}
{{- if and $values.serviceAccount.annotations (not $values.serviceAccount.create) -}}
{{- $errors = append $errors "serviceAccount.annotations need serviceAccount.create" -}}
{{- end -}}

{{- /* Credentials. A collector without them cannot deliver. */ -}}
{{- $basicAuth := $values.gateway.basicAuth -}}
{{- $hasAuthFile := or (include "skald.hasAuthFile" .) (dig "auth" "file" "" $config) -}}
{{- $client := include "skald.clientAuth" . | fromYaml -}}
{{- $collects := and $values.promtail.enabled (not $values.promtail.config.clients) -}}
{{- if and $basicAuth.enabled $hasAuthFile -}}
{{- $errors = append $errors "gateway.basicAuth and auth both use the header Authorization: choose one" -}}
{{- end -}}
{{- if and $basicAuth.enabled (eq (empty $basicAuth.existingSecret) (empty $basicAuth.username)) -}}
{{- $errors = append $errors "gateway.basicAuth needs either username and password, or existingSecret" -}}
{{- end -}}
{{- if and $values.auth.existingSecret (or $values.auth.users $values.auth.tokens) -}}
{{- $errors = append $errors "auth.existingSecret replaces auth.users and auth.tokens: choose one" -}}
{{- end -}}
{{- if or $basicAuth.enabled $hasAuthFile -}}
{{- if and (not $client) (or $collects $values.monitoring.datasource.enabled) -}}
{{- $errors = append $errors "the collector and Grafana's data source need an account: set clientAuth" -}}
{{- else if and $client (eq (empty $client.password) (empty $client.existingSecret)) -}}
{{- $errors = printf "the account %s needs either a password or an existingSecret" $client.username | append $errors -}}
{{- else if and $basicAuth.username (ne (pick $basicAuth "username" "password" | toJson) (pick $client "username" "password" | toJson)) -}}
{{- $errors = append $errors "clientAuth differs from the only account of gateway.basicAuth: remove it" -}}
{{- end -}}
{{- else if ne (toJson $values.clientAuth) (toJson $defaults.clientAuth) -}}
{{- $errors = append $errors "clientAuth has no effect without auth or gateway.basicAuth" -}}
{{- end -}}
{{- if and $collects $client (or $values.auth.users $values.auth.tokens) -}}
{{- $mayWrite := false -}}
{{- range $values.auth.users -}}
{{- if and (eq .name $client.username) (has "write" .rights) (or (has $values.tenant .tenants) (has "*" .tenants)) }}{{ $mayWrite = true }}{{ end -}}
{{- end -}}
{{- if not $mayWrite -}}
{{- $errors = printf "auth.users has no user %s who may write to the tenant %s (clientAuth.username, tenant)" $client.username $values.tenant | append $errors -}}
{{- end -}}
{{- end -}}
{{- range $values.promtail.config.clients -}}
{{- if and $config.auth_enabled (contains (printf "//%s" $name) .url) (not .tenant_id) (not (dig "headers" "X-Scope-OrgID" "" .)) -}}
{{- $errors = append $errors "auth_enabled is on, but one of promtail.config.clients has no tenant_id" -}}
{{- end -}}
{{- if and (or $basicAuth.enabled $hasAuthFile) (contains (printf "//%s" $name) .url) (not (or .basic_auth .authorization .bearer_token .bearer_token_file (dig "headers" "Authorization" "" .))) -}}
{{- $errors = append $errors "a password is required, but one of promtail.config.clients has no basic_auth" -}}
{{- end -}}
{{- end -}}

{{- /* Upgrades that a rolling update cannot carry out. `helm template` has no cluster to look at. */ -}}
{{- $stop := printf "kubectl delete statefulset -n %s" .Release.Namespace -}}
{{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items -}}
{{- $member := dig "labels" "skald/member" "" .metadata -}}
{{- if and $member (ne $member $name) (eq (dig "labels" "app.kubernetes.io/instance" "" .metadata) $.Release.Name) -}}
{{- $errors = printf "this upgrade renames %s to %s, which would leave its volumes behind" $member $name | append $errors -}}
{{- end -}}
{{- end -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name -}}
{{- $tenant := dig "metadata" "annotations" "skald/tenant" $values.tenant . -}}
{{- if and (ne $tenant $values.tenant) (not $config.auth_enabled) -}}
{{- $errors = printf "this upgrade changes the only tenant from %s to %s, which would hide the stored logs. Set loki.auth_enabled to keep both" $tenant $values.tenant | append $errors -}}
{{- end -}}
{{- $old := dig "metadata" "annotations" "skald/storage" "" . -}}
{{- $new := include "skald.storageLocation" $ -}}
{{- if and $old (ne $old $new) -}}
{{- if and (hasPrefix "filesystem" $old) (include "skald.hasBucket" $) -}}
{{- $errors = printf "this upgrade moves the logs from the volume of %s-0 to a bucket, and Skald is unavailable while it copies them. To go ahead, run `%s %s` (the volume stays) and repeat the upgrade" $name $stop $name | append $errors -}}
{{- else -}}
{{- $errors = printf "this upgrade changes the storage from %s to %s, which would hide the stored logs. Follow \"Another bucket\" in docs/kubernetes.md" $old $new | append $errors -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- $volumes := dict $name (list $statefulKey $stateful.persistence) -}}
{{- if $values.objectStore.enabled }}{{ $_ := set $volumes (printf "%s-object-store" $name) (list "objectStore" $values.objectStore.persistence) }}{{ end -}}
{{- range $set, $wanted := $volumes -}}
{{- range lookup "apps/v1" "StatefulSet" $.Release.Namespace $set | dig "spec" "volumeClaimTemplates" list -}}
{{- $size := .spec.resources.requests.storage -}}
{{- $class := .spec.storageClassName | default "" -}}
{{- if or (ne $size (last $wanted).size) (ne $class (last $wanted).storageClass) -}}
{{- $errors = printf "%s.persistence differs from the volumes of %s (size %s, storageClass %q). Keep these values, or follow \"Resizing volumes\" in docs/kubernetes.md" (first $wanted) $set $size $class | append $errors -}}
{{- end -}}
{{- else -}}
{{- /* A new StatefulSet adopts the claims that an earlier one left. */ -}}
{{- $size := lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s-0" $set) | dig "spec" "resources" "requests" "storage" "" -}}
{{- if and $size (ne $size (last $wanted).size) -}}
{{- $errors = printf "%s.persistence.size differs from the existing volume data-%s-0 (%s). Keep that size, or follow \"Resizing volumes\" in docs/kubernetes.md" (first $wanted) $set $size | append $errors -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- if $errors }}{{ fail (printf "\n- %s" (join "\n- " $errors)) }}{{ end -}}
