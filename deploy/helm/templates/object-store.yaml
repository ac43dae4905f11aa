{{- if .Values.objectStore.enabled }}
{{- $values := .Values.objectStore }}
{{- $name := printf "%s-object-store" (include "skald.name" .) }}
apiVersion: apps/v1
kind: StatefulSet
{{ include "skald.metadata" (list . $name) }}
spec:
  serviceName: {{ $name }}
  replicas: 1
  selector:
    matchLabels:
      app: {{ $name }}
  template:
    metadata:
      labels:
        app: {{ $name }}
        app.kubernetes.io/component: object-store
        {{- include "skald.labels" . | nindent 8 }}
      annotations:
        checksum/secrets: {{ include "skald.bucketCredentials" . | sha256sum }}
    spec:
      automountServiceAccountToken: false
      {{- include "skald.podSecurityContext" 10001 | nindent 6 }}
      {{- include "skald.scheduling" (list . $values $name) | nindent 6 }}
      containers:
        - name: seaweedfs
          {{- include "skald.image" (list . $values.image) | nindent 10 }}
          command: ["weed", "mini"]
          args:
            - -dir=/data
            - -ip=127.0.0.1
            - -ip.bind=0.0.0.0
            - -bucket=skald
            - -admin.ui=false
            - -webdav=false
            - -s3.port.iceberg=0
            - -s3.port.lance=0
            - -master.telemetry=false
          envFrom:
            - secretRef:
                name: {{ include "skald.name" . }}-bucket
          ports:
            - name: s3
              containerPort: 8333
          readinessProbe:
            httpGet:
              path: /healthz
              port: s3
            periodSeconds: 2
          livenessProbe:
            tcpSocket:
              port: s3
            initialDelaySeconds: 30
            periodSeconds: 10
          resources:
            {{- toYaml $values.resources | nindent 12 }}
          {{- include "skald.containerSecurityContext" . | nindent 10 }}
          volumeMounts:
            - name: data
              mountPath: /data
            # For Unix sockets.
            - name: temporary
              mountPath: /tmp
      volumes:
        - name: temporary
          emptyDir: {}
  {{- include "skald.volumeClaim" $values.persistence | nindent 2 }}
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
      ports:
        - port: s3
{{- end }}
