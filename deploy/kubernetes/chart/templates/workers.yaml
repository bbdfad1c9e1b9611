{{- define "roost.pool" }}
{{- $labels := dict "root" .root "component" .component }}
{{- $name := .name }}
{{- $domain := printf "%s.%s" $name (include "roost.domain" .root) }}
{{- $storage := include "roost.storage" . | fromYaml }}
{{- $trust := dict "root" .root "roles" (list "worker" "sidecar") "holder" "${POD_NAME}" "names" (printf "${POD_NAME}.%s" $domain) }}
{{- $autoscaling := .values.autoscaling | default dict }}
{{- if and (int $autoscaling.maxCount) (lt (int $autoscaling.maxCount) (int .values.count)) }}
{{- fail (printf "%s: autoscaling.maxCount is below count; raise it, or set it to 0 for no autoscaling" $name) }}
{{- end }}
{{- $scales := gt (int $autoscaling.maxCount) (int .values.count) }}
{{- /* Without a coordinator, nothing gives the workers turns. Their file is then not updated in place, and a change replaces the pods. */}}
{{- $follows_models := .root.Values.coordinator.enabled }}
{{- $catalogue := ternary "mountPath: /etc/roost" "mountPath: /etc/roost/models.toml, subPath: models.toml" $follows_models }}
{{- $annotations := ternary dict (dict "roost/models" (.root.Values.models | sha256sum | trunc 16)) $follows_models }}
---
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
  {{- if not $scales }}
  replicas: {{ int .values.count }}
  {{- else }}
  {{- with lookup "apps/v1" "StatefulSet" .root.Release.Namespace $name }}
  replicas: {{ max .spec.replicas $.values.count }} # dropping the field would reset it to 1
  {{- end }}
  {{- end }}
  serviceName: {{ $name }}
  podManagementPolicy: Parallel
  {{- include "roost.rollout-pause" .root | nindent 2 }}
  selector:
    matchLabels: {{- include "roost.labels" $labels | nindent 6 }}
  template:
    metadata: {{- include "roost.pod-metadata" (dict "root" .root "component" .component "values" .values "annotations" $annotations) | nindent 6 }}
    spec:
      {{- include "roost.pod" . | nindent 6 }}
      terminationGracePeriodSeconds: {{ add (mul 2 (include "roost.worker-drain" . | default 1200 | float64 | ceil)) 315 }} # the replacements, the drain, up to 300 s with --keep-conversations, and time to exit
      initContainers:
        {{- with include "roost.signer" (merge (dict "image" "gossip" "resources" .root.Values.sidecars.resources) $trust) }}
        {{- nindent 8 . }}
        {{- end }}
        - name: sidecar
          restartPolicy: Always # native sidecar: starts before the worker and stops after it
          {{- include "roost.container" (dict "root" .root "image" "gossip") | nindent 10 }}
          {{- include "roost.env" (dict "defaults" (include "roost.sidecar-env" .) "values" .root.Values.sidecars) | nindent 10 }}
          ports:
            - {name: scheduler, containerPort: 7846}
            - {name: gossip, containerPort: 7946, protocol: UDP}
            - {name: gossip-tcp, containerPort: 7946}
            - {name: sidecar-metrics, containerPort: 9201}
          {{- /* The worker starts after this startup probe passes, so it never advertises a name that leads to its predecessor. */}}
          {{- include "roost.probes" (dict "root" .root "port" 7846 "name" (ternary (printf "$POD_NAME.%s" $domain) "" .root.Values.tls.enabled)) | nindent 10 }}
          resources: {{- toYaml .root.Values.sidecars.resources | nindent 12 }}
          volumeMounts:
            - {name: catalogue, {{ $catalogue }}, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            - {name: gossip-keys, mountPath: /gossip-keys, readOnly: true}
            {{- include "roost.trust-mounts" "sidecar" | nindent 12 }}
      containers:
        - name: worker
          {{- include "roost.container" (dict "root" .root "image" "worker" "override" .values.image) | nindent 10 }}
          {{- include "roost.env" (dict "defaults" (include "roost.worker-env" .) "values" .values) | nindent 10 }}
          ports: [{name: grpc, containerPort: 8001}, {name: metrics, containerPort: 9101}]
          {{- include "roost.probes" (dict "root" .root "port" 8001 "service" "roost.Ready") | nindent 10 }}
          {{- include "roost.pre-stop" (dict "seconds" 0) | nindent 10 }}
          resources: {{- toYaml .values.resources | nindent 12 }}
          volumeMounts:
            - {name: files, mountPath: /var/lib/roost/models}
            - {name: catalogue, {{ $catalogue }}, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            {{- include "roost.trust-mounts" "worker" | nindent 12 }}
            {{- if .root.Values.tenants }}
            - {name: tenants, mountPath: /tenants, readOnly: true}
            {{- end }}
            {{- if .values.sharedMemory }}
            - {name: shared-memory, mountPath: /dev/shm}
            {{- end }}
            {{- with .values.volumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - {name: catalogue, configMap: {name: {{ .root.Release.Name }}-models}}
        - {name: tmp, emptyDir: {sizeLimit: {{ .values.tmpSize | default "256Mi" }}}}
        {{- if .root.Values.tenants }}
        - {name: tenants, configMap: {name: {{ .root.Release.Name }}-tenants}}
        {{- end }}
        {{- with .values.sharedMemory }}
        - {name: shared-memory, emptyDir: {medium: Memory, sizeLimit: {{ . }}}}
        {{- end }}
        {{- with .values.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        - name: gossip-keys
          secret: {secretName: {{ include "roost.credentials" .root | quote }}, items: [{key: gossip.keys, path: gossip.keys}], defaultMode: 0440}
        {{- include "roost.trust-volumes" $trust | nindent 8 }}
  volumeClaimTemplates:
    - metadata: {name: files}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $storage.class }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources: {requests: {storage: {{ quote $storage.size }}}}
{{- if $scales }}
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: {{ $name }}
  labels: {{- include "roost.labels" $labels | nindent 4 }}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: StatefulSet, name: {{ $name }}}
  {{- if lt (int .values.count) 1 }}{{ fail (printf "%s: autoscaling needs a count of at least 1, since only a running worker shows which models its pool can serve" $name) }}{{ end }}
  {{- if not .root.Values.coordinator.enabled }}{{ fail "autoscaling needs coordinator.enabled, because the coordinator counts the workers that are wanted" }}{{ end }}
  minReplicaCount: {{ int .values.count }}
  maxReplicaCount: {{ int $autoscaling.maxCount }}
  pollingInterval: 15
  advanced:
    horizontalPodAutoscalerConfig:
      behavior: # remove one worker at a time, because its streams migrate to the remaining workers
        scaleDown: {stabilizationWindowSeconds: 120, policies: [{type: Pods, value: 1, periodSeconds: 120}]}
  triggers:
    - type: prometheus
      metadata:
        serverAddress: {{ $autoscaling.prometheus | default (.root.Values.workers.autoscaling).prometheus | default "http://prometheus-operated.monitoring:9090" | quote }}
        query: {{ printf "max(roost_pool_workers_wanted{namespace=%q,pool=%q})" .root.Release.Namespace $name | quote }}
        threshold: "1" # the metric is a number of workers
        ignoreNullValues: "false" # without the metric, the pool keeps its size
{{- end }}
{{- end }}

{{- range include "roost.pools" . | fromYamlArray }}
{{- include "roost.pool" (set . "root" $) }}
{{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}-worker
  labels: {{- include "roost.labels" (dict "root" . "component" "worker") | nindent 4 }}
spec:
  maxUnavailable: 1
  selector: {{- include "roost.all-workers" . | nindent 4 }}

{{- /* The threads per model: as given, or else the whole CPUs of the limit or the request. */}}
{{- define "roost.threads" }}
{{- $cpu := ((.resources).limits).cpu | default ((.resources).requests).cpu | default 0 | toString }}
{{- if not (or (kindIs "invalid" .threads) (eq (toString .threads) "")) }}{{ int .threads }}
{{- else if eq $cpu "0" }}0
{{- else }}{{ divf (trimSuffix "m" $cpu) (ternary 1000 1 (hasSuffix "m" $cpu)) | floor | max 1 }}
{{- end }}
{{- end }}

{{- define "roost.sidecar-env" }}
- {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
- {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
- {name: ROOST_GOSSIP_NODE_ID, value: $(POD_NAME)}
- {name: ROOST_GOSSIP_ADVERTISE, value: $(POD_IP)}
- {name: ROOST_GOSSIP_GRPC_ADVERTISE, value: {{ include "roost.advertised-host" . | quote }}}
- {name: ROOST_GOSSIP_SEEDS, value: "{{ include "roost.first-sidecars" .root | replace "," ":7946," }}:7946"}
- {name: ROOST_GOSSIP_CLUSTER, value: {{ .root.Release.Name | quote }}}
- {name: ROOST_GOSSIP_MODELS, value: /etc/roost/models.toml}
- {name: ROOST_GOSSIP_LOG_FORMAT, value: json}
{{- include "roost.trust" (dict "root" .root "as" "GOSSIP") | nindent 0 }}
- {name: ROOST_GOSSIP_PEER_TLS_AUTHORITY, value: /certificates/ca.crt}
- {name: ROOST_GOSSIP_KEY_FILE, value: /gossip-keys/gossip.keys}
{{- end }}

{{- define "roost.worker-env" }}
- {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
- {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
- {name: HOME, value: /var/lib/roost/models} # model servers keep downloads and compiled kernels under HOME
- {name: ROOST_WORKER_NODE_ID, value: $(POD_NAME)}
- {name: ROOST_WORKER_ADVERTISE, value: {{ include "roost.advertised-host" . | quote }}}
- {name: ROOST_WORKER_COORDINATOR_HOST, value: {{ ternary (include "roost.coordinators" (dict "root" .root "from" 0 "to" 1) | trimSuffix ":9000") "" .root.Values.coordinator.enabled | quote }}}
{{- if and .root.Values.coordinator.enabled (gt (int .root.Values.coordinator.replicas) 1) }}
- {name: ROOST_WORKER_FURTHER_COORDINATORS, value: {{ include "roost.coordinators" (dict "root" .root "from" 1 "to" .root.Values.coordinator.replicas) | quote }}}
{{- end }}
- {name: ROOST_WORKER_SIDECAR, value: "127.0.0.1:7846"}
- {name: ROOST_WORKER_MODELS, value: /etc/roost/models.toml}
- {name: ROOST_WORKER_STATE_DIR, value: /var/lib/roost/models/.state}
- {name: ROOST_WORKER_SLOTS, value: {{ int .values.slots | quote }}}
- {name: ROOST_WORKER_THREADS, value: {{ include "roost.threads" .values | quote }}}
{{- with include "roost.worker-drain" . }}
- {name: ROOST_WORKER_DRAIN_TIMEOUT_S, value: {{ quote . }}}
{{- end }}
- {name: ROOST_WORKER_LOG_FORMAT, value: json}
{{- if .root.Values.tenants }}
- {name: ROOST_WORKER_TENANTS, value: /tenants/tenants.toml}
{{- end }}
{{- with .values.memory }}
- {name: ROOST_WORKER_MEMORY, value: {{ ternary (int64 .) . (kindIs "float64" .) | quote }}}
{{- end }}
{{- include "roost.trust" (dict "root" .root "as" "WORKER") | nindent 0 }}
- {name: ROOST_WORKER_COORDINATOR_TLS_AUTHORITY, value: /certificates/ca.crt}
- {name: ROOST_WORKER_SIDECAR_TLS_AUTHORITY, value: /certificates/ca.crt}
{{- end }}

{{- /* workers.drainSeconds as text, in which 0 counts as set. Empty for the worker's own defaults. */}}
{{- define "roost.worker-drain" }}
{{- if not (kindIs "invalid" .values.drainSeconds) }}{{ .values.drainSeconds }}{{ end }}
{{- end }}
