{{- if include "skald.hasGateway" . }}
{{- $name := printf "%s-gateway" (include "skald.name" .) }}
{{- $values := .Values.gateway }}
{{- $config := tpl (.Files.Get "files/nginx.conf") . }}
{{- $secrets := dict }}
{{- if $values.basicAuth.enabled }}{{ $_ := set $secrets "gateway" ($values.basicAuth.existingSecret | default $name) }}{{ end }}
{{- with .Values.tls.existingSecret }}{{ $_ := set $secrets "tls" . }}{{ end }}
apiVersion: apps/v1
kind: Deployment
{{ include "skald.metadata" (list . $name (dict "app" $name "app.kubernetes.io/component" "gateway")) }}
spec:
  {{- if not $values.autoscaling.enabled }}
  replicas: {{ $values.replicas }}
  {{- end }}
  selector:
    matchLabels:
      app: {{ $name }}
  strategy:
    rollingUpdate:
      maxUnavailable: 0
  template:
    metadata:
      labels:
        {{- $labels := dict "app" $name "app.kubernetes.io/component" "gateway" "skald/entrypoint" (include "skald.name" .) }}
        {{- merge $labels (include "skald.labels" . | fromYaml) ($values.podLabels | default dict) | toYaml | nindent 8 }}
      annotations:
        {{- $checksum := print (toJson $values.basicAuth) (include "skald.secretsChecksum" (list . $values .Values.tls.existingSecret)) }}
        {{- $annotations := dict "checksum/config" (sha256sum $config) "checksum/secrets" (sha256sum $checksum) }}
        {{- merge $annotations ($values.podAnnotations | default dict) | toYaml | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: {{ $values.terminationGracePeriodSeconds | default 60 }}
      {{- include "skald.podSecurityContext" 101 | nindent 6 }}
      {{- include "skald.scheduling" (list . $values $name) | nindent 6 }}
      containers:
        - name: nginx
          {{- include "skald.image" (list . $values.image) | nindent 10 }}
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
          # A new gateway waits for its upstreams. After startup, an upstream failure must not remove it from the
          # Service.
          startupProbe:
            httpGet:
              path: /ready
              port: http
              scheme: {{ include "skald.scheme" . | upper }}
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 1800
          readinessProbe:
            tcpSocket:
              port: http
            periodSeconds: 2
          livenessProbe:
            tcpSocket:
              port: http
          lifecycle:
            # Keep serving until every node has removed this pod from its Service endpoints.
            preStop:
              sleep:
                seconds: 5
          resources:
            {{- toYaml $values.resources | nindent 12 }}
          {{- include "skald.containerSecurityContext" . | nindent 10 }}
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
            {{- with $values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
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
        {{- with $values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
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
