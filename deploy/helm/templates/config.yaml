{{- include "skald.prepare" . -}}
{{- $name := include "skald.name" . }}
{{- $annotations := dict "skald/volumes" (include "skald.volumeRecord" .) }}
{{- with include "skald.ignoredValues" . }}{{ $_ := set $annotations "skald/ignored-values" (print (trim .) "\n") }}{{ end }}
apiVersion: v1
kind: ConfigMap
{{ include "skald.metadata" (list . (print $name "-config") (dict "annotations" $annotations)) }}
data:
  loki.yaml: |
    {{- include "skald.config" . | nindent 4 }}
  overrides.yaml: |
    {{- .Values.loki.runtimeConfig | default (dict "overrides" dict) | toYaml | nindent 4 }}
{{- range $tenant, $files := .Values.ruler.directories }}
---
apiVersion: v1
kind: ConfigMap
{{ include "skald.metadata" (list $ (printf "%s-rules-%s" $name (sha256sum $tenant | trunc 8))) }}
data:
  {{- toYaml $files | nindent 2 }}
{{- end }}
{{- with include "skald.bucketCredentials" . }}
---
apiVersion: v1
kind: Secret
{{ include "skald.metadata" (list $ (print $name "-bucket")) }}
stringData:
  {{- nindent 2 . }}
{{- end }}
{{- with include "skald.authFile" . }}
---
apiVersion: v1
kind: Secret
{{ include "skald.metadata" (list $ (print $name "-auth")) }}
stringData:
  users.yaml: |
    {{- nindent 4 . }}
{{- end }}
