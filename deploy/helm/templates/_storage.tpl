{{/* Object storage: the translation of its values, its configuration and its credentials. */}}

{{/* Leaves loki.storage with a type and the section of that type. Part of skald.translate. */}}
{{- define "skald.translateStorage" -}}
{{- $storage := .Values.loki.storage | default dict -}}
{{- $_ := set .Values.loki "storage" $storage -}}
{{- if $storage.use_thanos_objstore }}{{ include "skald.translateThanos" . }}{{ end -}}
{{- $_ := unset $storage "use_thanos_objstore" -}}

{{- if (.Values.minio).enabled -}}
  {{- range list "enabled" "persistence.size" "persistence.storageClass" "nodeSelector" "tolerations" "affinity" -}}
    {{- include "skald.rename" (list $.Values (dict (print "minio." .) (print "objectStore." .))) -}}
  {{- end -}}
  {{- $_ := unset $storage "type" -}}
  {{- range list "bucketNames" "s3" }}{{ include "skald.drop" (list $ (print "loki.storage." .) "minio.enabled selects the bundled store") }}{{ end -}}
{{- end -}}

{{- if not $storage.type -}}
  {{- $inferred := ($storage.bucketNames).chunks | empty | ternary "filesystem" "s3" -}}
  {{- if not .Values.objectStore.enabled }}{{ $inferred = include "skald.schemaStore" . | default $inferred }}{{ end -}}
  {{- $_ := set $storage "type" $inferred -}}
{{- end -}}
{{- $reason := print "loki.storage.type is " $storage.type -}}
{{- if .Values.objectStore.enabled }}{{ $reason = "objectStore.enabled selects the bundled store" }}{{ end -}}
{{- range $key := list "s3" "gcs" "azure" "bucketNames" -}}
  {{- if or (eq $storage.type "filesystem") (not (has $key (list $storage.type "bucketNames"))) -}}
    {{- include "skald.drop" (list $ (print "loki.storage." $key) $reason) -}}
  {{- end -}}
  {{- $_ := set $storage $key (get $storage $key | default dict) -}}
{{- end -}}

{{- include "skald.rename" (list $storage (dict
  "s3.access_key_id" "s3.accessKeyId" "s3.secret_access_key" "s3.secretAccessKey" "s3.s3forcepathstyle" "s3.s3ForcePathStyle"
  "azure.account_name" "azure.accountName" "azure.account_key" "azure.accountKey" "azure.endpoint_suffix" "azure.endpointSuffix"
  "azure.user_assigned_id" "azure.userAssignedId" "azure.connection_string" "azure.connectionString")) -}}
{{- if $storage.s3.s3 }}{{ include "skald.translateS3Url" . }}{{ end -}}
{{- if $storage.azure.connectionString }}{{ include "skald.translateConnectionString" . }}{{ end -}}
{{- if and (contains "${" (toString $storage.s3.accessKeyId)) (not (contains "${" (toString $storage.s3.secretAccessKey))) -}}
  {{- $advice := "it would be stored in a ConfigMap. Use variables for both keys, or for neither" -}}
  {{- include "skald.refuse" (list . "a literal secretAccessKey beside a variable in accessKeyId" $advice) -}}
{{- end -}}

{{- /* Skald adds its prefix when it sees a schema, but the test schema is not in the configuration. */ -}}
{{- if and .Values.loki.useTestSchema (ne $storage.type "filesystem") -}}
  {{- include "skald.defaultPrefix" (list . ((.Values.loki.storage_config).object_prefix | default "")) -}}
{{- end -}}
{{- end -}}

{{/* Keeps the tables out of Loki's tenant directories, unless a prefix is set. Arguments: root context, Loki's prefix. */}}
{{- define "skald.defaultPrefix" -}}
{{- $prefix := list (last . | trimAll "/") "skald" | compact | join "/" -}}
{{- $_ := merge (first .).Values.loki (dict "structuredConfig" (dict "common" (dict "storage" (dict "prefix" $prefix)))) -}}
{{- end -}}

