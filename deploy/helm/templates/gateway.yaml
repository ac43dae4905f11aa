{{- include "skald.prepare" . -}}
{{- if include "skald.hasGateway" . }}
{{- $name := printf "%s-gateway" (include "skald.name" .) }}
{{- $values := .Values.gateway }}
{{- $config := tpl (.Files.Get "files/nginx.conf") . }}
{{- $secrets := dict }}
{{- if $values.basicAuth.enabled }}{{ $_ := set $secrets "gateway" ($values.basicAuth.existingSecret | default $name) }}{{ end }}
{{- with .Values.tls.existingSecret }}{{ $_ := set $secrets "tls" . }}{{ end }}
{{- $labels := dict "app" $name "app.kubernetes.io/component" "gateway" }}
apiVersion: apps/v1
kind: Deployment
{{ include "skald.metadata" (list . $name (dict "labels" $labels) $values) }}
spec:
  {{- include "skald.fields" (list 2 $values "revisionHistoryLimit" "minReadySeconds") }}
  {{- if not $values.autoscaling.enabled }}
  replicas: {{ $values.replicas }}
  {{- end }}
  selector:
    matchLabels:
      app: {{ $name }}
  strategy:
    {{- $values.strategy | default (dict "rollingUpdate" (dict "maxUnavailable" 0)) | toYaml | nindent 4 }}
  template:
    metadata:
      {{- $_ := set $labels "skald/entrypoint" (include "skald.name" .) }}
      {{- $checksum := print (toJson $values.basicAuth) (include "skald.secretsChecksum" (list . $values .Values.tls.existingSecret)) }}
      {{- $annotations := dict "checksum/config" (sha256sum $config) "checksum/secrets" (sha256sum $checksum) }}
      {{- include "skald.podMetadata" (list . $values $labels $annotations) | nindent 6 }}
    spec:
      {{- include "skald.podFields" (list . $values $name (dict "terminationGracePeriodSeconds" (include "skald.shutdownDelaySeconds" $values | add 55))) | nindent 6 }}
      containers:
        - name: nginx
          {{- include "skald.containerFields" (list . $values "gateway") | nindent 10 }}
          command: ["nginx", "-c", "/etc/skald/nginx/nginx.conf", "-g", "daemon off;"]
          {{- range $key, $field := dict "extraArgs" "args" "extraEnv" "env" "extraEnvFrom" "envFrom" }}
          {{- with get $values $key }}
          {{ $field }}:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          {{- end }}
          ports:
            - name: http
              containerPort: 8080
            - name: otlp-grpc
              containerPort: 4317
          volumeMounts:
            - name: config
              mountPath: /etc/skald/nginx
              readOnly: true
            - name: temporary
              mountPath: /tmp
            {{- range $volume, $_ := $secrets }}
            - name: {{ $volume }}
              mountPath: /etc/skald/{{ $volume }}
              readOnly: true
            {{- end }}
            {{- include "skald.items" (list 12 $values.extraVolumeMounts) }}
        {{- include "skald.addedContainers" (list 8 $values "extraContainers") }}
      volumes:
        - name: config
          configMap:
            name: {{ $name }}
        - name: temporary
          emptyDir: {}
        {{- range $volume, $secret := $secrets }}
        - name: {{ $volume }}
          secret:
            secretName: {{ $secret }}
        {{- end }}
        {{- include "skald.items" (list 8 $values.extraVolumes) }}
---
apiVersion: v1
kind: ConfigMap
{{ include "skald.metadata" (list . $name) }}
data:
  nginx.conf: |
    {{- nindent 4 $config }}
{{- with $values.basicAuth.username }}
---
apiVersion: v1
kind: Secret
{{ include "skald.metadata" (list $ $name) }}
stringData:
  # Not hashed: nginx would compute a slow hash for every push, and the collector's Secret contains the plaintext
  # password anyway.
  .htpasswd: {{ printf "%s:{PLAIN}%s" . $values.basicAuth.password | quote }}
{{- end }}
{{ include "skald.scaling" (list . $values $name) }}
{{- end }}
