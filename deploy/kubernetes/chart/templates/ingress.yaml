{{- $ingress := .Values.ingress | default dict }}
{{- $name := printf "%s-gateway" .Release.Name }}
{{- $has_tls := not (empty (include "roost.gateway-tls" .)) }}
{{- $labels := include "roost.labels" (dict "root" . "component" "gateway") }}
{{- if and (not (or $ingress.hosts $ingress.grpcHosts)) (or $ingress.className $ingress.tlsSecret $ingress.annotations $ingress.parentRefs) }}
{{- fail "ingress.hosts is empty: list the Ingress's host names there, or remove the other ingress values" }}
{{- end }}
{{- range $port, $hosts := dict "http" $ingress.hosts "grpc" $ingress.grpcHosts }}
{{- $is_grpc := eq $port "grpc" }}
{{- if and $hosts $ingress.parentRefs }}
---
apiVersion: gateway.networking.k8s.io/v1
kind: {{ ternary "GRPCRoute" "HTTPRoute" $is_grpc }}
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
  {{- with $ingress.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  parentRefs: {{ toJson $ingress.parentRefs }}
  hostnames: {{ toJson $hosts }}
  rules:
    - backendRefs: [{name: {{ $name }}, port: {{ ternary 9080 8080 $is_grpc }}}]
      {{- if not $is_grpc }}
      timeouts: {request: 0s} # a response may take minutes
      {{- end }}
{{- else if $hosts }}
{{- $protocol := ternary (ternary "GRPCS" "GRPC" $has_tls) (ternary "HTTPS" "" $has_tls) $is_grpc }}
{{- $backend := ternary dict (dict "nginx.ingress.kubernetes.io/backend-protocol" $protocol) (empty $protocol) }}
{{- $given := $ingress.annotations | default dict }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ $name }}{{ if $is_grpc }}-grpc{{ end }}
  labels: {{- $labels | nindent 4 }}
  {{- with ternary (merge dict $backend $given) (merge dict $given $backend) $is_grpc }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- with $ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  {{- with $ingress.tlsSecret }}
  tls: [{secretName: {{ quote . }}, hosts: {{ toJson $hosts }}}]
  {{- end }}
  rules:
    {{- range $hosts }}
    {{- if and $is_grpc (has . ($ingress.hosts | default list)) }}{{ fail (printf "ingress.grpcHosts: %s is in ingress.hosts too; gRPC needs a name of its own" .) }}{{ end }}
    - host: {{ quote . }}
      http:
        paths: [{path: /, pathType: Prefix, backend: {service: {name: {{ $name }}, port: {name: {{ $port }}}}}}]
    {{- end }}
{{- end }}
{{- end }}
