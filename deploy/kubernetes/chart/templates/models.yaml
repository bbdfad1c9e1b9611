{{- /* Older versions of Helm lack fromToml, and `tpl` keeps them from parsing it. */}}
{{- if semverCompare ">=3.17.0-0" .Capabilities.HelmVersion.Version }}
{{- with tpl "{{ (fromToml .Values.models).Error | default \"\" }}" . }}{{ fail (printf "models is not valid TOML: %s" .) }}{{ end }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-models
  labels: {{- include "roost.labels" (dict "root" . "component" "models") | nindent 4 }}
data:
  models.toml: |
    {{- .Values.models | nindent 4 }}
