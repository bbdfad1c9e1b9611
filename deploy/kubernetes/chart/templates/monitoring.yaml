{{- $extra := .Values.monitoringLabels | default dict }}
{{- if .Values.prometheusRules }}
{{- $groups := list }}
{{- range $path, $_ := .Files.Glob "files/*.rules.yml" }}{{ $groups = concat $groups ($.Files.Get $path | fromYaml).groups }}{{ end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}
  labels: {{- merge (include "roost.labels" (dict "root" . "component" "prometheus") | fromYaml) $extra | toYaml | nindent 4 }}
spec:
  groups: {{- toYaml $groups | nindent 4 }}
{{- end }}
{{- if .Values.grafanaDashboards }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-dashboards
  labels: {{- merge (include "roost.labels" (dict "root" . "component" "grafana") | fromYaml) $extra (dict "grafana_dashboard" "1") | toYaml | nindent 4 }}
data: # without indentation, since `kubectl apply` copies it into an annotation of at most 256 KiB
  {{- range $path, $_ := .Files.Glob "files/*.json" }}
  roost-{{ base $path }}: {{ $.Files.Get $path | fromJson | toRawJson | toJson }}
  {{- end }}
{{- end }}
{{- if .Values.podMonitors }}
{{- $shown := printf "%s-prometheus" .Release.Name }}
{{- range $component := list "coordinator" "worker" "gateway" }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $.Release.Name }}-{{ $component }}
  labels: {{- merge (include "roost.labels" (dict "root" $ "component" $component) | fromYaml) $extra | toYaml | nindent 4 }}
spec:
  selector:
    {{- if eq $component "worker" }}
    {{- include "roost.all-workers" $ | nindent 4 }}
    {{- else }}
    matchLabels: {{- include "roost.labels" (dict "root" $ "component" $component) | nindent 6 }}
    {{- end }}
  podMetricsEndpoints:
    {{- range $port := ternary (list "metrics" "sidecar-metrics") (list "metrics") (eq $component "worker") }}
    - port: {{ $port }}
      interval: 5s
      {{- if $.Values.tls.enabled }}
      scheme: https
      tlsConfig:
        serverName: localhost # pods are scraped by IP address, and every certificate also includes this name
        ca: {secret: {name: {{ $shown }}, key: ca.crt}}
      {{- end }}
      authorization: {credentials: {{ include "roost.metrics-token" $ }}}
      relabelings:
        - {sourceLabels: [__meta_kubernetes_pod_container_name], regex: sidecar, targetLabel: job, replacement: roost-gossip}
        - {sourceLabels: [__meta_kubernetes_pod_container_name], regex: (coordinator|worker|gateway), targetLabel: job, replacement: roost-$1}
        - {sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
    {{- end }}
{{- end }}
{{- if .Values.tls.enabled }}
---
apiVersion: cert-manager.io/v1
kind: Certificate # its Secret gives Prometheus the issuer's CA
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
