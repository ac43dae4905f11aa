{{- include "skald.prepare" . -}}
{{- $account := include "skald.serviceAccountName" . }}
{{- $role := printf "%s-%s-rules" .Release.Namespace (include "skald.name" .) }}
{{- if .Values.serviceAccount.create }}
apiVersion: v1
kind: ServiceAccount
{{ include "skald.metadata" (list . $account .Values.serviceAccount) }}
automountServiceAccountToken: false
{{- end }}
{{- if and .Values.rbac.create (not .Values.rbac.namespaced) }}
{{- $ruler := include "skald.componentWithRole" (list . "ruler") | fromYaml }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
{{ include "skald.metadata" (list . $role (dict "isClusterWide" true)) }}
rules:
  - apiGroups: [monitoring.coreos.com]
    resources: [prometheusrules]
    verbs: [get, list, watch]
  - apiGroups: [loki.grafana.com]
    resources: [alertingrules, recordingrules]
    verbs: [get, list, watch]
  # The ruler reports invalid rules in the object's status and as Kubernetes events.
  - apiGroups: [loki.grafana.com]
    resources: [alertingrules/status, recordingrules/status]
    verbs: [patch]
  - apiGroups: [""]
    resources: [events]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
{{ include "skald.metadata" (list . $role (dict "isClusterWide" true)) }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $role }}
subjects:
  - kind: ServiceAccount
    name: {{ (include "skald.serverValues" (list . $ruler.key) | fromYaml).serviceAccountName | default $account }}
    namespace: {{ .Release.Namespace }}
{{- end }}
