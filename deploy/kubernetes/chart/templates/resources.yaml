{{- /* Only checks. Helm merges a user's `resources` into the defaults, so half of a pair may be the chart's. */}}
{{- $used := dict "sidecars" .Values.sidecars.resources "gateway" .Values.gateway.resources }}
{{- if .Values.coordinator.enabled }}{{ $_ := set $used "coordinator" .Values.coordinator.resources }}{{ end }}
{{- $pools := list }}{{ $gpu_pools := list }}
{{- range include "roost.pools" . | fromYamlArray }}
{{- if int .values.count }}
{{- $key := ternary "workers" (printf "pools.%s" (trimPrefix "worker-" .component)) (eq .component "worker") }}
{{- $_ := set $used $key .values.resources }}
{{- $pools = append $pools $key }}
{{- if regexMatch "/(gpu|mig-)" (keys ((.values.resources).limits | default dict) | join " ") }}{{ $gpu_pools = append $gpu_pools $key }}{{ end }}
{{- end }}
{{- end }}

{{- range $key, $resources := $used }}
{{- range $name := list "cpu" "memory" }}
{{- $request := get (($resources).requests | default dict) $name }}
{{- $limit := get (($resources).limits | default dict) $name }}
{{- range compact (list $request $limit) }}
{{- if not (regexMatch "^[+]?[0-9.]+([eE][+-]?[0-9]+|[mkMGTP]|[KMGTP]i)?$" (toString .)) }}
{{- fail (printf "%s.resources: %s %v is not a Kubernetes quantity, such as 2, 500m, 8G or 8Gi" $key $name .) }}
{{- end }}
{{- end }}
{{- if and $request $limit }}
{{- if gt (include "roost.bytes" (toString $request) | float64) (include "roost.bytes" (toString $limit) | float64) }}
{{- $hint := ternary "" ". If you have set only one, the other is the chart's default" (hasPrefix "pools." $key) }}
{{- fail (printf "%s.resources: requests.%s (%v) is above limits.%s (%v)%s" $key $name $request $name $limit $hint) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- if regexMatch "(?m)^[^#\\n]*preset *= *[\"'](vllm|sglang)" (toString .Values.models) }}
{{- $hosts := $gpu_pools | default $pools }}{{ $small := list }}
{{- range $hosts }}
{{- $limit := ((get $used .).limits).memory }}
{{- if and $limit (le (include "roost.bytes" (toString $limit) | float64) (include "roost.bytes" "4Gi" | float64)) }}{{ $small = append $small . }}{{ end }}
{{- end }}
{{- if and $small (eq (len $small) (len $hosts)) }}
{{- fail (printf "%s.resources: limits.memory is at most the default 4Gi, but one vLLM or SGLang server alone takes about 4 GB of RAM. Set requests.memory and limits.memory, such as to 32Gi" (first $small)) }}
{{- end }}
{{- end }}
