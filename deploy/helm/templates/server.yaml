{{- include "skald.prepare" . -}}
{{- $name := include "skald.name" . }}
{{- $credentials := include "skald.bucketCredentials" . }}
{{- range $component := include "skald.components" . | fromYamlArray }}
{{- $values := include "skald.serverValues" (list $ .key) | fromYaml }}
{{- $labels := dict "app" .name "app.kubernetes.io/component" .target "skald/member" $name }}
{{- $state := empty .stateful | ternary dict (dict "skald/storage" (include "skald.config" $ | fromYaml | include "skald.storageLocation")) }}
{{- $ruleDirectories := has "ruler" .roles | ternary $.Values.ruler.directories dict }}
---
apiVersion: apps/v1
kind: {{ empty .stateful | ternary "Deployment" "StatefulSet" }}
{{ include "skald.metadata" (list $ .name (dict "labels" $labels "annotations" $state) $values) }}
spec:
  {{- include "skald.fields" (list 2 $values "revisionHistoryLimit" "minReadySeconds") }}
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
  updateStrategy:
    {{- $values.strategy | default (dict "type" "RollingUpdate") | toYaml | nindent 4 }}
  {{- if not (include "skald.dataVolume" $values.persistence) }}
  {{- include "skald.volumeClaim" $values.persistence | nindent 2 }}
  {{- end }}
  {{- else }}
  strategy:
    {{- $values.strategy | default (dict "rollingUpdate" (dict "maxUnavailable" 0)) | toYaml | nindent 4 }}
  {{- end }}
  template:
    metadata:
      {{- if has "query-frontend" .roles }}{{ $_ := set $labels "skald/entrypoint" $name }}{{ end }}
      {{- if has "distributor" .roles }}{{ $_ := set $labels "skald/distributor" $name }}{{ end }}
      {{- $annotations := dict
        "checksum/config" (include "skald.config" $ | sha256sum)
        "checksum/secrets" (print $credentials (include "skald.secretsChecksum" (list $ $values $.Values.gossip.existingSecret $.Values.auth.oidc.existingSecret $.Values.auth.oidc.existingCaSecret)) | sha256sum)
        "prometheus.io/scrape" "true" "prometheus.io/port" "3100" "prometheus.io/scheme" (include "skald.scheme" $) }}
      {{- include "skald.podMetadata" (list $ $values $labels $annotations) | nindent 6 }}
    spec:
      {{- /* Only the ruler uses the Kubernetes API. Ingesters need time to flush on shutdown. */}}
      {{- $defaults := dict
        "serviceAccountName" (include "skald.serviceAccountName" $)
        "automountServiceAccountToken" (and (has "ruler" .roles) (not $.Values.rbac.namespaced))
        "terminationGracePeriodSeconds" (empty .stateful | ternary 55 295 | add (include "skald.shutdownDelaySeconds" $values)) }}
      {{- include "skald.podFields" (list $ $values .name $defaults) | nindent 6 }}
      containers:
        - name: skald
          {{- include "skald.containerFields" (list $ $values "server") | nindent 10 }}
          args:
            {{- concat (list "serve" "--config.file=/etc/loki/loki.yaml" (print "--target=" .target)) ($values.extraArgs | default list) | toYaml | nindent 12 }}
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
            {{- /* Empty before Kubernetes 1.35. An ingester's zone also decides where replicas go, so it is a choice. */}}
            {{- if or (not .stateful) (dig "zoneAwareReplication" "enabled" false $values) }}
            - name: SKALD_INGESTER__LIFECYCLER__AVAILABILITY_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            {{- end }}
            {{- with include "skald.generatedBucketKey" $ }}
            {{- nindent 12 . }}
            {{- end }}
            {{- include "skald.items" (list 12 $values.extraEnv) }}
          {{- with concat (empty $credentials | ternary (list) (list (dict "secretRef" (dict "name" (print $name "-bucket"))))) $values.extraEnvFrom }}
          envFrom:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          ports:
            - name: http
              containerPort: 3100
            {{- if or (has "distributor" .roles) (has "query-frontend" .roles) }}
            - name: otlp-grpc
              containerPort: 4317
            {{- end }}
            - name: grpc
              containerPort: 9095
            - name: gossip
              containerPort: 7946
              protocol: UDP
          {{- $secrets := dict }}
          {{- if include "skald.hasBucket" $ }}
          {{- $generated := dict "secretName" (print $name "-keys") "items" (list (dict "key" "gossip" "path" "key")) }}
          {{- $_ := set $secrets "gossip" (empty $.Values.gossip.existingSecret | ternary $generated (dict "secretName" $.Values.gossip.existingSecret)) }}
          {{- end }}
          {{- if include "skald.hasAuthFile" $ }}
          {{- $_ := set $secrets "auth" (dict "secretName" ($.Values.auth.existingSecret | default (print $name "-auth"))) }}
          {{- end }}
          {{- if include "skald.generatesMetricsToken" $ }}
          {{- $_ := set $secrets "metrics" (dict "secretName" (print $name "-keys") "items" (list (dict "key" "metrics" "path" "token"))) }}
          {{- end }}
          {{- with $.Values.tls.existingSecret }}{{ $_ := set $secrets "tls" (dict "secretName" .) }}{{ end }}
          {{- range $volume, $secret := include "skald.oidcSecrets" $ | fromYaml }}{{ $_ := set $secrets $volume (dict "secretName" $secret) }}{{ end }}
          volumeMounts:
            - name: config
              mountPath: /etc/loki
              readOnly: true
            - name: data
              mountPath: /loki
            {{- range $tenant, $_ := $ruleDirectories }}
            - name: rules-{{ sha256sum $tenant | trunc 8 }}
              mountPath: /etc/skald/rules/{{ $tenant }}
              readOnly: true
            {{- end }}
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
            name: {{ $name }}-config
        {{- with include "skald.dataVolume" ($values.persistence | default dict) }}
        {{- nindent 8 . }}
        {{- end }}
        {{- range $tenant, $_ := $ruleDirectories }}
        - name: rules-{{ sha256sum $tenant | trunc 8 }}
          configMap:
            name: {{ $name }}-rules-{{ sha256sum $tenant | trunc 8 }}
        {{- end }}
        {{- range $volume, $secret := $secrets }}
        - name: {{ $volume }}
          secret:
            {{- toYaml $secret | nindent 12 }}
        {{- end }}
        {{- include "skald.items" (list 8 $values.extraVolumes) }}
{{ include "skald.scaling" (list $ $values .name) }}
{{- end }}