{{- define "skald.translateThanos" -}}
{{- $storage := .Values.loki.storage -}}
{{- $thanos := $storage.object_store | default dict -}}
{{- $type := $thanos.type | default $storage.type | default "s3" -}}
{{- $store := get $thanos $type | default dict -}}
{{- if and (eq $type "s3") $store.endpoint -}}
  {{- $style := $store.bucket_lookup_type | default "auto" -}}
  {{- $_ := set $store "s3ForcePathStyle" (or (eq $style "path") (and (eq $style "auto") (not (contains "amazonaws.com" $store.endpoint)))) -}}
{{- end -}}
{{- include "skald.rename" (list $store (dict "http.tls_ca_path" "http_config.ca_file" "http.insecure_skip_verify" "http_config.insecure_skip_verify")) -}}
{{- with $store.bucket_name | default $store.container_name }}{{ $_ := merge $storage (dict "bucketNames" (dict "chunks" .)) }}{{ end -}}
{{- with $thanos.storage_prefix | default $thanos.prefix }}{{ include "skald.defaultPrefix" (list $ .) }}{{ end -}}
{{- $_ := set $storage "type" $type -}}
{{- $_ := set $storage $type (omit $store "bucket_lookup_type" "bucket_name" "container_name") -}}
{{- $_ := unset $storage "object_store" -}}
{{- end -}}

{{/* Takes the credentials out of s3://key:secret@host/bucket, so that they go to a Secret. */}}
{{- define "skald.translateS3Url" -}}
{{- $s3 := .Values.loki.storage.s3 -}}
{{- $credentials := regexFind "://.+:.+@" $s3.s3 -}}
{{- if not (regexMatch "://|\\$\\{" $s3.s3) -}}
  {{- include "skald.drop" (list . "loki.storage.s3.s3" "it is not a URL") -}}
{{- else if $credentials -}}
  {{- /* urlParse decodes the percent escapes of a path. */ -}}
  {{- $pair := (trimPrefix ":/" $credentials | trimSuffix "@" | urlParse).path | trimPrefix "/" | splitn ":" 2 -}}
  {{- $_ := merge $s3 (dict "accessKeyId" $pair._0 "secretAccessKey" $pair._1) -}}
  {{- $_ := set $s3 "s3" (replace $credentials "://" $s3.s3) -}}
{{- end -}}
{{- end -}}

{{- define "skald.translateConnectionString" -}}
{{- $azure := .Values.loki.storage.azure -}}
{{- $path := "loki.storage.azure.connectionString" -}}
{{- $fields := dict -}}
{{- range splitList ";" $azure.connectionString -}}
  {{- $pair := splitn "=" 2 . -}}
  {{- $_ := set $fields (untitle $pair._0) $pair._1 -}}
{{- end -}}
{{- if or $fields.blobEndpoint (not (or $fields.accountKey $azure.accountKey)) -}}
  {{- include "skald.refuse" (list . $path "set accountName, accountKey and endpointSuffix") -}}
{{- else if not $fields.accountKey -}}
  {{- include "skald.ignore" (list . $path "accountKey applies") -}}
{{- else -}}
  {{- $_ := mergeOverwrite $azure (pick $fields "accountName" "accountKey") -}}
  {{- with $fields.endpointSuffix }}{{ $_ := set $azure "endpointSuffix" (print "blob." .) }}{{ end -}}
{{- end -}}
{{- $_ := unset $azure "connectionString" -}}
{{- end -}}

