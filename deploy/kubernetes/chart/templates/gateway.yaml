{{- $labels := dict "root" . "component" "gateway" }}
{{- $name := printf "%s-gateway" .Release.Name }}
{{- $pod := dict "root" . "component" "gateway" "values" .Values.gateway "spreads" true }}
{{- $preStop := int (dig "preStopSeconds" 5 .Values.gateway) }}
{{- $has_tls := include "roost.gateway-tls" . }}
{{- $storage := include "roost.storage" (set (include "roost.gateways" . | fromYaml) "root" .) | fromYaml }}
{{- $names := list $name (printf "%s.%s.svc" $name .Release.Namespace) (printf "%s.%s" $name (include "roost.domain" .)) }}
{{- $names = concat $names ((.Values.ingress).hosts | default list) ((.Values.ingress).grpcHosts | default list) (.Values.tls.gatewayNames | default list) }}
{{- $trust := dict "root" . "roles" (list "gateway") "holder" $name "names" (uniq $names | join ",") }}
{{- if and (include "roost.requires-keys" .) (not $has_tls) (not (include "roost.has-database" .)) }}
{{- fail "API keys need a database: set coordinator.databaseSecret, or run one coordinator with storage. Otherwise set gateway.tokens, or let every caller in with gateway.requireKeys=false" }}
{{- end }}
{{- if not (or (include "roost.requires-keys" .) $has_tls (hasKey .Values.gateway "storage")) }}
{{- fail "--reuse-values would keep the former default gateway.requireKeys=false. Use --reset-then-reuse-values, which keeps only the values that you have set" }}
{{- end }}
{{- if lookup "apps/v1" "Deployment" .Release.Namespace $name }}
{{- fail (printf "first stop the gateways of the former release, so that they store their usage records while they can reach the coordinator: kubectl --namespace %s delete deployment %s --cascade=foreground" .Release.Namespace $name) }}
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
  ports: [{name: http, port: 8080{{ if $has_tls }}, appProtocol: https{{ end }}}, {name: grpc, port: 9080{{ if not $has_tls }}, appProtocol: kubernetes.io/h2c{{ end }}}]
---
apiVersion: apps/v1
kind: StatefulSet # so that a pod's successor gets its volume, and sends the usage records that are left there
metadata:
  name: {{ $name }}
  labels: {{- include "roost.labels" $labels | nindent 4 }}
spec:
  {{- if le (int .Values.gateway.mostReplicas) (int .Values.gateway.replicas) }}
  replicas: {{ .Values.gateway.replicas }}
  {{- end }}
  serviceName: {{ $name }}
  podManagementPolicy: Parallel
  minReadySeconds: 30 # until load balancers send requests to the new pod
  selector:
    matchLabels: {{- include "roost.labels" $labels | nindent 6 }}
  template:
    metadata: {{- include "roost.pod-metadata" $pod | nindent 6 }}
    spec:
      {{- include "roost.pod" $pod | nindent 6 }}
      terminationGracePeriodSeconds: {{ add $preStop (include "roost.gateway-drain" .) 45 }} # preStop, the drain, the hand-over of stored responses, and time to exit
      {{- with include "roost.signer" (merge (dict "image" "gateway" "resources" .Values.gateway.resources) $trust) }}
      initContainers: {{- nindent 8 . }}
      {{- end }}
      containers:
        - name: gateway
          {{- include "roost.container" (dict "root" . "image" "gateway") | nindent 10 }}
          {{- include "roost.env" (dict "defaults" (include "roost.gateway-env" .) "values" .Values.gateway) | nindent 10 }}
          ports: [{name: http, containerPort: 8080}, {name: grpc, containerPort: 9080}, {name: metrics, containerPort: 9180}]
          {{- include "roost.probes" (dict "root" . "port" 9080 "service" "roost.Ready" "is_plain" (not $has_tls)) | nindent 10 }}
          {{- include "roost.pre-stop" (dict "seconds" $preStop) | nindent 10 }}
          resources: {{- toYaml .Values.gateway.resources | nindent 12 }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            - {name: state, mountPath: /var/lib/roost/state}
            - {name: spool, mountPath: /var/lib/roost/state/spool}
            {{- if .Values.tenants }}
            - {name: tenants, mountPath: /tenants, readOnly: true}
            {{- end }}
            {{- include "roost.trust-mounts" "gateway" | nindent 12 }}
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
        - {name: state, emptyDir: {sizeLimit: 256Mi}} # the copy of the keys ends with the pod, or one that is scaled up again could accept revoked keys
        {{- if .Values.tenants }}
        - {name: tenants, configMap: {name: {{ .Release.Name }}-tenants}}
        {{- end }}
        {{- if .Values.gateway.tokens }}
        - {name: tokens, secret: {secretName: {{ .Values.gateway.tokens }}, defaultMode: 0440}}
        {{- end }}
        {{- include "roost.trust-volumes" $trust | nindent 8 }}
  volumeClaimTemplates:
    - metadata: {name: spool}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $storage.class }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources: {requests: {storage: {{ quote $storage.size }}}}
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
  scaleTargetRef: {apiVersion: apps/v1, kind: StatefulSet, name: {{ $name }}}
  minReplicas: {{ .Values.gateway.replicas }}
  maxReplicas: {{ .Values.gateway.mostReplicas }}
  metrics: [{type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 70}}}]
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
- {name: ROOST_GATEWAY_REQUIRE_KEYS, value: {{ include "roost.requires-keys" . | default "false" | quote }}}
{{- if not (include "roost.requires-keys" .) }}
- {name: ROOST_GATEWAY_OWNER_ONLY, value: "true"} # the console and the metrics stay closed
{{- end }}
{{- if .Values.tenants }}
- {name: ROOST_GATEWAY_TENANTS, value: /tenants/tenants.toml}
{{- end }}
{{- include "roost.trust" (dict "root" . "as" "GATEWAY") | nindent 0 }}
- {name: ROOST_GATEWAY_CLUSTER_AUTHORITY, value: /certificates/ca.crt}
- {name: ROOST_GATEWAY_CLUSTER_CERTIFICATE, value: /certificates/tls.crt}
- {name: ROOST_GATEWAY_CLUSTER_KEY, value: /certificates/tls.key}
{{- if .Values.gateway.tokens }}
- {name: ROOST_GATEWAY_TOKENS, value: /tokens/tokens}
{{- end }}
{{- end }}
