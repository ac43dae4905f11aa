{{- $name := include "skald.name" . }}
apiVersion: v1
kind: ConfigMap
{{ include "skald.metadata" (list . (print $name "-config")) }}
data:
  loki.yaml: |
    {{- include "skald.config" . | nindent 4 }}
  overrides.yaml: |
    {{- .Values.loki.runtimeConfig | default (dict "overrides" dict) | toYaml | nindent 4 }}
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
{{- if and (include "skald.hasBucket" .) (not .Values.gossip.existingSecret) }}
---
# The gossip key is the token of a ServiceAccount without permissions. Kubernetes generates it once, so the key stays
# secret and stable even if these manifests are pre-rendered and committed.
apiVersion: v1
kind: ServiceAccount
{{ include "skald.metadata" (list . (print $name "-gossip")) }}
automountServiceAccountToken: false
---
apiVersion: v1
kind: Secret
type: kubernetes.io/service-account-token
{{ include "skald.metadata" (list . (print $name "-gossip")) }}
  annotations:
    kubernetes.io/service-account.name: {{ $name }}-gossip
{{- end }}
