{{- $labels := dict "root" . "component" "gateway" }}
{{- $name := printf "%s-gateway" .Release.Name }}
{{- $pod := dict "root" . "component" "gateway" "values" .Values.gateway "spreads" true }}
{{- $preStop := int (dig "preStopSeconds" 5 .Values.gateway) }}
{{- if and .Values.gateway.tokens (not .Values.tls.enabled) }}
{{- fail "gateway.tokens needs tls.enabled=true: a gateway does not accept tokens in plain text" }}
{{- end }}
{{- if and .Values.gateway.requireKeys .Values.coordinator.enabled (not .Values.tls.enabled) (not (include "roost.has-database" .)) }}
{{- fail "gateway.requireKeys needs a database for the keys: set coordinator.databaseSecret, or run one coordinator with storage" }}
{{- end }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "roost.labels" $labels | nindent 4 }}
  {{- with .Values.gateway.serviceAnnotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.gateway.service }}
  selector: {{- include "roost.labels" $labels | nindent 4 }}
  ports: [{name: http, port: 8080{{ if .Values.tls.enabled }}, appProtocol: https{{ end }}}, {name: grpc, port: 9080{{ if not .Values.tls.enabled }}, appProtocol: kubernetes.io/h2c{{ end }}}]
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- include "roost.labels" $labels | nindent 4 }}
spec:
  {{- if le (int .Values.gateway.mostReplicas) (int .Values.gateway.replicas) }}
  replicas: {{ .Values.gateway.replicas }}
  {{- end }}
  strategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 0}} # a new pod may be unable to get the keys
  minReadySeconds: 30 # until a lone coordinator is back from the same upgrade; a pod of 0.5.0 does not wait to store its usage records
  selector:
    matchLabels: {{- include "roost.labels" $labels | nindent 6 }}
  template:
    metadata: {{- include "roost.pod-metadata" $pod | nindent 6 }}
    spec:
      {{- include "roost.pod" $pod | nindent 6 }}
      terminationGracePeriodSeconds: {{ add $preStop (include "roost.gateway-drain" .) 45 }} # preStop, the drain, the hand-over of stored responses, and time to exit
      containers:
        - name: gateway
          {{- include "roost.container" (dict "root" . "image" "gateway") | nindent 10 }}
          {{- include "roost.env" (dict "defaults" (include "roost.gateway-env" .) "values" .Values.gateway) | nindent 10 }}
          ports: [{name: http, containerPort: 8080}, {name: grpc, containerPort: 9080}, {name: metrics, containerPort: 9180}]
          {{- include "roost.probes" (dict "root" . "port" 9080 "service" "roost.Ready") | nindent 10 }}
          {{- include "roost.pre-stop" (dict "seconds" $preStop) | nindent 10 }}
          resources: {{- toYaml .Values.gateway.resources | nindent 12 }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            - {name: state, mountPath: /var/lib/roost/state}
            {{- if .Values.tenants }}
            - {name: tenants, mountPath: /tenants, readOnly: true}
            {{- end }}
            {{- if .Values.tls.enabled }}
            - {name: certificates, mountPath: /certificates, readOnly: true}
            {{- end }}
            {{- if include "roost.metrics-secret" . }}
            - {name: metrics-token, mountPath: /metrics-token, readOnly: true}
            {{- end }}
            {{- if .Values.gateway.tokens }}
            - {name: tokens, mountPath: /tokens, readOnly: true}
            {{- end }}
            {{- with .Values.gateway.volumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        {{- with .Values.gateway.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        - {name: tmp, emptyDir: {sizeLimit: 64Mi}}
        - {name: state, emptyDir: {sizeLimit: 512Mi}} # survives a restart of the container, but not of the pod
        {{- if .Values.tenants }}
        - {name: tenants, configMap: {name: {{ .Release.Name }}-tenants}}
        {{- end }}
        {{- with include "roost.metrics-secret" . }}
        - {name: metrics-token, secret: {secretName: {{ . }}, defaultMode: 0440}}
        {{- end }}
        {{- if .Values.gateway.tokens }}
        - {name: tokens, secret: {secretName: {{ .Values.gateway.tokens }}, defaultMode: 0440}}
        {{- end }}
        {{- if .Values.tls.enabled }}
        {{- $names := list $name (printf "%s.%s.svc" $name .Release.Namespace) (printf "%s.%s" $name (include "roost.domain" .)) }}
        {{- $names = concat $names ((.Values.ingress).hosts | default list) ((.Values.ingress).grpcHosts | default list) (.Values.tls.gatewayNames | default list) | uniq | join "," }}
        {{- include "roost.certificates" (dict "root" . "role" "gateway" "holder" $name "names" $names) | nindent 8 }}
        {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "roost.labels" $labels | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "roost.labels" $labels | nindent 6 }}
{{- if gt (int .Values.gateway.mostReplicas) (int .Values.gateway.replicas) }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: {{ $name }}
  labels: {{- include "roost.labels" $labels | nindent 4 }}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: {{ $name }}}
  minReplicas: {{ .Values.gateway.replicas }}
  maxReplicas: {{ .Values.gateway.mostReplicas }}
  metrics: [{type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 70}}}]
{{- end }}
{{- with ternary "" (include "roost.metrics-secret" .) (not (empty .Values.gateway.metricsTokenSecret)) }}
{{- $token := dig "data" "token" (randAlphaNum 43 | b64enc) (lookup "v1" "Secret" $.Release.Namespace .) }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ . }}
  labels: {{- include "roost.labels" $labels | nindent 4 }}
data:
  token: {{ $token | quote }}
{{- end }}

{{- /* The name of the Secret with the token that Prometheus needs, if any. With TLS, it has a certificate or a token of gateway.tokens. */}}
{{- define "roost.metrics-secret" }}
{{- if and .Values.gateway.requireKeys (not .Values.tls.enabled) }}{{ .Values.gateway.metricsTokenSecret | default (printf "%s-metrics-token" .Release.Name) }}{{ end }}
{{- end }}

{{- /* The drain timeout in whole seconds. A variable in gateway.env overrides gateway.drainSeconds. */}}
{{- define "roost.gateway-drain" }}
{{- $seconds := dig "drainSeconds" 1200 .Values.gateway }}
{{- range .Values.gateway.env }}
{{- if and (eq .name "ROOST_GATEWAY_DRAIN_TIMEOUT_S") .value }}{{ $seconds = .value }}{{ end }}
{{- end }}
{{- if and (kindIs "string" $seconds) (not (regexMatch "^[0-9.]+$" $seconds)) }}
{{- fail "gateway.env: give ROOST_GATEWAY_DRAIN_TIMEOUT_S as a plain number of seconds, because the chart computes the pod's grace period from it" }}
{{- end }}
{{- ceil $seconds | int }}
{{- end }}

{{- define "roost.gateway-env" }}
{{- $coordinators := ternary (include "roost.coordinators" (dict "root" . "from" 0 "to" .Values.coordinator.replicas)) "" .Values.coordinator.enabled }}
- name: ROOST_GATEWAY_CLUSTER
  value: "roost://{{ $coordinators }}/{{ include "roost.first-sidecars" . | replace "," ":7846," }}:7846"
- {name: ROOST_GATEWAY_DRAIN_TIMEOUT_S, value: {{ include "roost.gateway-drain" . | quote }}}
- {name: ROOST_GATEWAY_LOG_FORMAT, value: json}
- {name: ROOST_GATEWAY_STATE_DIR, value: /var/lib/roost/state}
{{- if .Values.gateway.requireKeys }}
- {name: ROOST_GATEWAY_REQUIRE_KEYS, value: "true"}
{{- end }}
{{- if include "roost.metrics-secret" . }}
- {name: ROOST_GATEWAY_METRICS_TOKEN_FILE, value: /metrics-token/token}
{{- end }}
{{- if .Values.tenants }}
- {name: ROOST_GATEWAY_TENANTS, value: /tenants/tenants.toml}
{{- end }}
{{- include "roost.trust" (dict "root" . "as" "GATEWAY") | nindent 0 }}
{{- if .Values.tls.enabled }}
- {name: ROOST_GATEWAY_CLUSTER_AUTHORITY, value: /certificates/ca.crt}
{{- end }}
{{- if .Values.gateway.tokens }}
- {name: ROOST_GATEWAY_TOKENS, value: /tokens/tokens}
{{- end }}
{{- end }}
