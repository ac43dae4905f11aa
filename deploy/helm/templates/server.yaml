{{- $name := include "skald.name" . }}
{{- $https := include "skald.scheme" . | upper }}
{{- $credentials := include "skald.bucketCredentials" . }}
{{- range $component := include "skald.components" . | fromYamlArray }}
{{- $values := get $.Values .key | deepCopy }}
{{- include "skald.addGlobalExtras" (list $ $values) }}
---
apiVersion: apps/v1
kind: {{ empty .stateful | ternary "Deployment" "StatefulSet" }}
{{ include "skald.metadata" (list $ .name (dict "app" .name "app.kubernetes.io/component" .target "skald/member" $name)) }}
  {{- if .stateful }}
  annotations:
    skald/storage: {{ include "skald.storageLocation" $ | quote }}
    skald/tenant: {{ quote $.Values.tenant }}
  {{- end }}
spec:
  {{- if not (dig "autoscaling" "enabled" false $values) }}
  replicas: {{ $values.replicas }}
  {{- end }}
  selector:
    matchLabels:
      app: {{ .name }}
  {{- if .stateful }}
  serviceName: {{ $name }}-headless
  # After all ingesters have failed, each waits for the others, so an ordered startup would deadlock.
  podManagementPolicy: Parallel
  {{- include "skald.volumeClaim" $values.persistence | nindent 2 }}
  {{- else }}
  strategy:
    rollingUpdate:
      maxUnavailable: 0
  {{- end }}
  template:
    metadata:
      labels:
        {{- $labels := dict "app" .name "app.kubernetes.io/component" .target "skald/member" $name }}
        {{- if not (include "skald.hasGateway" $) }}{{ $_ := set $labels "skald/entrypoint" $name }}{{ end }}
        {{- merge $labels (include "skald.labels" $ | fromYaml) ($values.podLabels | default dict) $.Values.loki.podLabels | toYaml | nindent 8 }}
      annotations:
        {{- $annotations := dict
          "checksum/config" (include "skald.config" $ | sha256sum)
          "checksum/secrets" (print $credentials (include "skald.secretsChecksum" (list $ $values $.Values.gossip.existingSecret $.Values.auth.oidc.existingSecret $.Values.auth.oidc.existingCaSecret)) | sha256sum)
          "prometheus.io/scrape" "true" "prometheus.io/port" "3100" "prometheus.io/scheme" (lower $https) }}
        {{- mergeOverwrite $annotations $.Values.loki.podAnnotations ($values.podAnnotations | default dict) | toYaml | nindent 8 }}
    spec:
      serviceAccountName: {{ include "skald.serviceAccountName" $ }}
      # Only the ruler uses the Kubernetes API.
      automountServiceAccountToken: {{ has .target (list "all" "ruler") }}
      # Ingesters need time to flush on shutdown.
      terminationGracePeriodSeconds: {{ $values.terminationGracePeriodSeconds | default (empty .stateful | ternary 60 300) }}
      {{- include "skald.podSecurityContext" 10001 | nindent 6 }}
      {{- include "skald.scheduling" (list $ $values .name) | nindent 6 }}
      containers:
        - name: skald
          {{- include "skald.image" (list $ $.Values.loki.image) | nindent 10 }}
          args:
            {{- concat (list "serve" "--config.file=/etc/loki/loki.yaml" (print "--target=" .target)) $values.extraArgs | toYaml | nindent 12 }}
          env:
            - name: SKALD_COMMON__INSTANCE_ADDR
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            # The node name determines an ingester's ring tokens, so it must be stable for a given volume.
            - name: SKALD_MEMBERLIST__NODE_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            {{- if dig "resources" "limits" "memory" "" $values }}
            - name: SKALD_DEFAULT_COMMON__MEMORY_LIMIT
              valueFrom:
                resourceFieldRef:
                  resource: limits.memory
                  divisor: "1"
            {{- end }}
            {{- if dig "zoneAwareReplication" "enabled" false $values }}
            - name: SKALD_INGESTER__LIFECYCLER__AVAILABILITY_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            {{- end }}
            {{- with include "skald.generatedBucketKey" $ }}
            {{- nindent 12 . }}
            {{- end }}
            {{- with $values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with concat (empty $credentials | ternary (list) (list (dict "secretRef" (dict "name" (print $name "-bucket"))))) $values.extraEnvFrom }}
          envFrom:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          ports:
            - name: http
              containerPort: 3100
            {{- if has .target (list "all" "distributor") }}
            - name: otlp-grpc
              containerPort: 4317
            {{- end }}
            - name: grpc
              containerPort: 9095
            - name: gossip
              containerPort: 7946
              protocol: UDP
          readinessProbe:
            httpGet:
              path: /ready
              port: http
              scheme: {{ $https }}
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 6
          # A TCP probe, because /ready fails during a long WAL replay, migration or flush.
          livenessProbe:
            tcpSocket:
              port: http
            initialDelaySeconds: 10
            periodSeconds: 10
            failureThreshold: 6
          lifecycle:
            # Keep serving until every node has removed this pod from its Service endpoints.
            preStop:
              sleep:
                seconds: 5
          resources:
            {{- toYaml $values.resources | nindent 12 }}
          {{- include "skald.containerSecurityContext" $ | nindent 10 }}
          {{- $secrets := dict }}
          {{- if include "skald.hasBucket" $ }}
          {{- $generated := dict "secretName" (print $name "-gossip") "items" (list (dict "key" "token" "path" "key")) }}
          {{- $_ := set $secrets "gossip" (empty $.Values.gossip.existingSecret | ternary $generated (dict "secretName" $.Values.gossip.existingSecret)) }}
          {{- end }}
          {{- if include "skald.hasAuthFile" $ }}
          {{- $_ := set $secrets "auth" (dict "secretName" ($.Values.auth.existingSecret | default (print $name "-auth"))) }}
          {{- end }}
          {{- with $.Values.tls.existingSecret }}{{ $_ := set $secrets "tls" (dict "secretName" .) }}{{ end }}
          {{- range $volume, $secret := include "skald.oidcSecrets" $ | fromYaml }}{{ $_ := set $secrets $volume (dict "secretName" $secret) }}{{ end }}
          volumeMounts:
            - name: config
              mountPath: /etc/loki
              readOnly: true
            - name: data
              mountPath: /loki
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
            name: {{ $name }}-config
        {{- if not .stateful }}
        - name: data
          emptyDir: {}
        {{- end }}
        {{- range $volume, $secret := $secrets }}
        - name: {{ $volume }}
          secret:
            {{- toYaml $secret | nindent 12 }}
        {{- end }}
        {{- with $values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{ include "skald.scaling" (list $ $values .name) }}
{{- end }}
