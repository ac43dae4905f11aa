{{- $name := include "skald.name" . }}
# The client-facing Service. Its selector is the same in every layout, so old pods serve until new ones are ready.
apiVersion: v1
kind: Service
{{ include "skald.metadata" (list . $name (dict "app" $name)) }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector:
    skald/entrypoint: {{ $name }}
  ports:
    - name: http
      port: 3100
      targetPort: http
      {{- with .Values.service.nodePort }}
      nodePort: {{ . }}
      {{- end }}
    - name: otlp-grpc
      port: 4317
      targetPort: otlp-grpc
---
# For clients configured by Grafana's charts, which use http://loki-gateway.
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
---
apiVersion: v1
kind: Service
{{ include "skald.metadata" (list $ (include "skald.upstream" (list $ .target))) }}
spec:
  selector:
    app: {{ .name }}
  ports:
    - name: http
      port: 3100
      targetPort: http
    {{- if has .target (list "all" "distributor") }}
    - name: otlp-grpc
      port: 4317
      targetPort: otlp-grpc
    {{- end }}
{{- end }}
{{- end }}
