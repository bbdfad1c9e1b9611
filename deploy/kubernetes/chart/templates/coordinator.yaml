{{- if .Values.coordinator.enabled }}
{{- $labels := dict "root" . "component" "coordinator" }}
{{- $name := printf "%s-coordinator" .Release.Name }}
{{- $domain := printf "%s.%s" $name (include "roost.domain" .) }}
{{- $several := gt (int .Values.coordinator.replicas) 1 }}
{{- $pod := dict "root" . "component" "coordinator" "values" .Values.coordinator "spreads" $several }}
{{- $account := .Values.coordinator.serviceAccountName | default $name }}
{{- $storage := include "roost.coordinator-storage" . }}
{{- $trust := dict "root" . "roles" (list "coordinator" "operator") "holder" $name "names" (printf "%s,%s,${POD_NAME}.%s" $name $domain $domain) }}
{{- if $storage }}
{{- /* Not a volumeClaimTemplate, which an existing StatefulSet cannot gain. An existing claim keeps its class and size. */}}
{{- $live := (lookup "v1" "PersistentVolumeClaim" .Release.Namespace $name).spec | default dict }}
{{- $liveSize := dig "resources" "requests" "storage" $storage $live }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}
  labels: {{- include "roost.labels" $labels | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
spec:
  accessModes: [ReadWriteOnce]
  {{- with ternary $live.storageClassName .Values.workers.storageClass (not (empty $live)) }}
  storageClassName: {{ quote . }}
  {{- end }}
  resources: {requests: {storage: {{ quote $liveSize }}}}
---
{{- end }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "roost.labels" $labels | nindent 4 }}
spec:
  clusterIP: None # headless: clients call each pod directly
  publishNotReadyAddresses: true
  selector: {{- include "roost.labels" $labels | nindent 4 }}
  ports: [{name: grpc, port: 9000}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "roost.labels" $labels | nindent 4 }}