{{/* The type of store that the last period of Loki's schema selects, unless that is a named store. */}}
{{- define "skald.schemaStore" -}}
{{- $schema := (.Values.loki.structuredConfig).schema_config | default .Values.loki.schemaConfig -}}
{{- with ($schema).configs -}}
  {{- get (dict "aws" "s3" "s3" "s3" "gcs" "gcs" "azure" "azure" "filesystem" "filesystem") (toString (last .).object_store) -}}
{{- end -}}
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
  {{- $store := dict -}}
  {{- with last . }}{{ $_ := set $store (get (dict "s3" "bucketnames" "gcs" "bucket_name" "azure" "container_name") $storage.type) . }}{{ end -}}
  {{- $secrets := include "skald.bucketSecrets" $root | fromYaml -}}
  {{- range $key, $value := get $storage $storage.type | default dict -}}
    {{- $setting := hasPrefix "s3" $key | ternary (lower $key) (snakecase $key) -}}
    {{- if and $value (not (hasKey $secrets $key)) }}{{ $_ := set $store $setting $value }}{{ end -}}
  {{- end -}}
  {{- dict $storage.type $store | toYaml -}}
{{- end -}}
{{- end -}}

{{/* The values that belong in a Secret, as YAML. A reference to a variable stays in the configuration, where Skald expands it. */}}
{{- define "skald.bucketSecrets" -}}
{{- $storage := .Values.loki.storage -}}
{{- $store := .Values.objectStore.enabled | ternary .Values.objectStore (get $storage $storage.type | default dict) -}}
{{- $secrets := pick $store "accessKeyId" "secretAccessKey" "accountKey" "service_account" -}}
{{- if not (toJson $secrets | contains "${") }}{{ toYaml $secrets }}{{ end -}}
{{- end -}}

{{/* Object storage credentials, as a YAML map of environment variables. */}}
{{- define "skald.bucketCredentials" -}}
{{- $names := dict "accessKeyId" "AWS_ACCESS_KEY_ID" "secretAccessKey" "AWS_SECRET_ACCESS_KEY"
  "accountKey" "AZURE_STORAGE_ACCOUNT_KEY" "service_account" "GOOGLE_SERVICE_ACCOUNT_KEY" -}}
{{- $variables := dict -}}
{{- range $key, $value := include "skald.bucketSecrets" . | fromYaml -}}
  {{- if $value }}{{ $_ := set $variables (get $names $key) $value }}{{ end -}}
{{- end -}}
{{- with $variables }}{{ toYaml . }}{{ end -}}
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

{{/* The location of the tables. An upgrade that changes it must migrate them. Argument: Skald's configuration. */}}
{{- define "skald.storageLocation" -}}
{{- $common := (.common).storage | default dict -}}
{{- $loki := .storage_config | default dict -}}
{{- $thanos := and $loki.use_thanos_objstore ($loki.object_store | default $common.object_store) | default dict -}}
{{- $sections := list $common $loki $thanos -}}
{{- $active := ((.schema_config).configs | default (list dict) | last).object_store | toString -}}
{{- range $type, $stores := $thanos.named_stores | default $loki.named_stores }}{{ $sections = dict $type (get $stores $active) | append $sections }}{{ end -}}

{{- $parent := $thanos.storage_prefix | default $loki.object_prefix | default "" | toString | trimAll "/" -}}
{{- $prefix := list $parent (and .schema_config "skald") | compact | join "/" -}}
{{- list (include "skald.bucketLocation" $sections | default "filesystem") (dig "prefix" $prefix $common) | compact | join "/" -}}
{{- end -}}

{{/* Renders the endpoint and name of a bucket, without credentials. Argument: list of configuration sections that hold stores. */}}
{{- define "skald.bucketLocation" -}}
{{- $parts := list -}}
{{- range $section := . -}}
  {{- range list "s3" "aws" "gcs" "azure" -}}
    {{- $store := get $section . | default dict -}}
    {{- $parts = regexReplaceAll "://.*@" (get $store "s3") "://" | append $parts -}}
    {{- range list "endpoint" "account_name" "bucketnames" "bucket_name" "container_name" }}{{ $parts = get $store . | append $parts }}{{ end -}}
  {{- end -}}
{{- end -}}
{{- compact $parts | uniq | join "/" -}}
{{- end -}}
