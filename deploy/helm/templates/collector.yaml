{{- if .Values.promtail.enabled }}
{{- $name := include "skald.collectorName" . }}
{{- $role := printf "%s-%s" .Release.Namespace $name }}
{{- $values := .Values.promtail }}
{{- $client := include "skald.clientAuth" . | fromYaml }}
{{- $secrets := dict }}
{{- with $client }}{{ $_ := set $secrets "client" (dict "secretName" (.existingSecret | default $name)) }}{{ end }}
{{- with .Values.tls.existingSecret }}
{{- $_ := set $secrets "tls" (dict "secretName" . "items" (list (dict "key" "ca.crt" "path" "ca.crt"))) }}
{{- end }}
apiVersion: apps/v1
kind: DaemonSet
{{ include "skald.metadata" (list . $name (dict "app" $name "app.kubernetes.io/component" "collector")) }}
spec:
  selector:
    matchLabels:
      app: {{ $name }}
  updateStrategy:
    rollingUpdate:
      maxUnavailable: 10%
  template:
    metadata:
      labels:
        {{- $labels := dict "app" $name "app.kubernetes.io/component" "collector" }}
        {{- merge $labels (include "skald.labels" . | fromYaml) ($values.podLabels | default dict) | toYaml | nindent 8 }}
      annotations:
        {{- $checksum := print (toJson $client) (include "skald.secretsChecksum" (list . $values $client.existingSecret .Values.tls.existingSecret)) }}
        {{- $annotations := dict "checksum/config" (include "skald.collectorConfig" . | sha256sum) "checksum/secrets" (sha256sum $checksum)
          "prometheus.io/scrape" "true" "prometheus.io/port" "9080" }}
        {{- mergeOverwrite $annotations ($values.podAnnotations | default dict) | toYaml | nindent 8 }}
    spec:
      serviceAccountName: {{ $name }}
      terminationGracePeriodSeconds: {{ $values.terminationGracePeriodSeconds | default 30 }}
      {{- include "skald.scheduling" (list . $values $name) | nindent 6 }}
      securityContext:
        # Container log files are owned by root.
        runAsUser: 0
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: promtail
          {{- include "skald.image" (list . .Values.loki.image) | nindent 10 }}
          command: ["/usr/bin/skald-collector"]
          args:
            {{- concat (list "-config.file=/etc/promtail/promtail.yaml") ($values.extraArgs | default list) | toYaml | nindent 12 }}
          env:
            # Restricts discovery to the pods on this node.
            - name: HOSTNAME
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
            {{- with $values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with $values.extraEnvFrom }}
          envFrom:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          ports:
            - name: http
              containerPort: 9080
          readinessProbe:
            httpGet:
              path: /ready
              port: http
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 5
          livenessProbe:
            tcpSocket:
              port: http
            initialDelaySeconds: 10
            periodSeconds: 10
            failureThreshold: 6
          resources:
            {{- toYaml .Values.promtail.resources | nindent 12 }}
          {{- include "skald.containerSecurityContext" . | nindent 10 }}
          volumeMounts:
            - name: config
              mountPath: /etc/promtail
              readOnly: true
            - name: logs
              mountPath: /var/log/pods
              readOnly: true
            - name: docker
              mountPath: /var/lib/docker/containers
              readOnly: true
            - name: positions
              mountPath: /run/promtail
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
        - name: logs
          hostPath:
            path: /var/log/pods
        # With the Docker runtime, /var/log/pods contains symlinks to these files.
        - name: docker
          hostPath:
            path: /var/lib/docker/containers
            type: DirectoryOrCreate
        # The positions file and the spool must outlive the pod.
        - name: positions
          hostPath:
            path: /var/lib/skald-collector/{{ $role }}
            type: DirectoryOrCreate
        {{- range $volume, $secret := $secrets }}
        - name: {{ $volume }}
          secret:
            {{- toYaml $secret | nindent 12 }}
        {{- end }}
        {{- with $values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- with $client.password }}
---
apiVersion: v1
kind: Secret
{{ include "skald.metadata" (list $ $name) }}
stringData:
  password: {{ quote . }}
{{- end }}
---
apiVersion: v1
kind: ConfigMap
{{ include "skald.metadata" (list . (print $name "-config")) }}
data:
  promtail.yaml: |
    {{- include "skald.collectorConfig" . | nindent 4 }}
---
apiVersion: v1
kind: ServiceAccount
{{ include "skald.metadata" (list . $name) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $role }}
  labels:
    {{- include "skald.labels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [pods, events]
    verbs: [get, list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $role }}
  labels:
    {{- include "skald.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $role }}
subjects:
  - kind: ServiceAccount
    name: {{ $name }}
    namespace: {{ .Release.Namespace }}
---
# Leader election: only the collector that holds the Lease ships the cluster's events.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
{{ include "skald.metadata" (list . $name) }}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, create, update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
{{ include "skald.metadata" (list . $name) }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}
subjects:
  - kind: ServiceAccount
    name: {{ $name }}
    namespace: {{ .Release.Namespace }}
{{- end }}
