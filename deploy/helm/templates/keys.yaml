{{- include "skald.prepare" . -}}
{{- with $keys := include "skald.generatedKeys" . }}
{{- $name := printf "%s-keys" (include "skald.name" $) }}
{{- $values := include "skald.jobValues" $ | fromYaml | merge (pick $.Values.keyGenerator "image") }}
{{- $copies := include "skald.copiedKeys" $ | fromYaml }}
apiVersion: v1
kind: ServiceAccount
{{ include "skald.metadata" (list $ $name) }}
{{- range $namespace := keys $copies | sortAlpha | concat (list $.Release.Namespace) }}
{{- $metadata := include "skald.metadata" (list $ $name (dict "namespace" $namespace)) }}
---
# The Job fills in random keys, once. They stay secret and stable even if these manifests are committed.
apiVersion: v1
kind: Secret
{{ $metadata }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
{{ $metadata }}
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ $name }}], verbs: [get, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
{{ $metadata }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}, namespace: {{ $.Release.Namespace }}}]
{{- end }}
---
{{- $command := list "sh" "-c" ($.Files.Get "files/generate-keys.sh") "generate-keys" $name $keys }}
{{- range $namespace, $copied := $copies }}{{ range $copied }}{{ $command = printf "%s/%s" $namespace . | append $command }}{{ end }}{{ end }}
{{- $container := dict "name" "generate" "command" $command }}
{{ include "skald.job" (list $ $name $values $container (dict "serviceAccountName" $name "automountServiceAccountToken" true)) }}
{{- end }}
