{{- /* The keys of each map in values.schema.json, which templates cannot read. */}}
{{- define "roost.known-keys" -}}
.: [images, models, tenants, coordinator, workers, sidecars, gateway, ingress, credentialsSecret, tls, networkPolicy, podMonitors, clusterDomain,
  dnsCacheSeconds, pools, podSecurityContext, prometheusRules, grafanaDashboards, monitoringLabels, global, enabled]
.images.: [registry, tag, pullPolicy, pullSecrets]
.coordinator.: [enabled, replicas, storage, databaseSecret, databaseSecretKey, resources, env, envFrom, podLabels, podAnnotations, nodeSelector,
  tolerations, affinity, topologySpreadConstraints, priorityClassName, serviceAccountName, volumes, volumeMounts]
.workers.: [image, count, slots, threads, memory, storage, storageClass, runtimeClassName, nodeSelector, tolerations, drainSeconds, tmpSize,
  sharedMemory, volumes, volumeMounts, resources, env, envFrom, autoscaling, podLabels, podAnnotations, affinity, topologySpreadConstraints,
  priorityClassName, serviceAccountName]
.workers.autoscaling.: [maxCount, prometheus]
.sidecars.: [resources, env, envFrom]
.gateway.: [replicas, mostReplicas, service, serviceAnnotations, preStopSeconds, drainSeconds, requireKeys, tokens, metricsTokenSecret, resources, env,
  envFrom, podLabels, podAnnotations, nodeSelector, tolerations, affinity, topologySpreadConstraints, priorityClassName, serviceAccountName, volumes,
  volumeMounts, storage]
.ingress.: [hosts, grpcHosts, parentRefs, className, tlsSecret, annotations]
.tls.: [enabled, issuer, trustDomain, gatewayNames]
.tls.issuer.: [name, kind, group]
.coordinator.resources.: &resources [requests, limits, claims]
.workers.resources.: *resources
.sidecars.resources.: *resources
.gateway.resources.: *resources
{{- end }}

{{- /* One line for each unknown key in `values`, the map at `path`. */}}
{{- define "roost.unknown-keys" -}}
{{- $known := get (include "roost.known-keys" . | fromYaml) (regexReplaceAll "^\\.pools\\.[^.]+\\." .path ".workers.") }}
{{- if and (eq .path ".pools.") (kindIs "map" .values) }}{{ $known = keys .values }}{{ end }}
{{- if and $known (kindIs "map" .values) }}
{{- range $key, $value := .values }}
{{- if has $key $known }}
{{- include "roost.unknown-keys" (dict "path" (printf "%s%s." $.path $key) "values" $value) }}
{{- else }}
WARNING: the chart has no value {{ trimPrefix "." $.path }}{{ $key }}. The keys at that level are: {{ join ", " $known }}.
{{- end }}
{{- end }}
{{- end }}
{{- end }}
