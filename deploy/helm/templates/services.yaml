{{- include "skald.prepare" . -}}
{{- $name := include "skald.name" . }}
# The client-facing Service, which leads to the query frontends. Its selector is the same in every layout, so old pods
# serve until new ones are ready.
apiVersion: v1
kind: Service
{{ include "skald.metadata" (list . $name (dict "labels" (dict "app" $name)) .Values.service) }}
spec:
  {{- include "skald.serviceFields" .Values.service }}
  selector:
    skald/entrypoint: {{ $name }}
  ports:
    - name: http
      port: 3100
      targetPort: http
      {{- include "skald.fields" (list 6 .Values.service "nodePort") }}
    - name: otlp-grpc
      port: 4317
      targetPort: otlp-grpc
---
# Another name for it, because Grafana's charts configure their clients with http://loki-gateway.
apiVersion: v1
kind: Service
{{ include "skald.metadata" (list . (print $name "-gateway")) }}
spec:
  selector:
    skald/entrypoint: {{ $name }}
  ports:
    - name: http
      port: 80
      targetPort: http
---
# Members join the cluster through the ingesters, even before the ingesters are ready.
apiVersion: v1
kind: Service
{{ include "skald.metadata" (list . (print $name "-headless")) }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app: {{ $name }}
  ports:
    - name: http
      port: 3100
      targetPort: http
    - name: gossip
      port: 7946
      targetPort: gossip
      protocol: UDP
{{- range include "skald.components" . | fromYamlArray }}
{{- if .service }}
{{- $service := (get $.Values .key).service | default dict }}
---
apiVersion: v1
kind: Service
{{ include "skald.metadata" (list $ (printf "%s-%s" $name .target) $service) }}
spec:
  {{- include "skald.serviceFields" $service }}
  selector:
    app: {{ .name }}
  ports:
    - name: http
      port: 3100
      targetPort: http
      {{- include "skald.fields" (list 6 $service "nodePort") }}
    - name: otlp-grpc
      port: 4317
      targetPort: otlp-grpc
{{- end }}
{{- end }}
