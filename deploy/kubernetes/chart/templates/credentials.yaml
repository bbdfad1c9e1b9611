{{- if not .Values.credentialsSecret }}
{{- $name := include "roost.credentials" . }}
{{- $data := (lookup "v1" "Secret" .Release.Namespace $name).data }}
{{- if not $data }}
{{- $authority := genCAWithKey (printf "%s authority" .Release.Name) 3650 (genPrivateKey "ecdsa") }}
{{- $data = dict "authority.pem" (b64enc $authority.Cert) "authority.key" (b64enc $authority.Key) }}
{{- $_ := set $data "gossip.keys" (randBytes 32 | b64enc) }}
{{- $_ := set $data "metrics.token" (randAlphaNum 43 | b64enc) }}
{{- end -}}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "roost.labels" (dict "root" . "component" "credentials") | nindent 4 }}
immutable: true # each `helm template` makes another CA, which would split the cluster; set credentialsSecret there
data: {{- toYaml $data | nindent 2 }}
{{- end }}
