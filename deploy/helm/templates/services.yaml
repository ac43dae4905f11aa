{{- include "skald.prepare" . -}}
{{- $name := include "skald.name" . }}
# The client-facing Service. Its selector is the same in every layout, so old pods serve until new ones are ready.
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
# For clients configured by Grafana's charts, which use http://loki-gateway.
apiVersion: v1
kind: Service
{{ include "skald.metadata" (list . (print $name "-gateway") .Values.gateway.service) }}
spec:
  {{- include "skald.serviceFields" .Values.gateway.service }}
  selector:
    skald/entrypoint: {{ $name }}
  ports:
    - name: http
      port: {{ .Values.gateway.service.port }}
      targetPort: http
      {{- include "skald.fields" (list 6 .Values.gateway.service "nodePort") }}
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
    {{- if has "distributor" .roles }}
    - name: otlp-grpc
      port: 4317
      targetPort: otlp-grpc
    {{- end }}
{{- end }}
{{- end }}
