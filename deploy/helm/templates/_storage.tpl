{{/* Object storage: its configuration and its credentials. */}}

{{/* Gives loki.storage a type and all of its sections. Part of skald.prepare. */}}
{{- define "skald.completeStorage" -}}
{{- $storage := .Values.loki.storage | default dict -}}
{{- range list "bucketNames" "s3" "gcs" "azure" }}{{ $_ := set $storage . (get $storage . | default dict) }}{{ end -}}
{{- if not $storage.type }}{{ $_ := set $storage "type" (empty $storage.bucketNames.chunks | ternary "filesystem" "s3") }}{{ end -}}
{{- $_ := set .Values.loki "storage" $storage -}}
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
      name: {{ include "skald.name" . }}-keys
      key: object-store
{{- end -}}
{{- end -}}

{{/* The location of the tables. An upgrade that changes it must migrate them. Argument: Skald's configuration. */}}
{{- define "skald.storageLocation" -}}
{{- $common := (.common).storage | default dict -}}
{{- $loki := .storage_config | default dict -}}
{{- $thanos := and (dig "use_thanos_objstore" true $loki) ($loki.object_store | default $common.object_store) | default dict -}}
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
