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
  {{- include "skald.fields" (list 2 .Values.service "trafficDistribution") }}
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
{{- /* Agents push to the distributor's Service, which therefore exists in every layout. */}}
{{- $selectors := dict "distributor" "skald/distributor" }}
{{- if include "skald.isDistributed" . }}{{ $_ := set $selectors "query-frontend" "skald/entrypoint" }}{{ end }}
{{- range $role, $label := $selectors }}
{{- $own := (get $.Values (include "skald.componentWithRole" (list $ $role) | fromYaml).key).service | default dict }}
{{- $service := mergeOverwrite (pick $.Values.service "trafficDistribution") $own }}
---
apiVersion: v1
kind: Service
{{ include "skald.metadata" (list $ (printf "%s-%s" $name $role) $service) }}
spec:
  {{- include "skald.serviceFields" $service }}
  selector:
    {{ $label }}: {{ $name }}
  ports:
    - name: http
      port: 3100
      targetPort: http
      {{- include "skald.fields" (list 6 $service "nodePort") }}
    - name: otlp-grpc
      port: 4317
      targetPort: otlp-grpc
{{- end }}
