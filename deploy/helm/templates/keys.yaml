{{- include "skald.prepare" . -}}
{{- with $keys := include "skald.generatedKeys" . }}
{{- $name := printf "%s-keys" (include "skald.name" $) }}
{{- $values := include "skald.jobValues" $ | fromYaml | merge (pick $.Values.keyGenerator "image") }}
# The Job below fills in random keys, once. They stay secret and stable even if these manifests are committed.
apiVersion: v1
kind: Secret
{{ include "skald.metadata" (list $ $name) }}
---
apiVersion: v1
kind: ServiceAccount
{{ include "skald.metadata" (list $ $name) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
{{ include "skald.metadata" (list $ $name) }}
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ $name }}], verbs: [get, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
{{ include "skald.metadata" (list $ $name) }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}, namespace: {{ $.Release.Namespace }}}]
---
{{- $container := dict "name" "generate" "command" (list "sh" "-c" ($.Files.Get "files/generate-keys.sh") "generate-keys" $name $keys) }}
{{ include "skald.job" (list $ $name $values $container (dict "serviceAccountName" $name "automountServiceAccountToken" true)) }}
{{- end }}
