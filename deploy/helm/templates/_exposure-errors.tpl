{{/*
Renders an error on its own line for each object that opens Skald beyond the cluster without saying what protects it.
It applies to releases without accounts. Each object answers for itself, because a proxy at an Ingress does not guard a Service.
*/}}
{{- define "skald.exposureErrors" -}}
{{- $exposed := dict -}}
{{- if .Values.ingress.enabled }}{{ $_ := set $exposed "ingress" .Values.ingress }}{{ end -}}
{{- range $name, $route := .Values.route -}}
  {{- if $route.enabled }}{{ $_ := set $exposed (print "route." $name) $route }}{{ end -}}
{{- end -}}

{{- $services := dict "service" .Values.service -}}
{{- range $key := include "skald.activeKeys" . | fromYamlArray -}}
  {{- with (get $.Values $key).service }}{{ $_ := set $services (print $key ".service") . }}{{ end -}}
{{- end -}}
{{- range $path, $service := $services -}}
  {{- $ranges := $service.loadBalancerSourceRanges | default list -}}
  {{- $hasAllowList := and (eq (toString $service.type) "LoadBalancer") $ranges (not (toJson $ranges | contains "/0\"")) -}}
  {{- if and (has $service.type (list "NodePort" "LoadBalancer")) (not $hasAllowList) }}{{ $_ := set $exposed $path $service }}{{ end -}}
{{- end -}}

{{- range $path, $object := $exposed -}}
  {{- /* minikube.yaml vouches for its node, and not for a load balancer that other values put in front of it. */ -}}
  {{- $isBeyondNodes := and (eq (toString $object.protectedBy) "nodeNetwork") (ne (toString $object.type) "NodePort") -}}
  {{- if or (not $object.protectedBy) $isBeyondNodes }}
{{ $path }} would let everyone who reaches it read and write all logs: configure auth, or set {{ $path }}.protectedBy to `proxy` if a proxy authenticates every request, or to `network` if only trusted clients can reach it{{ if $isBeyondNodes }} (`nodeNetwork` protects only a NodePort){{ end }}
  {{- end -}}
{{- end -}}
{{- end -}}
