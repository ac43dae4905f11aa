{{- if .Values.objectStore.enabled }}
{{- $values := .Values.objectStore }}
{{- $name := printf "%s-object-store" (include "skald.name" .) }}
{{- if not $values.secretAccessKey }}
# Like the gossip key, the secret key is the token of a ServiceAccount without permissions, which Kubernetes generates.
apiVersion: v1
kind: ServiceAccount
{{ include "skald.metadata" (list . $name) }}
automountServiceAccountToken: false
---
apiVersion: v1
kind: Secret
type: kubernetes.io/service-account-token
{{ include "skald.metadata" (list . $name) }}
  annotations:
    kubernetes.io/service-account.name: {{ $name }}
---
{{- end }}
apiVersion: v1
kind: ConfigMap
{{ include "skald.metadata" (list . $name) }}
data:
  {{- (.Files.Glob "files/object-store/*").AsConfig | nindent 2 }}
---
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
        checksum/config: {{ (.Files.Glob "files/object-store/*").AsConfig | sha256sum }}
    spec:
      automountServiceAccountToken: false
      {{- include "skald.podSecurityContext" 10001 | nindent 6 }}
      {{- include "skald.scheduling" (list . $values $name) | nindent 6 }}
      containers:
        - name: seaweedfs
          {{- include "skald.image" (list . $values.image) | nindent 10 }}
          command: ["sh", "/etc/object-store/start.sh"]
          {{- with include "skald.generatedBucketKey" . }}
          env:
            {{- nindent 12 . }}
          {{- end }}
          envFrom:
            - secretRef:
                name: {{ include "skald.name" . }}-bucket
          readinessProbe:
            exec:
              command: ["sh", "/etc/object-store/ready.sh"]
            periodSeconds: 5
            timeoutSeconds: 5
          livenessProbe:
            exec:
              command: ["wget", "-q", "-O", "/dev/null", "http://127.0.0.1:8334/healthz"]
            initialDelaySeconds: 120
            timeoutSeconds: 10
          resources:
            {{- toYaml $values.resources | nindent 12 }}
          {{- include "skald.containerSecurityContext" . | nindent 10 }}
          volumeMounts:
            - name: data
              mountPath: /data
            - name: config
              mountPath: /etc/object-store
              readOnly: true
            # For Unix sockets.
            - name: temporary
              mountPath: /tmp
        - name: s3
          {{- include "skald.image" (list . .Values.gateway.image) | nindent 10 }}
          command: ["nginx", "-c", "/etc/object-store/nginx.conf", "-g", "daemon off;"]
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
          resources:
            requests: {cpu: 10m, memory: 16Mi}
            limits: {memory: 128Mi}
          {{- include "skald.containerSecurityContext" . | nindent 10 }}
          volumeMounts:
            - name: config
              mountPath: /etc/object-store
              readOnly: true
            - name: proxy-temporary
              mountPath: /tmp
      volumes:
        - name: config
          configMap:
            name: {{ $name }}
        - name: temporary
          emptyDir: {}
        - name: proxy-temporary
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