spec:
  replicas: {{ .Values.coordinator.replicas }}
  serviceName: {{ $name }}
  podManagementPolicy: Parallel
  {{- include "roost.rollout-pause" . | nindent 2 }}
  selector:
    matchLabels: {{- include "roost.labels" $labels | nindent 6 }}
  template:
    metadata: {{- include "roost.pod-metadata" $pod | nindent 6 }}
    spec:
      {{- include "roost.pod" $pod | nindent 6 }}
      {{- if and $several (not .Values.coordinator.serviceAccountName) }}
      serviceAccountName: {{ $name }}
      {{- end }}
      {{- with include "roost.signer" (merge (dict "image" "coordinator" "resources" .Values.coordinator.resources) $trust) }}
      initContainers: {{- nindent 8 . }}
      {{- end }}
      containers:
        - name: coordinator
          {{- include "roost.container" (dict "root" . "image" "coordinator") | nindent 10 }}
          {{- include "roost.env" (dict "defaults" (include "roost.coordinator-env" .) "values" .Values.coordinator) | nindent 10 }}
          ports: [{name: grpc, containerPort: 9000}, {name: metrics, containerPort: 9100}]
          {{- include "roost.probes" (dict "root" . "port" 9000) | nindent 10 }}
          resources: {{- toYaml .Values.coordinator.resources | nindent 12 }}
          volumeMounts:
            - {name: models, mountPath: /etc/roost, readOnly: true}
            - {name: operator, mountPath: /operator, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            {{- if $storage }}
            - {name: state, mountPath: /var/lib/roost/state}
            {{- end }}
            {{- if .Values.tenants }}
            - {name: tenants, mountPath: /tenants, readOnly: true}
            {{- end }}
            {{- if $several }}
            - {name: account, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
            {{- end }}
            {{- include "roost.trust-mounts" "coordinator" | nindent 12 }}
            - {name: operator-certificates, mountPath: /operator-certificates, readOnly: true}
            {{- with .Values.coordinator.volumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        {{- with .Values.coordinator.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        - {name: models, configMap: {name: {{ .Release.Name }}-models}}
        - {name: operator, configMap: {name: {{ .Release.Name }}-operator, defaultMode: 0555}}
        - {name: tmp, emptyDir: {sizeLimit: {{ ternary "64Mi" "4Gi" (empty .Values.coordinator.databaseSecret) }}}} # a backup may pass through
        {{- if $storage }}
        - {name: state, persistentVolumeClaim: {claimName: {{ $name }}}}
        {{- end }}
        {{- if .Values.tenants }}
        - {name: tenants, configMap: {name: {{ .Release.Name }}-tenants}}
        {{- end }}
        {{- if $several }}
        - name: account
          projected:
            sources:
              - serviceAccountToken: {path: token, expirationSeconds: 3607}
              - configMap: {name: kube-root-ca.crt, items: [{key: ca.crt, path: ca.crt}]}
              - downwardAPI: {items: [{path: namespace, fieldRef: {fieldPath: metadata.namespace}}]}
        {{- end }}
        {{- include "roost.trust-volumes" $trust | nindent 8 }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-operator
  labels: {{- include "roost.labels" $labels | nindent 4 }}
data:
  roost: |
    #!/bin/sh
    # Runs `roost` as an operator, against whichever coordinator leads.
    export ROOST_COORDINATOR={{ include "roost.coordinators" (dict "root" . "from" 0 "to" .Values.coordinator.replicas) }}
    export ROOST_TLS_AUTHORITY=/operator-certificates/ca.crt ROOST_TLS_CERTIFICATE=/operator-certificates/tls.crt ROOST_TLS_KEY=/operator-certificates/tls.key
    exec roost "$@"
{{- if $several }}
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
{{- if not .Values.coordinator.serviceAccountName }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: {{- include "roost.labels" $labels | nindent 4 }}
automountServiceAccountToken: false
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels: {{- include "roost.labels" $labels | nindent 4 }}
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [create]}
  - {apiGroups: [coordination.k8s.io], resources: [leases], resourceNames: [{{ $name }}], verbs: [get, update]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  labels: {{- include "roost.labels" $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ $account }}}]
{{- end }}
{{- end }}

{{- /* The size of the coordinator's volume, or nothing. The default also applies with --reuse-values from a chart without the key. */}}
{{- define "roost.coordinator-storage" }}
{{- if eq (int .Values.coordinator.replicas) 1 }}{{ dig "storage" "20Gi" .Values.coordinator }}{{ end }}
{{- end }}

{{- define "roost.coordinator-env" }}
{{- if include "roost.coordinator-storage" . }}
- {name: ROOST_COORDINATOR_STATE_DIR, value: /var/lib/roost/state}
{{- end }}
{{- if .Values.coordinator.databaseSecret }}
- {name: ROOST_COORDINATOR_DATABASE, valueFrom: {secretKeyRef: {name: {{ quote .Values.coordinator.databaseSecret }}, key: {{ .Values.coordinator.databaseSecretKey | default "url" | quote }}}}}
{{- else if include "roost.coordinator-storage" . }}
- {name: ROOST_COORDINATOR_DATABASE, value: /var/lib/roost/state/roost.db}
{{- end }}
- {name: ROOST_COORDINATOR_MODELS, value: /etc/roost/models.toml}
- {name: ROOST_COORDINATOR_LOG_FORMAT, value: json}
{{- if .Values.tenants }}
- {name: ROOST_COORDINATOR_TENANTS, value: /tenants/tenants.toml}
{{- end }}
{{- if gt (int .Values.coordinator.replicas) 1 }}
- {name: ROOST_COORDINATOR_KUBERNETES_LEASE, value: {{ .Release.Name }}-coordinator} # for leader election
{{- end }}
{{- include "roost.trust" (dict "root" . "as" "COORDINATOR") | nindent 0 }}
{{- end }}
