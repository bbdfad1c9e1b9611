{{- /* `helm upgrade --reuse-values` omits the defaults of values that a newer chart adds, so templates must tolerate their absence. */}}

{{- define "roost.labels" -}}
app.kubernetes.io/name: roost
app.kubernetes.io/instance: {{ .root.Release.Name }}
app.kubernetes.io/component: {{ .component }}
{{- end }}

{{- /* A pod's labels and annotations, given its `component` and that one's `values`. The chart's own labels and `annotations` win. */}}
{{- define "roost.pod-metadata" -}}
labels: {{- merge (include "roost.labels" . | fromYaml) (.values.podLabels | default dict) | toYaml | nindent 2 }}
{{- $default := dict "kubectl.kubernetes.io/default-container" (splitList "-" .component | first) }}
annotations: {{- merge dict (.annotations | default dict) (.values.podAnnotations | default dict) $default | toYaml | nindent 2 }}
{{- end }}

{{- /* The user and the groups of every pod, as YAML. */}}
{{- define "roost.identity" -}}
{{ .Values.podSecurityContext | default (dict "runAsUser" 10001 "runAsGroup" 10001 "fsGroup" 10001) | toYaml }}
{{- end }}

{{- /* Pod defaults: no privileges, a read-only root, and no Service environment variables, which could be mistaken for Roost settings.
The component's `values` place the pod. With `spreads`, its pods prefer different nodes. */}}
{{- define "roost.pod" -}}
{{- $restricted := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext: {{- mergeOverwrite $restricted (include "roost.identity" .root | fromYaml) | toYaml | nindent 2 }}
{{- range $key := list "nodeSelector" "tolerations" "affinity" "topologySpreadConstraints" "priorityClassName" "runtimeClassName" "serviceAccountName" }}
{{- with get $.values $key }}
{{ dict $key . | toYaml }}
{{- end }}
{{- end }}
{{- if and .spreads (not .values.topologySpreadConstraints) }}
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: kubernetes.io/hostname
    whenUnsatisfiable: ScheduleAnyway
    labelSelector:
      matchLabels: {{- include "roost.labels" . | nindent 8 }}
{{- end }}
{{- with .root.Values.images.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - {name: {{ quote . }}}
  {{- end }}
{{- end }}
{{- end }}

{{- define "roost.container" -}}
image: {{ with .override }}{{ quote . }}{{ else }}{{ .root.Values.images.registry }}roost-{{ .image }}:{{ .root.Values.images.tag }}{{ end }}
imagePullPolicy: {{ .root.Values.images.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- /* A container's environment: the chart's `defaults` (YAML text), with `env` and `envFrom` of the component's `values`.
A variable in `env` replaces the default of the same name, because server-side apply rejects duplicate names.
Pod fields such as POD_NAME come first, because $(NAME) expands only earlier variables. */}}
{{- define "roost.env" -}}
{{- $given := .values.env | default list }}
{{- $names := list }}
{{- range $given }}
{{- if has .name $names }}{{ fail (printf "env lists the variable %s twice: remove one entry" .name) }}{{ end }}
{{- $names = append $names .name }}
{{- end }}
{{- $fields := list }}
{{- $settings := list }}
{{- range fromYamlArray .defaults }}
{{- if not (has .name $names) }}
{{- if .valueFrom }}{{ $fields = append $fields . }}{{ else }}{{ $settings = append $settings . }}{{ end }}
{{- end }}
{{- end -}}
env: {{- concat $fields $given $settings | toYaml | nindent 2 }}
{{- with .values.envFrom }}
envFrom: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{- /* The worker pools, as a YAML list of `name`, `component` and `values`. A key of a pool replaces that of `workers` as a whole. */}}
{{- define "roost.pools" -}}
{{- $pools := list (dict "name" (printf "%s-worker" .Release.Name) "component" "worker" "values" .Values.workers) }}
{{- range $pool, $own := .Values.pools }}
{{- if kindIs "map" $own }}
{{- $values := omit $.Values.workers "count" "autoscaling" }}
{{- range $key, $value := $own }}{{ $_ := set $values $key $value }}{{ end }}
{{- if not (hasKey $values "count") }}{{ $_ := set $values "count" 1 }}{{ end }}
{{- $name := printf "%s-worker-%s" $.Release.Name $pool }}
{{- if gt (len $name) 52 }}{{ fail (printf "pools: the name %s is too long for a StatefulSet; shorten it to 52 characters" $name) }}{{ end }}
{{- $pools = append $pools (dict "name" $name "component" (printf "worker-%s" $pool) "values" $values) }}
{{- end }}
{{- end }}
{{- toYaml $pools }}
{{- end }}

{{- /* Selects the workers of all pools. Each pool has its own component, because autoscalers refuse selectors that overlap. */}}
{{- define "roost.all-workers" -}}
{{- if .Values.pools -}}
{{- $components := list }}
{{- range include "roost.pools" . | fromYamlArray }}{{ $components = append $components .component }}{{ end -}}
matchLabels: {app.kubernetes.io/name: roost, app.kubernetes.io/instance: {{ .Release.Name }}}
matchExpressions: [{key: app.kubernetes.io/component, operator: In, values: {{ toJson $components }}}]
{{- else -}}
matchLabels: {{- include "roost.labels" (dict "root" . "component" "worker") | nindent 2 }}
{{- end }}
{{- end }}

{{- /* "true" if the coordinators have a database, or may get one from their variables. */}}
{{- define "roost.has-database" -}}
{{- $coordinator := .Values.coordinator }}
{{- $is_set := or $coordinator.databaseSecret $coordinator.envFrom (contains "ROOST_COORDINATOR_DATABASE" (toJson $coordinator.env)) }}
{{- if and $coordinator.enabled (or $is_set (include "roost.coordinator-storage" .)) }}true{{ end }}
{{- end }}

{{- /* Tells the process that its stop is part of a rollout, and then waits for `seconds`. */}}
{{- define "roost.pre-stop" -}}
lifecycle:
  preStop: {exec: {command: [sh, -c, 'touch "${TMPDIR:-/tmp}/roost-rollout"; sleep {{ .seconds }}']}}
{{- end }}

{{- /* The `size` and `class` of a StatefulSet's volume claim template, as YAML. Kubernetes forbids changing the template of a StatefulSet, so
an existing StatefulSet keeps its own. `pending` is then true if the values differ from it, and NOTES.txt explains how to apply them. */}}
{{- define "roost.storage" -}}
{{- $storage := dict "size" (toString .values.storage) "class" (.values.storageClass | default "" | toString) }}
{{- with lookup "apps/v1" "StatefulSet" .root.Release.Namespace .name }}
{{- $claim := (first .spec.volumeClaimTemplates).spec }}
{{- $live := dict "size" $claim.resources.requests.storage "class" ($claim.storageClassName | default "") }}
{{- $resized := ne (include "roost.bytes" $live.size) (include "roost.bytes" $storage.size) }}
{{- $storage = set $live "pending" (or $resized (ne $live.class $storage.class)) }}
{{- end }}
{{- toYaml $storage }}
{{- end }}

{{- /* The gateways' `name`, `component` and storage `values`, as YAML in the form of a pool. */}}
{{- define "roost.gateways" -}}
{{- $values := dict "storage" (.Values.gateway.storage | default "1Gi") "storageClass" .Values.workers.storageClass }}
{{- toYaml (dict "name" (printf "%s-gateway" .Release.Name) "component" "gateway" "values" $values) }}
{{- end }}

{{- /* "true" unless the user has declined keys. */}}
{{- define "roost.requires-keys" -}}
{{ if ne (toString .Values.gateway.requireKeys) "false" }}true{{ end }}
{{- end }}

{{- /* A Kubernetes quantity in bytes. The API server rewrites quantities, such as 1024Gi to 1Ti, so their text cannot be compared. */}}
{{- define "roost.bytes" -}}
{{- $units := dict "m" 0.001 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 "Pi" 1125899906842624 }}
{{- $unit := regexFind "[A-Za-z]+$" . }}
{{- mulf (trimSuffix $unit .) (get $units $unit | default 1) }}
{{- end }}

{{- /* Readiness uses the health check, of `service` if that is given. Startup and liveness only check the port, so that a draining process is not killed.
With `name`, startup also waits until DNS resolves that name to this pod. The final dot bypasses the pod's own hosts file.
The kubelet's own gRPC probe has no TLS, so it serves only a port that `is_plain`. */}}
{{- define "roost.probes" -}}
startupProbe:
  {{- if .name }}
  exec:
    command:
      - bash
      - -c
      - |
        getent ahosts "{{ .name }}." | grep -q "^$POD_IP " || { echo "DNS does not resolve {{ .name }} to $POD_IP yet"; exit 1; }
        : </dev/tcp/127.0.0.1/{{ .port }}
  timeoutSeconds: 20
  {{- else }}
  tcpSocket: {port: {{ .port }}}
  {{- end }}
  periodSeconds: 2
  failureThreshold: 60
livenessProbe:
  tcpSocket: {port: {{ .port }}}
  periodSeconds: 10
readinessProbe:
  {{- if not .is_plain }}
  exec:
    command:
      - python
      - -m
      - roost.service.healthcheck
      - localhost:{{ .port }}
      {{- with .service }}
      - --service={{ . }}
      {{- end }}
      - --tls-authority=/certificates/ca.crt
      - --tls-certificate=/certificates/tls.crt
      - --tls-key=/certificates/tls.key
  {{- else }}
  grpc: {port: {{ .port }}{{ with .service }}, service: {{ . }}{{ end }}}
  {{- end }}
  timeoutSeconds: 20 # on a busy node, a response takes seconds, and so does starting Python
  periodSeconds: 5
{{- end }}

{{- /* A replaced pod keeps its name but not its address. A rollout therefore waits for DNS caches to expire before it takes the next pod. */}}
{{- define "roost.rollout-pause" -}}
minReadySeconds: {{ hasKey .Values "dnsCacheSeconds" | ternary .Values.dnsCacheSeconds 30 | int }}
{{- end }}

{{- /* The host that a worker pod advertises. An IP address is never stale, but cert-manager's certificates can only name the pod. */}}
{{- define "roost.advertised-host" -}}
{{ if .root.Values.tls.enabled }}$(POD_NAME).{{ .name }}.{{ include "roost.domain" .root }}{{ else }}$(POD_IP){{ end }}
{{- end }}

{{- /* The DNS name of a Service's pods, used by clients, certificates and peers. */}}
{{- define "roost.domain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- /* Comma-separated addresses of the pods with ordinals from `from` up to `to`. */}}
{{- define "roost.coordinators" -}}
{{- $root := .root -}}
{{- $name := printf "%s-coordinator" $root.Release.Name -}}
{{- range $number := untilStep (int .from) (int .to) 1 -}}
{{ if gt $number (int $.from) }},{{ end }}{{ $name }}-{{ $number }}.{{ $name }}.{{ include "roost.domain" $root }}:9000
{{- end -}}
{{- end }}

{{- /* The first 3 worker pods, whether or not they exist: a list that depended on workers.count would restart every pod when it changes.
Only if `workers` has no pods, those of the other pools are listed. */}}
{{- define "roost.first-sidecars" -}}
{{- $pools := include "roost.pools" . | fromYamlArray }}
{{- $hosts := list }}
{{- range $pool := ternary (rest $pools) (slice $pools 0 1) (and (gt (len $pools) 1) (eq (int .Values.workers.count) 0)) }}
{{- range until 3 }}{{ $hosts = append $hosts (printf "%s-%d.%s.%s" $pool.name . $pool.name (include "roost.domain" $)) }}{{ end }}
{{- end }}
{{- join "," $hosts }}
{{- end }}
