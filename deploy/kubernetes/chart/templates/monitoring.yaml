{{- if .Values.podMonitors }}
{{- $shown := printf "%s-prometheus" .Release.Name }}
{{- range $component := list "coordinator" "worker" "gateway" }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $.Release.Name }}-{{ $component }}
  labels: {{- include "roost.labels" (dict "root" $ "component" $component) | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "roost.labels" (dict "root" $ "component" $component) | nindent 6 }}
  podMetricsEndpoints:
    {{- range $port := ternary (list "metrics" "sidecar-metrics") (list "metrics") (eq $component "worker") }}
    - port: {{ $port }}
      interval: 5s
      {{- if $.Values.tls.enabled }}
      scheme: https
      tlsConfig:
        serverName: localhost # pods are scraped by IP address, and every certificate also includes this name
        ca: {secret: {name: {{ $shown }}, key: ca.crt}}
        cert: {secret: {name: {{ $shown }}, key: tls.crt}}
        keySecret: {name: {{ $shown }}, key: tls.key}
      {{- if and (eq $component "gateway") $.Values.gateway.tokens }}
      authorization: {credentials: {name: {{ $.Values.gateway.tokens }}, key: prometheus}}
      {{- end }}
      {{- end }}
      {{- if and (eq $component "gateway") (include "roost.metrics-secret" $) }}
      authorization: {credentials: {name: {{ include "roost.metrics-secret" $ }}, key: token}}
      {{- end }}
      relabelings:
        - {sourceLabels: [__meta_kubernetes_pod_container_name], regex: sidecar, targetLabel: job, replacement: roost-gossip}
        - {sourceLabels: [__meta_kubernetes_pod_container_name], regex: (coordinator|worker|gateway), targetLabel: job, replacement: roost-$1}
        - {sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
    {{- end }}
{{- end }}
{{- if .Values.tls.enabled }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $shown }}
  labels: {{- include "roost.labels" (dict "root" . "component" "prometheus") | nindent 4 }}
spec:
  secretName: {{ $shown }}
  issuerRef: {{- toYaml .Values.tls.issuer | nindent 4 }}
  uris: ["spiffe://{{ .Values.tls.trustDomain }}/client/prometheus"]
  usages: [digital signature, client auth]
{{- end }}
{{- end }}
