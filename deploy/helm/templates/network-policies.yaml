{{- include "skald.prepare" . -}}
{{- if .Values.networkPolicy.enabled }}
{{- $name := include "skald.name" . }}
{{- $monitoring := dict "namespaceSelector" (dict "matchLabels" (dict "kubernetes.io/metadata.name" .Values.monitoring.namespace)) }}
# Only cluster members may reach the gRPC and gossip ports. Prometheus may reach the HTTP port of every member.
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
        {{- list $monitoring | toYaml | nindent 8 }}
      ports:
        - port: http
{{- $exposed := dict "clients" (dict "skald/entrypoint" $name) }}
{{- if include "skald.isDistributed" . }}{{ $_ := set $exposed "distributor" (dict "app" (print $name "-distributor")) }}{{ end }}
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
