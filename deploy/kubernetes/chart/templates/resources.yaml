{{- /* Only checks. Helm merges a user's `resources` into the defaults, so half of a pair may be the chart's. */}}
{{- $used := dict "sidecars" .Values.sidecars.resources "gateway" .Values.gateway.resources }}
{{- if .Values.coordinator.enabled }}{{ $_ := set $used "coordinator" .Values.coordinator.resources }}{{ end }}
{{- $small := "" }}{{ $has_large := false }}
{{- range include "roost.pools" . | fromYamlArray }}
{{- if int .values.count }}
{{- $key := ternary "workers" (printf "pools.%s" (trimPrefix "worker-" .component)) (eq .component "worker") }}
{{- $_ := set $used $key .values.resources }}
{{- $limits := (.values.resources).limits | default dict }}
{{- if regexMatch "/(gpu|mig-)" (keys $limits | join " ") }}
{{- if and $limits.memory (le (include "roost.bytes" (toString $limits.memory) | float64) (include "roost.bytes" "4Gi" | float64)) }}
{{- $small = $key }}
{{- else }}
{{- $has_large = true }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- range $key, $resources := $used }}
{{- range $name := list "cpu" "memory" }}
{{- $request := get (($resources).requests | default dict) $name }}
{{- $limit := get (($resources).limits | default dict) $name }}
{{- if and $request $limit }}
{{- if gt (include "roost.bytes" (toString $request) | float64) (include "roost.bytes" (toString $limit) | float64) }}
{{- fail (printf "%s.resources: requests.%s (%v) is above limits.%s (%v). Set both, since the chart's default stays for one that you leave out" $key $name $request $name $limit) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- if and $small (not $has_large) (regexMatch "(?m)^[^#\\n]*preset *= *[\"'](vllm|sglang)" (toString .Values.models)) }}
{{- fail (printf "%s.resources: limits.memory is at most the default 4Gi, but one vLLM or SGLang server alone takes about 4 GB of RAM. Set requests.memory and limits.memory, such as to 32Gi" $small) }}
{{- end }}
