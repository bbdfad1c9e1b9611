{{- $labels := dict "root" . "component" "worker" }}
{{- $name := printf "%s-worker" .Release.Name }}
{{- $domain := printf "%s.%s" $name (include "roost.domain" .) }}
{{- $storage := include "roost.storage" . | fromYaml }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "roost.labels" $labels | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # sidecars must find each other before any pod is ready
  selector: {{- include "roost.labels" $labels | nindent 4 }}
  ports: [{name: grpc, port: 8001}, {name: scheduler, port: 7846}, {name: gossip, port: 7946, protocol: UDP}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "roost.labels" $labels | nindent 4 }}
spec:
  replicas: {{ .Values.workers.count }}
  serviceName: {{ $name }}
  podManagementPolicy: Parallel
  {{- include "roost.rollout-pause" . | nindent 2 }}
  selector:
    matchLabels: {{- include "roost.labels" $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- include "roost.labels" $labels | nindent 8 }}
      annotations: {roost/models: {{ .Values.models | sha256sum | trunc 16 | quote }}}
    spec:
      {{- include "roost.pod" . | nindent 6 }}
      terminationGracePeriodSeconds: {{ add (include "roost.worker-drain" . | default 1200 | float64 | ceil) 315 }} # the drain, up to 300 s with --keep-conversations, and time to exit
      {{- with .Values.workers.runtimeClassName }}
      runtimeClassName: {{ quote . }}
      {{- end }}
      {{- with .Values.workers.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.workers.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      initContainers:
        - name: sidecar
          restartPolicy: Always # native sidecar: starts before the worker and stops after it
          {{- include "roost.container" (dict "root" . "image" "gossip") | nindent 10 }}
          {{- include "roost.env" (dict "defaults" (include "roost.sidecar-env" .) "values" .Values.sidecars) | nindent 10 }}
          ports:
            - {name: scheduler, containerPort: 7846}
            - {name: gossip, containerPort: 7946, protocol: UDP}
            - {name: gossip-tcp, containerPort: 7946}
            - {name: sidecar-metrics, containerPort: 9201}
          {{- /* The worker starts after this startup probe passes, so it never advertises a name that leads to its predecessor. */}}
          {{- include "roost.probes" (dict "root" . "port" 7846 "name" (ternary (printf "$POD_NAME.%s" $domain) "" .Values.tls.enabled)) | nindent 10 }}
          resources: {{- toYaml .Values.sidecars.resources | nindent 12 }}
          volumeMounts:
            - {name: catalogue, mountPath: /etc/roost, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            {{- if .Values.tls.enabled }}
            - {name: sidecar-certificates, mountPath: /certificates, readOnly: true}
            {{- end }}
      containers:
        - name: worker
          {{- include "roost.container" (dict "root" . "image" "worker" "override" .Values.workers.image) | nindent 10 }}
          {{- include "roost.env" (dict "defaults" (include "roost.worker-env" .) "values" .Values.workers) | nindent 10 }}
          ports: [{name: grpc, containerPort: 8001}, {name: metrics, containerPort: 9101}]
          {{- include "roost.probes" (dict "root" . "port" 8001) | nindent 10 }}
          resources: {{- toYaml .Values.workers.resources | nindent 12 }}
          volumeMounts:
            - {name: files, mountPath: /var/lib/roost/models}
            - {name: catalogue, mountPath: /etc/roost, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            {{- if .Values.tls.enabled }}
            - {name: certificates, mountPath: /certificates, readOnly: true}
            {{- end }}
            {{- if .Values.tenants }}
            - {name: tenants, mountPath: /tenants, readOnly: true}
            {{- end }}
            {{- if .Values.workers.sharedMemory }}
            - {name: shared-memory, mountPath: /dev/shm}
            {{- end }}
            {{- with .Values.workers.volumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - {name: catalogue, configMap: {name: {{ .Release.Name }}-models}}
        - {name: tmp, emptyDir: {sizeLimit: {{ .Values.workers.tmpSize | default "256Mi" }}}}
        {{- if .Values.tenants }}
        - {name: tenants, configMap: {name: {{ .Release.Name }}-tenants}}
        {{- end }}
        {{- with .Values.workers.sharedMemory }}
        - {name: shared-memory, emptyDir: {medium: Memory, sizeLimit: {{ . }}}}
        {{- end }}
        {{- with .Values.workers.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- if .Values.tls.enabled }}
        {{- $holder := dict "root" . "holder" "${POD_NAME}" "names" (printf "${POD_NAME}.%s" $domain) }}
        {{- include "roost.certificates" (merge (dict "role" "worker") $holder) | nindent 8 }}
        {{- include "roost.certificates" (merge (dict "role" "sidecar" "volume" "sidecar-certificates") $holder) | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata: {name: files}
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

{{- define "roost.sidecar-env" }}
- {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
- {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
- {name: ROOST_GOSSIP_NODE_ID, value: $(POD_NAME)}
- {name: ROOST_GOSSIP_ADVERTISE, value: $(POD_IP)}
- {name: ROOST_GOSSIP_GRPC_ADVERTISE, value: {{ include "roost.advertised-host" . | quote }}}
- {name: ROOST_GOSSIP_SEEDS, value: "{{ include "roost.first-sidecars" . | replace "," ":7946," }}:7946"}
- {name: ROOST_GOSSIP_CLUSTER, value: {{ .Release.Name | quote }}}
- {name: ROOST_GOSSIP_MODELS, value: /etc/roost/models.toml}
- {name: ROOST_GOSSIP_LOG_FORMAT, value: json}
{{- include "roost.trust" (dict "root" . "as" "GOSSIP") | nindent 0 }}
{{- if .Values.tls.enabled }}
- {name: ROOST_GOSSIP_PEER_TLS_AUTHORITY, value: /certificates/ca.crt}
{{- end }}
{{- end }}

{{- define "roost.worker-env" }}
- {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
- {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
- {name: HOME, value: /var/lib/roost/models} # model servers keep downloads and compiled kernels under HOME
- {name: ROOST_WORKER_NODE_ID, value: $(POD_NAME)}
- {name: ROOST_WORKER_ADVERTISE, value: {{ include "roost.advertised-host" . | quote }}}
- {name: ROOST_WORKER_COORDINATOR_HOST, value: {{ ternary (include "roost.coordinators" (dict "root" . "from" 0 "to" 1) | trimSuffix ":9000") "" .Values.coordinator.enabled | quote }}}
{{- if and .Values.coordinator.enabled (gt (int .Values.coordinator.replicas) 1) }}
- {name: ROOST_WORKER_FURTHER_COORDINATORS, value: {{ include "roost.coordinators" (dict "root" . "from" 1 "to" .Values.coordinator.replicas) | quote }}}
{{- end }}
- {name: ROOST_WORKER_SIDECAR, value: "127.0.0.1:7846"}
- {name: ROOST_WORKER_MODELS, value: /etc/roost/models.toml}
- {name: ROOST_WORKER_STATE_DIR, value: /var/lib/roost/models/.state}
- {name: ROOST_WORKER_SLOTS, value: {{ .Values.workers.slots | quote }}}
- {name: ROOST_WORKER_THREADS, value: {{ .Values.workers.threads | quote }}}
{{- with include "roost.worker-drain" . }}
- {name: ROOST_WORKER_DRAIN_TIMEOUT_S, value: {{ quote . }}}
{{- end }}
- {name: ROOST_WORKER_LOG_FORMAT, value: json}
{{- if .Values.tenants }}
- {name: ROOST_WORKER_TENANTS, value: /tenants/tenants.toml}
{{- end }}
{{- with .Values.workers.memory }}
- {name: ROOST_WORKER_MEMORY, value: {{ . | quote }}}
{{- end }}
{{- include "roost.trust" (dict "root" . "as" "WORKER") | nindent 0 }}
{{- if .Values.tls.enabled }}
- {name: ROOST_WORKER_COORDINATOR_TLS_AUTHORITY, value: /certificates/ca.crt}
- {name: ROOST_WORKER_SIDECAR_TLS_AUTHORITY, value: /certificates/ca.crt}
{{- end }}
{{- end }}

{{- /* workers.drainSeconds as text, in which 0 counts as set. Empty for the worker's own defaults. */}}
{{- define "roost.worker-drain" }}
{{- if not (kindIs "invalid" .Values.workers.drainSeconds) }}{{ .Values.workers.drainSeconds }}{{ end }}
{{- end }}
