{{- /* Roost's processes use mutual TLS. With tls.enabled, cert-manager signs their certificates. Otherwise an init container does, with the
CA of the credentials Secret. Either way, a pod has the volume ROLE-certificates for each of its roles. */}}

{{- /* The name of the Secret with authority.pem, authority.key, gossip.keys and metrics.token. */}}
{{- define "roost.credentials" -}}
{{ .Values.credentialsSecret | default (printf "%s-credentials" .Release.Name) }}
{{- end }}

{{- /* The `name` and `key` of the Secret with Prometheus's token, as YAML. */}}
{{- define "roost.metrics-token" -}}
{{- with .Values.gateway.metricsTokenSecret -}}
{name: {{ quote . }}, key: token}
{{- else -}}
{name: {{ include "roost.credentials" . | quote }}, key: metrics.token}
{{- end }}
{{- end }}

{{- /* "true" if the gateway serves its clients over TLS. */}}
{{- define "roost.gateway-tls" -}}
{{ if or .Values.tls.enabled .Values.gateway.tokens }}true{{ end }}
{{- end }}

{{- /* TLS and authentication settings for a process. `as` is the service part of its environment variable names. */}}
{{- define "roost.trust" -}}
{{- $is_gateway := eq .as "GATEWAY" -}}
- {name: ROOST_{{ .as }}_TRUST_DOMAIN, value: {{ .root.Values.tls.trustDomain | quote }}}
- {name: ROOST_{{ .as }}_METRICS_TOKEN_FILE, value: /metrics-token/token}
{{- if or (not $is_gateway) (include "roost.gateway-tls" .root) }}
- {name: ROOST_{{ .as }}_TLS_CERTIFICATE, value: /certificates/tls.crt}
- {name: ROOST_{{ .as }}_TLS_KEY, value: /certificates/tls.key}
{{- if not (and $is_gateway .root.Values.gateway.tokens) }}{{/* with an authority, gRPC would require a certificate from token holders too */}}
- {name: ROOST_{{ .as }}_TLS_AUTHORITY, value: /certificates/ca.crt}
{{- end }}
{{- end }}
{{- if .root.Values.tls.enabled }}
- {name: ROOST_{{ .as }}_METRICS_TLS, value: "true"}
{{- end }}
{{- end }}

{{- /* The mounts that those settings name, for a process with the given role. */}}
{{- define "roost.trust-mounts" -}}
- {name: {{ . }}-certificates, mountPath: /certificates, readOnly: true}
- {name: metrics-token, mountPath: /metrics-token, readOnly: true}
{{- end }}

{{- /* A pod's credential volumes. Its certificates have the `roles`, the name `holder` and the DNS `names`, which may use ${POD_NAME}. */}}
{{- define "roost.trust-volumes" -}}
{{- $token := include "roost.metrics-token" .root | fromYaml -}}
- {name: metrics-token, secret: {secretName: {{ quote $token.name }}, items: [{key: {{ $token.key }}, path: token}], defaultMode: 0440}}
{{- if not .root.Values.tls.enabled }}
- name: roost-authority
  secret:
    secretName: {{ include "roost.credentials" .root | quote }}
    items: [{key: authority.pem, path: authority.pem}, {key: authority.key, path: authority.key}]
    defaultMode: 0440
{{- end }}
{{- range $role := .roles }}
- name: {{ $role }}-certificates
  {{- if $.root.Values.tls.enabled }}
  csi:
    driver: csi.cert-manager.io
    readOnly: true
    volumeAttributes:
      csi.cert-manager.io/issuer-name: {{ $.root.Values.tls.issuer.name | quote }}
      csi.cert-manager.io/issuer-kind: {{ $.root.Values.tls.issuer.kind | quote }}
      csi.cert-manager.io/issuer-group: {{ $.root.Values.tls.issuer.group | quote }}
      csi.cert-manager.io/dns-names: {{ printf "localhost,%s" (ternary $.holder $.names (eq $role "operator")) | quote }}
      csi.cert-manager.io/ip-sans: "127.0.0.1"
      csi.cert-manager.io/uri-sans: "spiffe://{{ $.root.Values.tls.trustDomain }}/{{ $role }}/{{ ternary "kubectl" $.holder (eq $role "operator") }}"
      csi.cert-manager.io/key-usages: "digital signature,server auth,client auth"
      {{- with (include "roost.identity" $.root | fromYaml).fsGroup }}
      csi.cert-manager.io/fs-group: {{ int . | quote }}
      {{- end }}
  {{- else }}
  emptyDir: {medium: Memory, sizeLimit: 1Mi}
  {{- end }}
{{- end }}
{{- end }}

{{- /* The init container that fills those volumes, from one of the pod's own images. Its certificates also name the pod's address. */}}
{{- define "roost.signer" -}}
{{- if not .root.Values.tls.enabled -}}
- name: certificates
  {{- include "roost.container" (dict "root" .root "image" .image) | nindent 2 }}
  command: [python, -m, roost.cli.pod_certificates]
  args:
    - --authority=/authority
    - --into=/certificates
    - {{ printf "--trust-domain=%s" .root.Values.tls.trustDomain | quote }}
    - {{ printf "--name=%s" .holder | replace "${POD_NAME}" "$(POD_NAME)" | quote }}
    - {{ printf "--hosts=localhost,127.0.0.1,$(POD_IP),%s" .names | replace "${POD_NAME}" "$(POD_NAME)" | quote }}
    {{- toYaml .roles | nindent 4 }}
  env:
    - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
    - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
  resources: {{- toYaml .resources | nindent 4 }}
  terminationMessagePolicy: FallbackToLogsOnError
  volumeMounts:
    - {name: roost-authority, mountPath: /authority, readOnly: true}
    {{- range .roles }}
    - {name: {{ . }}-certificates, mountPath: /certificates/{{ . }}}
    {{- end }}
{{- end }}
{{- end }}
