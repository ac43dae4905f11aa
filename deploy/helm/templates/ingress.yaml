{{- if .Values.ingress.enabled }}
apiVersion: networking.k8s.io/v1
kind: Ingress
{{ include "skald.metadata" (list . (include "skald.name" .)) }}
  {{- $defaults := empty .Values.tls.existingSecret | ternary dict (dict "nginx.ingress.kubernetes.io/backend-protocol" "HTTPS") }}
  {{- if .Values.auth.oidc.client_id }}
  {{- /* Sign-in returns the ID token in cookies, which exceed the default buffer for response headers. */}}
  {{- $_ := set $defaults "nginx.ingress.kubernetes.io/proxy-buffer-size" "32k" }}
  {{- $_ := set $defaults "nginx.ingress.kubernetes.io/proxy-busy-buffers-size" "64k" }}
  {{- end }}
  {{- with mergeOverwrite $defaults .Values.ingress.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- with .Values.ingress.ingressClassName }}
  ingressClassName: {{ . }}
  {{- end }}
  {{- with .Values.ingress.tls }}
  tls:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  rules:
    {{- range .Values.ingress.hosts }}
    - host: {{ . | quote }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service:
                name: {{ include "skald.name" $ }}
                port:
                  name: http
    {{- end }}
{{- end }}
