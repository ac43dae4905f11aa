{{- include "skald.prepare" . -}}
{{- if .Values.objectStore.enabled }}
{{- $values := .Values.objectStore }}
{{- $name := printf "%s-object-store" (include "skald.name" .) }}
apiVersion: v1
kind: ConfigMap
{{ include "skald.metadata" (list . $name) }}
data:
  {{- (.Files.Glob "files/object-store/*").AsConfig | nindent 2 }}
---
{{- $labels := dict "app" $name "app.kubernetes.io/component" "object-store" }}
apiVersion: apps/v1
kind: StatefulSet
{{ include "skald.metadata" (list . $name (dict "labels" $labels) $values) }}
spec:
  {{- include "skald.fields" (list 2 $values "revisionHistoryLimit" "minReadySeconds") }}
  serviceName: {{ $name }}
  replicas: 1
  updateStrategy:
    {{- $values.strategy | default (dict "type" "RollingUpdate") | toYaml | nindent 4 }}
  selector:
    matchLabels:
      app: {{ $name }}
  template:
    metadata:
      {{- $annotations := dict
        "checksum/secrets" (include "skald.bucketCredentials" . | sha256sum)
        "checksum/config" ((.Files.Glob "files/object-store/*").AsConfig | sha256sum)
        "prometheus.io/scrape" "true" "prometheus.io/port" "8333" }}
      {{- include "skald.podMetadata" (list . $values $labels $annotations) | nindent 6 }}
    spec:
      {{- include "skald.podFields" (list . $values $name dict) | nindent 6 }}
      containers:
        - name: seaweedfs
          {{- include "skald.containerFields" (list . $values "object-store") | nindent 10 }}
          command: ["sh", "/etc/object-store/start.sh"]
          args: {{ $values.extraArgs | default list | toJson }}
          env:
            {{- concat (include "skald.generatedBucketKey" . | fromYamlArray) ($values.extraEnv | default list) | default list | toYaml | nindent 12 }}
          envFrom:
            - secretRef:
                name: {{ include "skald.name" . }}-bucket
            {{- include "skald.items" (list 12 $values.extraEnvFrom) }}
          volumeMounts:
            - name: data
              mountPath: /data
            - name: config
              mountPath: /etc/object-store
              readOnly: true
            - name: socket
              mountPath: /run/object-store
            # For other Unix sockets.
            - name: temporary
              mountPath: /tmp
            {{- include "skald.items" (list 12 $values.extraVolumeMounts) }}
        - name: s3
          {{- $proxy := merge (pick $values "containerSecurityContext") $values.proxy }}
          {{- include "skald.containerFields" (list . $proxy "object-store-proxy") | nindent 10 }}
          command: ["nginx", "-c", "/etc/object-store/nginx.conf", "-g", "daemon off;"]
          ports:
            - name: s3
              containerPort: 8333
          volumeMounts:
            - name: config
              mountPath: /etc/object-store
              readOnly: true
            - name: socket
              mountPath: /run/object-store
            - name: proxy-temporary
              mountPath: /tmp
        {{- include "skald.addedContainers" (list 8 $values "extraContainers") }}
      volumes:
        - name: config
          configMap:
            name: {{ $name }}
        - name: socket
          emptyDir: {}
        - name: temporary
          emptyDir: {}
        - name: proxy-temporary
          emptyDir: {}
        {{- with include "skald.dataVolume" ($values.persistence | default dict) }}
        {{- nindent 8 . }}
        {{- end }}
        {{- include "skald.items" (list 8 $values.extraVolumes) }}
  {{- if not (include "skald.dataVolume" $values.persistence) }}
  {{- include "skald.volumeClaim" $values.persistence | nindent 2 }}
  {{- end }}
---
apiVersion: v1
kind: Service
{{ include "skald.metadata" (list . $name) }}
spec:
  selector:
    app: {{ $name }}
  ports:
    - name: s3
      port: 8333
      targetPort: s3
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "skald.metadata" (list . $name) }}
spec:
  podSelector:
    matchLabels:
      app: {{ $name }}
  policyTypes: ["Ingress"]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              skald/member: {{ include "skald.name" . }}
        # For the usage of the volume, at /metrics.
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: {{ .Values.monitoring.namespace }}
      ports:
        - port: s3
{{- end }}
