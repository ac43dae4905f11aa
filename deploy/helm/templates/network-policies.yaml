{{- include "skald.prepare" . -}}
{{- if .Values.networkPolicy.enabled }}
{{- $name := include "skald.name" . }}
{{- $monitoring := dict "namespaceSelector" (dict "matchLabels" (dict "kubernetes.io/metadata.name" .Values.monitoring.namespace)) }}
# Only cluster members may reach the gRPC and gossip ports. Only the gateway, Prometheus and Grafana may reach a
# member's HTTP and OTLP ports.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "skald.metadata" (list . (print $name "-members")) }}
spec:
  podSelector:
    matchLabels:
      skald/member: {{ $name }}
  policyTypes: ["Ingress"]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              skald/member: {{ $name }}
      ports:
        - port: 9095
        - port: 7946
          protocol: UDP
    - from:
        - podSelector:
            matchLabels:
              skald/entrypoint: {{ $name }}
        {{- list $monitoring | toYaml | nindent 8 }}
      ports:
        - port: http
        - port: otlp-grpc
{{- $exposed := dict "clients" (dict "skald/entrypoint" $name) }}
{{- /* Grafana may use the query frontend directly, unless that would bypass the gateway's basic auth. */}}
{{- if and (include "skald.isDistributed" .) (not .Values.gateway.basicAuth.enabled) }}
{{- $_ := set $exposed "query-frontend" (dict "app" (include "skald.componentWithRole" (list . "query-frontend") | fromYaml).name) }}
{{- end }}
{{- range $suffix, $labels := $exposed }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "skald.metadata" (list $ (printf "%s-%s" $name $suffix)) }}
spec:
  podSelector:
    matchLabels:
      {{- toYaml $labels | nindent 6 }}
  policyTypes: ["Ingress"]
  ingress:
    - ports:
        - port: http
        - port: otlp-grpc
      {{- with $.Values.networkPolicy.clients }}
      from:
        {{- $collector := dict "podSelector" (dict "matchLabels" (dict "app" (include "skald.collectorName" $))) }}
        {{- concat . (list $collector $monitoring) | toYaml | nindent 8 }}
      {{- end }}
{{- end }}
{{- end }}
