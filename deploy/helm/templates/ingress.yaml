{{- include "skald.prepare" . }}
{{- $name := include "skald.name" . }}
{{- $annotations := empty .Values.tls.existingSecret | ternary dict (dict "nginx.ingress.kubernetes.io/backend-protocol" "HTTPS") }}
{{- if .Values.auth.oidc.client_id }}
{{- /* Sign-in returns the ID token in cookies, which exceed the default buffer for response headers. */}}
{{- $_ := set $annotations "nginx.ingress.kubernetes.io/proxy-buffer-size" "32k" }}
{{- $_ := set $annotations "nginx.ingress.kubernetes.io/proxy-busy-buffers-size" "64k" }}
{{- end }}
{{- $ingress := .Values.ingress }}
{{- if ($ingress).enabled }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
{{ include "skald.metadata" (list $ $name $ingress (dict "annotations" $annotations)) }}
spec:
  {{- with $ingress.ingressClassName }}
  ingressClassName: {{ . }}
  {{- end }}
  {{- with $ingress.tls }}
  tls:
    {{- tpl (toYaml .) $ | nindent 4 }}
  {{- end }}
  rules:
    {{- range $ingress.hosts }}
    {{- $rule := kindIs "string" . | ternary (dict "host" .) . }}
    - host: {{ tpl ($rule.host | default "") $ | quote }}
      http:
        paths:
          {{- range $rule.paths | default (list dict) }}
          - path: {{ .path | default "/" | quote }}
            pathType: {{ .pathType | default "Prefix" }}
            backend:
              service:
                name: {{ $name }}
                port:
                  name: http
          {{- end }}
    {{- end }}
{{- end }}
{{- range $suffix, $route := .Values.route }}
{{- if $route.enabled }}
{{- $backend := dict "name" $name "port" 3100 }}
---
apiVersion: {{ $route.apiVersion | default "gateway.networking.k8s.io/v1" }}
kind: HTTPRoute
{{ include "skald.metadata" (list $ (printf "%s-%s" $name $suffix) $route) }}
spec:
  {{- $rule := set (pick $route "matches" "filters" "timeouts") "backendRefs" (list $backend) }}
  {{- $spec := set (pick $route "parentRefs" "hostnames") "rules" (append ($route.additionalRules | default list) $rule) }}
  {{- tpl (toYaml $spec) $ | nindent 2 }}
{{- end }}
{{- end }}
