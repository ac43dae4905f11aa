{{- include "skald.prepare" . -}}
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
{{- /* The journal is below one of these. Creating /var/log/journal itself would make journald keep its logs on disk. */}}
{{- $journals := dict "var-log" "/var/log" "run-log" "/run/log" }}
{{- range $values.extraVolumeMounts }}{{ $_ := unset $journals (trimAll "/" .mountPath | replace "/" "-") }}{{ end }}
{{- $labels := dict "app" $name "app.kubernetes.io/component" "collector" }}
apiVersion: apps/v1
kind: DaemonSet
{{ include "skald.metadata" (list . $name (dict "labels" $labels) $values) }}
spec:
  {{- include "skald.fields" (list 2 $values "revisionHistoryLimit" "minReadySeconds") }}
  selector:
    matchLabels:
      app: {{ $name }}
  updateStrategy:
    {{- $values.strategy | default (dict "rollingUpdate" (dict "maxUnavailable" "10%")) | toYaml | nindent 4 }}
  template:
    metadata:
      {{- $checksum := print (toJson $client) (include "skald.secretsChecksum" (list . $values $client.existingSecret .Values.tls.existingSecret)) }}
      {{- $annotations := dict "checksum/config" (include "skald.collectorConfig" . | sha256sum) "checksum/secrets" (sha256sum $checksum)
        "prometheus.io/scrape" "true" "prometheus.io/port" "9080" }}
      {{- include "skald.podMetadata" (list . $values $labels $annotations) | nindent 6 }}
    spec:
      {{- include "skald.podFields" (list . $values $name (dict "serviceAccountName" $name "automountServiceAccountToken" true)) | nindent 6 }}
      containers:
        - name: promtail
          {{- include "skald.containerFields" (list . $values "collector") | nindent 10 }}
          command: ["/usr/bin/skald-collector"]
          args:
            {{- concat (list "-config.file=/etc/promtail/promtail.yaml") ($values.extraArgs | default list) | toYaml | nindent 12 }}
          env:
            # Restricts discovery to the pods on this node.
            - name: HOSTNAME
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
            {{- include "skald.items" (list 12 $values.extraEnv) }}
          {{- with $values.extraEnvFrom }}
          envFrom:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          ports:
            - name: http
              containerPort: 9080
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
            {{- range $volume, $path := $journals }}
            - name: journal-{{ $volume }}
              mountPath: {{ $path }}
              readOnly: true
            {{- end }}
            - name: positions
              mountPath: /run/promtail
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
        - name: logs
          hostPath:
            path: /var/log/pods
        # With the Docker runtime, /var/log/pods contains symlinks to these files.
        - name: docker
          hostPath:
            path: /var/lib/docker/containers
            type: DirectoryOrCreate
        {{- range $volume, $path := $journals }}
        - name: journal-{{ $volume }}
          hostPath:
            path: {{ $path }}
            type: DirectoryOrCreate
        {{- end }}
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
        {{- include "skald.items" (list 8 $values.extraVolumes) }}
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
{{- if not $values.serviceAccountName }}
---
apiVersion: v1
kind: ServiceAccount
{{ include "skald.metadata" (list . $name) }}
{{- end }}
{{- if .Values.rbac.create }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
{{ include "skald.metadata" (list . $role (dict "isClusterWide" true)) }}
rules:
  - apiGroups: [""]
    resources: [pods, events]
    verbs: [get, list, watch]
  - apiGroups: [batch]
    resources: [jobs]
    verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
{{ include "skald.metadata" (list . $role (dict "isClusterWide" true)) }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $role }}
subjects:
  - kind: ServiceAccount
    name: {{ $values.serviceAccountName | default $name }}
    namespace: {{ .Release.Namespace }}
---
# Leader election: only the collector that holds the Lease ships the cluster's events and reports on its Jobs.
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
    name: {{ $values.serviceAccountName | default $name }}
    namespace: {{ .Release.Namespace }}
{{- end }}
{{- end }}
